//! `sys/policies/explain`: says why a token has its capabilities on a path.
//!
//! It needs no grant of its own, because a denied client should be able to ask. It shows only what
//! the caller may learn from other routes, and checks that as those routes do.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::{Value, json};

use super::authorization::check_request;
use super::routing::Target;
use super::{Call, Route};
use crate::logical::{Access, Schema, bad, data};
use crate::vault::identity::Identity;
use crate::vault::policies::store::{CachedAcl, policy_exists, uncached_acl};
use crate::vault::policies::{Acl, Candidate, Operation, Outcome};
use crate::vault::tokens::TokenEntry;
use crate::vault::{Method, Request, Response, Result, VaultError, object};

const PATH_BYTES_MAX: usize = 4096;
const POLICIES_MAX: usize = 100;
/// The route spends no use of a token, so it would give such a token unlimited reads.
const LIMITED: &str = "permission denied: a token with a use limit cannot ask for explanations; \
                       pass its accessor with another token";
/// What follows the mount in a valid path of KV version 2.
const KV2_SEGMENTS: [&str; 8] = [
    "config",
    "data",
    "delete",
    "destroy",
    "detailed-metadata",
    "metadata",
    "subkeys",
    "undelete",
];

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new("policies/explain")
            .access(Access::AnyToken)
            .write("policies-explain", "Explain the capabilities on a path.")
            .takes(REQUEST)
            .returns(EXPLANATION)
            .run(explain),
    ]
}

/// The token, or the list of policies, that is explained.
struct Subject {
    acl: Arc<Acl>,
    token: Option<Arc<TokenEntry>>,
    identity: Option<Identity>,
    /// The policies, and how many of them may grant.
    names: (Vec<String>, usize),
}

/// A policy of the subject that the caller may read.
struct Shown {
    name: String,
    exists: bool,
    /// The ACL of this policy alone.
    part: CachedAcl,
    candidates: Vec<Candidate>,
}

async fn explain(call: Call) -> Result<Response> {
    if call.owner.permit.acl.denies(&call.request.path) {
        return Err(VaultError::NotAllowed);
    }
    let path = call.fields().text("path")?;
    let path = path.trim_start_matches('/');
    let subject = subject(&call, path).await?;
    if path.is_empty() || PATH_BYTES_MAX < path.len() {
        return bad(format!("path must have 1 to {PATH_BYTES_MAX} bytes"));
    }
    if path
        .split('/')
        .any(|segment| [".", ".."].contains(&segment))
    {
        return bad("relative paths not supported");
    }
    let (names, granting) = &subject.names;
    let (mut shown, mut hidden, mut seen) = (Vec::new(), 0, BTreeSet::new());
    for (position, name) in names.iter().enumerate().filter(|it| seen.insert(it.1)) {
        if !may_read_policy(&call, name).await? {
            hidden += 1;
            continue;
        }
        let policy = (vec![name.clone()], usize::from(position < *granting));
        let part = uncached_acl(&call.session, policy, subject.identity.as_ref()).await?;
        shown.push(Shown {
            name: name.clone(),
            exists: policy_exists(&call.session, name).await?,
            candidates: subject.acl.candidates(&part.acl, path),
            part,
        });
        tokio::task::coop::consume_budget().await;
    }
    let mut hints = Vec::from_iter(token_hints(&subject, hidden));
    hints.extend(route_hints(&call, &subject.acl, &shown, path).await?);
    let mut policies = Vec::new();
    for policy in &shown {
        let sources = sources(&call, &subject, &policy.name).await?;
        let note = policy.note(&subject.acl, path);
        policies.push(json!({"name": policy.name, "sources": sources, "note": note}));
    }
    let (summary, rules) = verdict(&subject.acl, &shown, hidden, path);
    Ok(data(object(json!({
        "path": path,
        "capabilities": subject.acl.capabilities(path),
        "summary": summary,
        "rules": rules,
        "policies": policies,
        "hints": hints,
    }))))
}

/// Fails unless the caller may look the subject up, and ask for its capabilities.
async fn subject(call: &Call, path: &str) -> Result<Subject> {
    let caller = call.owner.permit.token.as_ref();
    let caller = &caller.ok_or(VaultError::PermissionDenied)?.entry;
    if caller.is_limited() {
        return Err(VaultError::Forbidden(LIMITED));
    }
    let (accessor, session) = (call.fields().text("accessor")?, &call.session);
    let token = match (call.fields().has("accessor"), call.fields().has("policies")) {
        (true, true) => return bad("pass either accessor or policies, not both"),
        (false, true) => return of_policies(call).await,
        (true, false) => {
            let body = json!({"accessor": accessor, "paths": [path]});
            require(call, Method::Update, "sys/capabilities-accessor", body).await?;
            let body = json!({"accessor": accessor});
            require(call, Method::Update, "auth/token/lookup-accessor", body).await?;
            let tokens = &call.owner.pipeline.owners.tokens;
            match tokens.entry_of_accessor(session, &accessor).await? {
                Some(entry) => entry,
                None => return bad("invalid accessor: its token may have expired or been revoked"),
            }
        }
        (false, false) => {
            require(
                call,
                Method::Update,
                "sys/capabilities-self",
                json!({"paths": [path]}),
            )
            .await?;
            require(call, Method::Read, "auth/token/lookup-self", json!({})).await?;
            Arc::clone(caller)
        }
    };
    let identity = token.identity(session).await?;
    Ok(Subject {
        acl: token.acl(session).await?,
        names: token.policy_names(identity.as_ref()),
        token: Some(token),
        identity,
    })
}

async fn of_policies(call: &Call) -> Result<Subject> {
    let names = call.fields().comma_texts("policies")?.unwrap_or_default();
    let names = Vec::from_iter(names.iter().map(|name| name.to_lowercase()));
    if !(1..=POLICIES_MAX).contains(&names.len())
        || names.iter().any(|it| PATH_BYTES_MAX < it.len())
    {
        return bad(format!(
            "policies must have 1 to {POLICIES_MAX} names, each of at most {PATH_BYTES_MAX} bytes"
        ));
    }
    for name in &names {
        if !may_read_policy(call, name).await? {
            return Err(VaultError::NotAllowed);
        }
    }
    let names = (names.clone(), names.len());
    let acl = match names.0.iter().any(|name| name == "root") {
        true => Arc::new(Acl::root()),
        false => uncached_acl(&call.session, names.clone(), None).await?.acl,
    };
    Ok(Subject {
        acl,
        token: None,
        identity: None,
        names,
    })
}

/// Checks a request as the pipeline would, without running it.
fn check(acl: &Acl, target: &Target, method: Method, path: &str, body: Value) -> Result<()> {
    check_as(acl, target, &request(method, path, body), Operation::Update)
}

fn request(method: Method, path: &str, body: Value) -> Request {
    Request {
        method,
        path: path.to_owned(),
        query: BTreeMap::new(),
        body: Some(object(body)),
        token: None,
        forwarded: false,
        is_private: false,
        may_generate_root: false,
        wrap_ttl: None,
    }
}

fn check_as(acl: &Acl, target: &Target, request: &Request, write: Operation) -> Result<()> {
    match acl.is_root() {
        true => Ok(()),
        false => check_request(acl, target, request, write).map(drop),
    }
}

async fn require(call: &Call, method: Method, path: &str, body: Value) -> Result<()> {
    let target = Target::find(&call.session, path).await?;
    check(&call.owner.permit.acl, &target, method, path, body)
}

async fn may_read(call: &Call, path: &str) -> Result<bool> {
    let target = Target::find(&call.session, path).await?;
    let acl = &call.owner.permit.acl;
    let is_plain = acl.is_root() || !path.split('/').any(|it| ["", ".", ".."].contains(&it));
    Ok(is_plain && check(acl, &target, Method::Read, path, json!({})).is_ok())
}

async fn may_read_policy(call: &Call, name: &str) -> Result<bool> {
    Ok(may_read(call, &format!("sys/policies/acl/{name}")).await?
        || may_read(call, &format!("sys/policy/{name}")).await?)
}

/// What brought a policy. An entity or group has its name only if the caller may read it.
async fn sources(call: &Call, subject: &Subject, policy: &str) -> Result<Vec<String>> {
    let Some(token) = &subject.token else {
        return Ok(Vec::new());
    };
    let is_own = token.policies().iter().any(|name| name == policy);
    let mut sources = Vec::from_iter(is_own.then(|| "token".to_owned()));
    let identity = (subject.identity.iter()).filter(|_| !token.no_identity_policies);
    let found = Vec::from_iter(identity.flat_map(|it| it.sources_of(policy)));
    for [kind, id, name] in found {
        let is_named = may_read(call, &format!("identity/{kind}/id/{id}")).await?
            || may_read(call, &format!("identity/{kind}/name/{name}")).await?;
        sources.push(match is_named {
            true => format!("{kind} {name}"),
            false => format!("{kind} that you may not read"),
        });
    }
    Ok(sources)
}

impl Shown {
    fn note(&self, acl: &Acl, path: &str) -> String {
        match Vec::from_iter(self.part.unfilled_templates(path)).join(", ") {
            _ if !self.exists => "it does not exist, or has expired".to_owned(),
            _ if acl.is_root() => String::new(),
            unfilled if !unfilled.is_empty() => {
                format!("there is no identity value for {unfilled}")
            }
            _ if self.candidates.is_empty() => "none of its rules matches".to_owned(),
            _ => String::new(),
        }
    }
}

/// A sentence about the deciding rule, and the matching rules with the deciding ones first.
fn verdict(acl: &Acl, shown: &[Shown], hidden: usize, path: &str) -> (String, Vec<Value>) {
    let rules = (shown.iter()).flat_map(|it| it.candidates.iter().map(|rule| (&*it.name, rule)));
    let (deciding, others): (Vec<_>, Vec<_>) =
        rules.partition(|it| it.1.outcome == Outcome::Decides);
    let mut summary = match deciding.as_slice() {
        _ if acl.is_root() => "The root policy allows everything.".to_owned(),
        [] if hidden == 0 => "No rule grants anything on this path.".to_owned(),
        [] => "No rule that you may read decides about this path.".to_owned(),
        [(policy, rule)] => format!(
            "The rule {:?} in the policy {policy} decides.",
            rule.pattern
        ),
        [(_, rule), ..] => format!(
            "The rules for {:?} in the policies {} decide together.",
            rule.pattern,
            Vec::from_iter(deciding.iter().map(|it| it.0)).join(", ")
        ),
    };
    if acl.is_restricted(path) {
        summary += match others.iter().any(|it| it.1.outcome == Outcome::Limits) {
            true => " A rule that cannot be resolved for this identity then removes capabilities.",
            false => " A rule that you may not read then removes capabilities.",
        };
    }
    let rules = deciding.iter().chain(&others).map(|(policy, rule)| {
        let reason = match rule.outcome {
            Outcome::Decides => "it is the most specific rule",
            Outcome::Limits => "it cannot be resolved for this identity, so it only restricts",
            Outcome::Loses(_) if deciding.is_empty() => "a rule that you may not read wins",
            Outcome::Loses(reason) => reason,
        };
        json!({
            "policy": policy,
            "path": rule.pattern,
            "capabilities": rule.capabilities,
            "decides": rule.outcome == Outcome::Decides,
            "reason": reason,
        })
    });
    (summary, rules.collect())
}

fn token_hints(subject: &Subject, hidden: usize) -> impl Iterator<Item = String> {
    let token = subject.token.as_ref();
    let hints = [
        (0 < hidden).then(|| {
            format!(
                "You may not read {hidden} of the token's policies. An administrator can explain \
                 them with the token's accessor."
            )
        }),
        (token.and_then(|it| it.unenforceable())).map(|it| format!("Every request gets: {it}.")),
        (token.is_some_and(|it| !it.cidrs().is_empty()))
            .then(|| "The token works only from the addresses in its bound_cidrs.".to_owned()),
    ];
    hints.into_iter().flatten()
}

/// What the path's mount and route add to the rules, if the caller may know of that mount.
async fn route_hints(call: &Call, acl: &Acl, shown: &[Shown], path: &str) -> Result<Vec<String>> {
    let target = Target::find(&call.session, path).await?;
    let table = if path.starts_with("auth/") {
        "sys/auth"
    } else {
        "sys/mounts"
    };
    // The path may be the mount's name without its slash.
    let prefix = format!("{}/", target.prefix.trim_end_matches('/'));
    let is_known = !target.prefix.is_empty() && call.owner.permit.acl.reaches(&prefix);
    if !is_known && !may_read(call, table).await? {
        return Ok(Vec::new());
    }
    let mut hints = match target.mount.as_ref().map(|mount| &mount.entry) {
        Some(mount) if mount.kind() == "kv" && mount.options()["version"] == "2" => {
            kv2_hints(acl, shown, (&prefix, &path[target.prefix.len()..]))
        }
        None if target.prefix.is_empty() => vec!["Nothing is mounted at this path.".to_owned()],
        _ => Vec::new(),
    };
    let granted = acl.capabilities(path);
    let operations = [
        ("create", Method::Update, Operation::Create),
        ("read", Method::Read, Operation::Read),
        ("update", Method::Update, Operation::Update),
        ("patch", Method::Patch, Operation::Patch),
        ("delete", Method::Delete, Operation::Delete),
        ("list", Method::List, Operation::List),
    ];
    let refused = operations.into_iter().filter(|&(name, method, operation)| {
        let applies = path.ends_with('/') == (method == Method::List) && granted.contains(&name);
        let is_routed = target.matched.is_some() || operation != Operation::Create;
        let plain = request(method, path, json!({}));
        applies && is_routed && check_as(acl, &target, &plain, operation).is_err()
    });
    let refused = Vec::from_iter(refused.map(|it| it.0)).join(", ");
    hints.extend(match target.access(Method::Read) {
        Access::Login(_) | Access::Unauthenticated => {
            Some("This path needs no token, so no policy applies.".to_owned())
        }
        Access::AnyToken | Access::OptionalToken => {
            Some("This path needs no grant: any valid token may use it.".to_owned())
        }
        Access::Sudo if !acl.is_root() && !granted.contains(&"sudo") => {
            Some("This path also needs the capability sudo.".to_owned())
        }
        _ if refused.is_empty() => None,
        _ => Some(format!(
            "A plain request to {refused} is still denied: the rule requires parameters or \
             wrapping, or a rule for another spelling of the path denies it."
        )),
    });
    let folder = acl.capabilities(&format!("{path}/"));
    let differs = |name| granted.contains(name) != folder.contains(name);
    if !path.ends_with('/') && ["list", "scan"].iter().any(differs) {
        hints.push(format!(
            "A list or scan is checked at {path}/, which has other capabilities."
        ));
    }
    Ok(hints)
}

/// Names the most common mistake: a path or a rule that lacks `data/`.
fn kv2_hints(acl: &Acl, shown: &[Shown], (mount, rest): (&str, &str)) -> Vec<String> {
    let (segment, key) = rest.split_once('/').unwrap_or((rest, ""));
    if !KV2_SEGMENTS.contains(&segment) {
        let (data, metadata) = (
            format!("{mount}data/{rest}"),
            format!("{mount}metadata/{rest}"),
        );
        return vec![format!(
            "{mount} is a KV version 2 mount, and this path lacks data/. `kv get` and `kv put` use \
             {data} (capabilities: {}), and `kv list` uses {metadata}.",
            acl.capabilities(&data).join(", ")
        )];
    }
    let (plain, mut hints) = (format!("{mount}{key}"), Vec::new());
    for policy in shown.iter().filter(|_| segment != "config") {
        let rules = acl.candidates(&policy.part.acl, &plain).into_iter();
        for rule in rules.filter(|it| {
            policy
                .candidates
                .iter()
                .all(|own| own.pattern != it.pattern)
        }) {
            hints.push(format!(
                "The rule {:?} in the policy {} does not match, because {mount} is a KV version 2 \
                 mount. Insert {segment}/ after the mount.",
                rule.pattern, policy.name
            ));
        }
    }
    hints
}

const REQUEST: Schema = Schema::new(
    "PolicyExplainRequest",
    "path      string!   The API path, without /v1/.
     accessor  string    Explain this accessor's token instead of your own.
     policies  [string]  Explain exactly these policies instead of a token.",
);
const EXPLANATION: Schema = Schema::new(
    "PolicyExplanation",
    "path          string!
     capabilities  [string]!            As sys/capabilities reports them.
     summary       string!              Which rule decides.
     rules         [ExplainedRule]!     The matching rules of the policies that you may read.
     policies      [ExplainedPolicy]!   The policies that you may read.
     hints         [string]!            Other causes of a denial.",
)
.with(&[RULE, POLICY]);
const RULE: Schema = Schema::new(
    "ExplainedRule",
    "policy        string!
     path          string!    The rule's pattern, with its templates filled in.
     capabilities  [string]!
     decides       boolean!
     reason        string!    Why it decides or loses.",
);
const POLICY: Schema = Schema::new(
    "ExplainedPolicy",
    "name     string!
     sources  [string]!  The token, and each entity or group, that has the policy.
     note     string!    Why it has no effect on the path; may be empty.",
);

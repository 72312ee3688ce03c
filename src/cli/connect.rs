//! Joints between modules that do not know each other: the raft node dials for
//! http, and a leader's API is asked on behalf of the vault.

use std::sync::Arc;

use holdfast_cloud::outbound::chain;
use serde_json::{Map, Value};

use crate::discovery::{
    self, AutoJoin, ClientError, Environment, FindError, Host, JoinStanza, LeaderClient,
};
use crate::http::forward::{Dial, Stream};
use crate::node::RaftNode;
use crate::physical::{Backend, BoxFuture};
use crate::vault::{
    AutoJoinTarget, JoinFailure, JoinTarget, LeaderApi, LeaderApiError, MemberSeal,
};

/// Dials the leader over the cluster port; nobody, on a server without raft.
pub struct NodeDial(pub Option<Arc<RaftNode>>);

impl Dial for NodeDial {
    fn active(&self) -> Option<String> {
        let node = self.0.as_ref()?;
        let leadership = node.leadership();
        let leadership = leadership.borrow();
        if leadership.is_leader {
            return None;
        }
        let leader = leadership.leader.as_ref()?;
        // A leader that comes back in another term is another one: what ran
        // over the old connection may have been lost. Another key asks for
        // another connection, before the old key is refused.
        let key = node.active_tls_key().unwrap_or_default();
        Some(format!(
            "{} of term {} by {key}",
            leader.node_id, leadership.term
        ))
    }

    fn dial(&self) -> BoxFuture<'_, std::io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            let node = self.0.as_ref();
            let node =
                node.ok_or_else(|| std::io::Error::other("this server is not part of a cluster"))?;
            let (stream, _) = node.dial_forward().await.map_err(std::io::Error::other)?;
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }
}

/// Asks a leader's API with the discovery module's client.
pub struct DiscoveredLeader;

impl LeaderApi for DiscoveredLeader {
    fn put<'a>(
        &'a self,
        target: &'a JoinTarget,
        path: &'a str,
        body: Value,
    ) -> BoxFuture<'a, Result<Map<String, Value>, LeaderApiError>> {
        Box::pin(async move {
            let unreachable =
                |kind: JoinFailure, reason: String| LeaderApiError::Unreachable { kind, reason };
            let client = client_of(target)
                .await
                .map_err(|reason| unreachable(JoinFailure::Target, reason))?;
            let answered = client
                .exchange(hyper::Method::PUT, &format!("/v1/{path}"), &body)
                .await;
            let (status, answer) =
                answered.map_err(|error| unreachable(kind_of(&error), with_remedy(&error)))?;
            if !status.is_success() {
                return Err(LeaderApiError::Refused {
                    status: status.as_u16(),
                    text: error_text(&answer),
                });
            }
            match answer.get("data") {
                Some(Value::Object(data)) => Ok(data.clone()),
                _ => {
                    let reason = format!("{path}: response has no data");
                    Err(unreachable(JoinFailure::Protocol, reason))
                }
            }
        })
    }

    fn member<'a>(&'a self, target: &'a JoinTarget) -> BoxFuture<'a, Option<MemberSeal>> {
        Box::pin(async move {
            let client = client_of(target).await.ok()?;
            let asked = client.exchange(hyper::Method::GET, "/v1/sys/seal-status", &Value::Null);
            let (_, status) = asked.await.ok()?;
            let is_member = status["initialized"].as_bool() == Some(true);
            is_member.then(|| match status["sealed"].as_bool() {
                Some(false) => MemberSeal::Unsealed,
                _ => MemberSeal::Sealed,
            })
        })
    }

    fn newcomer<'a>(&'a self, target: &'a JoinTarget) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move {
            let status = self.join_status(target).await?;
            status["node_id"].as_str().map(str::to_owned)
        })
    }

    fn join_status<'a>(&'a self, target: &'a JoinTarget) -> BoxFuture<'a, Option<Value>> {
        Box::pin(async move {
            let client = client_of(target).await.ok()?;
            let path = "/v1/sys/storage/raft/join/status";
            let asked = client.exchange(hyper::Method::GET, path, &Value::Null);
            Some(asked.await.ok()?.1)
        })
    }

    fn cluster_addresses<'a>(&'a self, target: &'a JoinTarget) -> BoxFuture<'a, Vec<String>> {
        Box::pin(async move {
            let mut addresses = Vec::new();
            let Ok(client) = client_of(target).await else {
                return addresses;
            };
            for (path, field) in [
                ("/v1/sys/storage/raft/join/status", "cluster_addr"),
                ("/v1/sys/leader", "leader_cluster_address"),
            ] {
                let asked = client.exchange(hyper::Method::GET, path, &Value::Null);
                let Ok((_, body)) = asked.await else { break };
                if let Some(address) = body[field].as_str().filter(|it| !it.is_empty()) {
                    addresses.push(address.trim_start_matches("https://").to_owned());
                }
            }
            addresses
        })
    }

    fn discover<'a>(
        &'a self,
        auto_join: &'a AutoJoinTarget,
    ) -> BoxFuture<'a, Result<Vec<Host>, LeaderApiError>> {
        Box::pin(discovered(auto_join))
    }
}

/// Reads the files that the target names; the error is for people.
async fn client_of(target: &JoinTarget) -> Result<LeaderClient, String> {
    let stanza = JoinStanza {
        leader_api_addr: target.leader_api_addr.clone(),
        leader_tls_servername: target.leader_tls_servername.clone(),
        leader_ca_cert: target.leader_ca_cert.clone(),
        leader_ca_cert_file: target.files.ca_cert.clone(),
        leader_client_cert: target.leader_client_cert.clone(),
        leader_client_cert_file: target.files.client_cert.clone(),
        leader_client_key: target.leader_client_key.clone(),
        leader_client_key_file: target.files.client_key.clone(),
    };
    let read = tokio::task::spawn_blocking(move || discovery::JoinTarget::new(&stanza));
    let target = read.await.map_err(|error| error.to_string())?;
    target.map(LeaderClient::new).map_err(|error| chain(&error))
}

/// The cause of a failed request to a member, and what to change in the join request.
fn with_remedy(error: &ClientError) -> String {
    let cause = chain(error);
    let remedy = match error {
        ClientError::Tls { source, .. } => handshake_remedy(source),
        ClientError::Http { .. } if cause.contains("Certificate") => CLIENT_CERTIFICATE,
        ClientError::Http { origin, .. } | ClientError::Shape { origin, .. } if !origin.secure => {
            "use the member's api_addr, with https:// if it uses TLS"
        }
        ClientError::Connect { .. } => "check that the member is running at this api_addr",
        _ => return cause,
    };
    format!("{cause}; {remedy}")
}

const CLIENT_CERTIFICATE: &str = "if the member requires a client certificate, pass \
    -leader-client-cert and -leader-client-key (retry_join: leader_client_cert_file and \
    leader_client_key_file)";

fn handshake_remedy(error: &std::io::Error) -> &'static str {
    use rustls::{AlertDescription, CertificateError as Cause, Error};
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        _ if is_about_names(error) => {
            "use one of the certificate's names in the address, or pass -leader-tls-servername \
             (retry_join: leader_tls_servername)"
        }
        Some(Error::InvalidCertificate(
            Cause::Expired
            | Cause::ExpiredContext { .. }
            | Cause::NotValidYet
            | Cause::NotValidYetContext { .. },
        )) => "renew the member's certificate, or correct this host's clock",
        Some(Error::InvalidCertificate(_)) => {
            "the member's certificate is not trusted: pass its CA with -leader-ca-cert=@FILE \
             (retry_join: leader_ca_cert_file)"
        }
        Some(Error::AlertReceived(AlertDescription::NoApplicationProtocol)) => {
            "this is probably the cluster port: use the member's api_addr"
        }
        Some(Error::AlertReceived(_)) => CLIENT_CERTIFICATE,
        Some(Error::InvalidMessage(_)) => {
            "if the member does not use TLS, start the address with http://"
        }
        _ => "check the member's api_addr and its listener's TLS settings",
    }
}

/// Which step failed.
fn kind_of(error: &ClientError) -> JoinFailure {
    match error {
        ClientError::TlsSetup { .. } => JoinFailure::Target,
        ClientError::Resolve { .. } => JoinFailure::Dns,
        ClientError::Connect { .. } => JoinFailure::Tcp,
        ClientError::Tls { source, .. } if is_about_names(source) => JoinFailure::TlsName,
        ClientError::Tls { .. } => JoinFailure::Tls,
        ClientError::TimedOut { .. } => JoinFailure::TimedOut,
        ClientError::Http { .. }
        | ClientError::Body { .. }
        | ClientError::Redirect { .. }
        | ClientError::Shape { .. } => JoinFailure::Protocol,
    }
}

/// Whether a certificate was refused for its name alone.
fn is_about_names(error: &std::io::Error) -> bool {
    use rustls::{CertificateError as Cause, Error};
    let inner = error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<Error>());
    matches!(
        inner,
        Some(Error::InvalidCertificate(
            Cause::NotValidForName | Cause::NotValidForNameContext { .. }
        ))
    )
}

/// Where an `auto_join` text leads.
async fn discovered(auto_join: &AutoJoinTarget) -> Result<Vec<Host>, LeaderApiError> {
    let failed = |kind: JoinFailure, reason: String| LeaderApiError::Unreachable {
        kind,
        reason: format!("failed to fetch addresses via auto-join: {reason}"),
    };
    let environment = Environment::of_process();
    let wanted = AutoJoin::parse(&auto_join.text, auto_join.asked_by, &environment)
        .map_err(|error| failed(JoinFailure::Target, error.to_string()))?;
    let provider = wanted.provider();
    let found = wanted.hosts().await.map_err(|error| {
        let kind = match &error {
            FindError::Unreachable { source, .. } => kind_of(source),
            FindError::Refused { .. } => JoinFailure::Refused,
            FindError::Unexpected(_) => JoinFailure::Protocol,
            FindError::Unprepared(_) => JoinFailure::Target,
            FindError::Unresolved(_) => JoinFailure::Dns,
            FindError::TimedOut(_) => JoinFailure::TimedOut,
        };
        failed(kind, format!("discover-{provider}: {error}"))
    })?;
    if found.is_empty() {
        let reason = format!("discover-{provider}: no servers found");
        return Err(failed(JoinFailure::Target, reason));
    }
    Ok(found)
}

fn error_text(answer: &Value) -> String {
    let texts = answer.get("errors").and_then(Value::as_array);
    let texts = texts.into_iter().flatten().filter_map(Value::as_str);
    let text = texts.collect::<Vec<_>>().join("; ");
    text.chars().take(1000).collect()
}

//! Keeps the audience's ACLs current. A change recomputes only those that were built from it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::audience::{Audience, Filter};
use super::subscription::Watcher;
use crate::membership::timestamp::Timestamp;
use crate::types::StoredValue;
use crate::vault::Result;
use crate::vault::identity::IdentityStore;
use crate::vault::policies::store::{POLICIES, now};
use crate::vault::storage::Session;
use crate::vault::tokens::Tokens;

/// Something that a stream's ACL was built from.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Input {
    /// A rule or policy expires then. These sort first.
    Time(Timestamp),
    Policy(String),
    /// The id of an entity or a group.
    Identity(String),
    /// A token without an entity id may get any entity.
    AllIdentities,
}

/// The dispatcher's own state, so matching takes no lock.
#[derive(Default)]
pub(super) struct Scopes {
    pub(super) audience: Audience,
    streams: BTreeMap<u64, (Filter, Vec<Input>)>,
    dependents: BTreeSet<(Input, u64)>,
    /// The stored form of each policy that a stream depends on.
    policies: BTreeMap<String, Option<StoredValue>>,
    /// From the last view: its restore epoch, the digest of its policies, and its identities.
    seen: Option<(u64, Option<u128>, Arc<IdentityStore>)>,
}

impl Scopes {
    /// The streams whose ACL may differ in `session`. The caller must add each again or remove it.
    pub(super) async fn outdated(&mut self, session: &Session) -> Result<BTreeSet<u64>> {
        let (epoch, identities) = (
            session.reader.restore_epoch(),
            IdentityStore::read(session).await?,
        );
        let digest = session.reader.folder_digest(POLICIES);
        let seen = self.seen.replace((epoch, digest, Arc::clone(&identities)));
        let Some((_, old_digest, old_identities)) = seen.filter(|it| it.0 == epoch) else {
            self.policies.clear();
            return Ok(self.streams.keys().copied().collect());
        };
        let mut changed = Vec::new();
        if !Arc::ptr_eq(&identities, &old_identities) {
            let ids = identities.changed_ids(&old_identities).into_iter();
            changed.extend(ids.map(Input::Identity).chain([Input::AllIdentities]));
        }
        if digest != old_digest {
            for (name, known) in &mut self.policies {
                let stored = session.stored(&[POLICIES, name].concat()).await?;
                if std::mem::replace(known, stored) != *known {
                    changed.push(Input::Policy(name.clone()));
                }
            }
        }
        let expired = self.dependents.range(..=(Input::Time(now()), u64::MAX));
        let others = changed.iter().flat_map(|it| self.dependents.range(of(it)));
        Ok(expired.chain(others).map(|(_, id)| *id).collect())
    }

    /// Adds a stream with its ACL in `session`, and returns when that expires.
    pub(super) async fn add(
        &mut self,
        (id, watcher): (u64, &Watcher),
        tokens: &Tokens,
        session: &mut Session,
    ) -> Result<Option<Timestamp>> {
        let (token, acl) = watcher.authorize(tokens, session).await?;
        let (until, identity) = (acl.until, token.identity(session).await?);
        let mut inputs = Vec::from_iter(until.map(Input::Time));
        for name in token.policy_names(identity.as_ref()).0 {
            if !self.policies.contains_key(&name) {
                let stored = session.stored(&[POLICIES, &name].concat()).await?;
                self.policies.insert(name.clone(), stored);
            }
            inputs.push(Input::Policy(name));
        }
        if let Some(identity) = &identity {
            let ids = identity.group_ids().chain([identity.entity_id()]);
            inputs.extend(ids.map(|id| Input::Identity(id.to_owned())));
            inputs.extend((!token.has_entity()).then_some(Input::AllIdentities));
        }
        let filter = watcher.filter(acl);
        self.audience.add(id, &filter);
        self.dependents
            .extend(inputs.iter().map(|it| (it.clone(), id)));
        self.streams.insert(id, (filter, inputs));
        Ok(until)
    }

    /// Returns the stream's filter. While that lives, an unchanged ACL need not be built again.
    pub(super) fn remove(&mut self, id: u64) -> Option<Filter> {
        let (filter, inputs) = self.streams.remove(&id)?;
        self.audience.remove(id, &filter);
        for input in inputs {
            self.dependents.remove(&(input.clone(), id));
            if let Input::Policy(name) = &input
                && self.dependents.range(of(&input)).next().is_none()
            {
                self.policies.remove(name);
            }
        }
        Some(filter)
    }
}

/// The range of [`Scopes::dependents`] for `input`.
fn of(input: &Input) -> RangeInclusive<(Input, u64)> {
    (input.clone(), 0)..=(input.clone(), u64::MAX)
}

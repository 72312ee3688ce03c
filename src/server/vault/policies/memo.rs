//! A token's last ACL. It is validated in constant time, however many policies it merges.

use std::sync::{Arc, Mutex, Weak};

use super::acl::Acl;
use crate::membership::timestamp::Timestamp;
use crate::vault::identity::IdentityStore;
use crate::vault::lock;

/// Lives in the cached token entry, so it ends with any change to the token.
#[derive(Default)]
pub(crate) struct AclMemo(Mutex<Option<Memo>>);

/// Everything else that the ACL was computed from.
pub(crate) struct Inputs {
    /// The digest of all stored policies; `None` if storage keeps none.
    pub(crate) policies: Option<u128>,
    pub(crate) identities: Weak<IdentityStore>,
}

struct Memo {
    inputs: Inputs,
    until: Option<Timestamp>,
    /// The shared cache owns it, and bounds the memory.
    acl: Weak<Acl>,
}

impl AclMemo {
    pub(crate) fn get(&self, inputs: &Inputs, now: Timestamp) -> Option<Arc<Acl>> {
        let memo = lock(&self.0);
        let memo = memo.as_ref()?;
        let is_current = memo.inputs.policies? == inputs.policies?
            && memo.inputs.identities.ptr_eq(&inputs.identities)
            && memo.until.is_none_or(|until| now < until);
        memo.acl.upgrade().filter(|_| is_current)
    }

    pub(crate) fn set(&self, inputs: Inputs, until: Option<Timestamp>, acl: &Arc<Acl>) {
        let acl = Arc::downgrade(acl);
        *lock(&self.0) = Some(Memo { inputs, until, acl });
    }
}

/// An entry is copied in order to change it, so the copy starts empty.
impl Clone for AclMemo {
    fn clone(&self) -> Self {
        Self::default()
    }
}

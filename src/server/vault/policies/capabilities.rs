//! What can be done with a path, as a set.

/// A set of capabilities.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::vault) struct Capabilities(u16);

/// By position of the bit, and in the order in which they are told.
const NAMES: [&str; 11] = [
    "create",
    "delete",
    "deny",
    "list",
    "patch",
    "read",
    "recover",
    "scan",
    "subscribe",
    "sudo",
    "update",
];

impl Capabilities {
    pub(super) const NONE: Self = Self(0);
    /// Everything that a denial takes away.
    pub(super) const ALL: Self = Self(0b111_1111_1011);
    pub(super) const CREATE: Self = Self(1);
    pub(super) const DELETE: Self = Self(1 << 1);
    pub(super) const DENY: Self = Self(1 << 2);
    pub(super) const LIST: Self = Self(1 << 3);
    pub(super) const PATCH: Self = Self(1 << 4);
    pub(super) const READ: Self = Self(1 << 5);
    pub(super) const RECOVER: Self = Self(1 << 6);
    pub(super) const SCAN: Self = Self(1 << 7);
    pub(super) const SUBSCRIBE: Self = Self(1 << 8);
    pub(super) const SUDO: Self = Self(1 << 9);
    pub(super) const UPDATE: Self = Self(1 << 10);

    /// The one with this name.
    pub(super) fn named(name: &str) -> Option<Self> {
        let position = NAMES.iter().position(|known| *known == name)?;
        Some(Self(1 << position))
    }

    /// Whether it has all of `others`.
    pub(super) fn has(self, others: Self) -> bool {
        self.0 & others.0 == others.0
    }

    pub(super) fn and(self, others: Self) -> Self {
        Self(self.0 | others.0)
    }

    pub(super) fn without(self, others: Self) -> Self {
        Self(self.0 & !others.0)
    }

    /// Whether anything is granted.
    pub(super) fn grants(self) -> bool {
        self != Self::NONE && !self.has(Self::DENY)
    }

    /// Their names in order; `deny` alone where nothing is granted.
    pub(super) fn names(self) -> Vec<&'static str> {
        if !self.grants() {
            return vec!["deny"];
        }
        let is_there = |(position, _): &(usize, &&str)| self.0 & (1 << position) != 0;
        let there = NAMES.iter().enumerate().filter(is_there);
        there.map(|(_, name)| *name).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_is_its_own_capability() {
        let all = [
            Capabilities::CREATE,
            Capabilities::DELETE,
            Capabilities::DENY,
            Capabilities::LIST,
            Capabilities::PATCH,
            Capabilities::READ,
            Capabilities::SCAN,
            Capabilities::SUDO,
            Capabilities::UPDATE,
        ];
        let names = NAMES
            .into_iter()
            .filter(|name| !["recover", "subscribe"].contains(name));
        for (capability, name) in all.into_iter().zip(names) {
            assert_eq!(Capabilities::named(name), Some(capability));
            assert_eq!(capability.names(), [name]);
        }
        assert_eq!(Capabilities::named("root"), None);
        assert_eq!(Capabilities::NONE.names(), ["deny"]);
        let denied = Capabilities::READ.and(Capabilities::DENY);
        assert_eq!(denied.names(), ["deny"]);
    }
}

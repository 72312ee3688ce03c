//! Which rules match a path, and why all but one lose.

use super::{Acl, Capabilities, Pattern, Permissions, Rank, Rule};

/// A rule that matches a path.
pub(crate) struct Candidate {
    /// With its templates filled in.
    pub(crate) pattern: String,
    pub(crate) capabilities: Vec<&'static str>,
    pub(crate) outcome: Outcome,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Decides,
    /// It grants nothing, but denies what it does not allow.
    Limits,
    /// The reason describes the deciding rule.
    Loses(&'static str),
}

impl Acl {
    /// The rules of `part`, which is one of this ACL's policies, that match `path`.
    pub(crate) fn candidates(&self, part: &Self, path: &str) -> Vec<Candidate> {
        let deciding = self.deciding(path, true);
        let winner = (self.entries())
            .find(|(_, rule)| deciding.is_some_and(|deciding| std::ptr::eq(*rule, deciding)));
        let mut found = Vec::new();
        for (pattern, rule) in part.entries() {
            let alone = Self::of_pattern(&pattern);
            let outcome = match &winner {
                _ if alone.limits(path).next().is_some() => Outcome::Limits,
                Some((won, merged)) if *won == pattern => match is_denial(merged) {
                    true if !is_denial(rule) => Outcome::Loses("a deny for the same path wins"),
                    _ => Outcome::Decides,
                },
                Some((won, _)) if alone.deciding(path, true).is_some() => {
                    Outcome::Loses(why_it_loses(&pattern, won, path))
                }
                _ => continue,
            };
            found.push(Candidate {
                pattern: match pattern {
                    Pattern::Prefix(prefix) => prefix + "*",
                    Pattern::Exact(text)
                    | Pattern::Segments(text)
                    | Pattern::Template(text)
                    | Pattern::Unresolved(text) => text,
                },
                capabilities: rule.effective().names(),
                outcome,
            });
        }
        found
    }

    /// Whether the rule that decides about `path` is a `deny`.
    pub(crate) fn denies(&self, path: &str) -> bool {
        (self.limits(path).chain(self.deciding(path, false))).any(is_denial)
    }

    /// Whether an unresolved rule takes away something that the deciding rule grants.
    pub(crate) fn is_restricted(&self, path: &str) -> bool {
        let deciding = self.deciding(path, true);
        deciding.is_some_and(|rule| self.limited(path, rule).names() != rule.effective().names())
    }

    fn entries(&self) -> impl Iterator<Item = (Pattern, &Permissions)> {
        let tables = [
            (&self.exact, Pattern::Exact as fn(String) -> Pattern),
            (&self.prefixes, Pattern::Prefix),
            (&self.segments, Pattern::Segments),
            (&self.unresolved, Pattern::Unresolved),
        ];
        tables.into_iter().flat_map(|(table, pattern)| {
            (table.iter()).map(move |(path, rule)| (pattern(path.clone()), rule))
        })
    }

    fn of_pattern(pattern: &Pattern) -> Self {
        Self::of([&Rule {
            pattern: pattern.clone(),
            permissions: Permissions::default(),
            expires: None,
        }])
    }
}

fn is_denial(rule: &Permissions) -> bool {
    rule.capabilities.has(Capabilities::DENY)
}

fn why_it_loses(loser: &Pattern, winner: &Pattern, path: &str) -> &'static str {
    fn rank(pattern: &Pattern) -> Option<Rank<'_>> {
        match pattern {
            Pattern::Prefix(prefix) => Some(Rank::of_prefix(prefix)),
            Pattern::Segments(segments) => Some(Rank::of_segments(segments)),
            _ => None,
        }
    }
    let fits_slash = |pattern| Acl::of_pattern(pattern).deciding(path, false).is_some();
    match (rank(loser), rank(winner)) {
        (Some(_), None) => "the deciding rule has no wildcard",
        _ if fits_slash(winner) && !fits_slash(loser) => {
            "the deciding rule also matches the final slash"
        }
        (Some(lost), Some(won)) if lost.first_wildcard != won.first_wildcard => {
            "the deciding rule's first wildcard is further right"
        }
        (Some(lost), Some(won)) if lost.is_closed != won.is_closed => {
            "the deciding rule does not end in *"
        }
        (Some(lost), Some(won)) if lost.wildcards != won.wildcards => {
            "the deciding rule has fewer + wildcards"
        }
        (Some(lost), Some(won)) if lost.length != won.length => "the deciding rule is longer",
        _ => "the deciding rule is as specific, but sorts later",
    }
}

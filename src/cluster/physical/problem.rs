//! What a node tells its operator when it cannot serve some or all requests.

/// A condition that holds now. Its owner derives it from current state on every call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The cause and the remedy. Unauthenticated clients read it, so it names no secret and no
    /// address. Each new text is logged, so it has no number that keeps changing.
    pub text: String,
    /// Load balancers should avoid this node.
    pub is_outage: bool,
}

impl Problem {
    /// The node still serves some requests, or may recover within an election.
    pub fn warning(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            is_outage: false,
        }
    }

    /// The node cannot serve.
    pub fn outage(text: impl Into<String>) -> Self {
        Self {
            is_outage: true,
            ..Self::warning(text)
        }
    }
}

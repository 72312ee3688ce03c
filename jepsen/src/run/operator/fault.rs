//! The faults that can interrupt a step, and their notation: `kill leader at 17 for 3s`.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, bail};
use clap::ValueEnum;

use super::step::{Action, choose};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    Kill,
    /// SIGTERM.
    Term,
    /// `sys/seal`.
    Seal,
    Freeze,
    /// Only the thread that is about to have the effect.
    Stall,
    SlowDisk,
    FailDisk,
    /// The operator's client closes its connection, or its command is killed.
    HangUp,
    /// The connection breaks on which the node is about to send.
    Reset,
    Partition,
    /// The nodes send, but receive nothing from other nodes.
    Deafen,
    JumpClock,
}

/// The nodes that a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Target {
    /// The node that is about to have the effect.
    It,
    Leader,
    Followers,
    /// After a `kill`, all but one return at once.
    All,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum What {
    Fault {
        kind: Kind,
        target: Target,
        seconds: u64,
    },
    /// A second operator takes another step meanwhile.
    Also(Box<Action>),
}

/// Something that happens just before an effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    pub what: What,
    /// Counts from 1, and from the start of the step or from the fault before.
    pub effect: u64,
}

impl Fault {
    pub fn new(kind: Kind, target: Target, effect: u64, seconds: u64) -> Self {
        let what = What::Fault {
            kind,
            target,
            seconds,
        };
        Self { what, effect }
    }

    pub fn kind(&self) -> Option<Kind> {
        match self.what {
            What::Fault { kind, .. } => Some(kind),
            What::Also(_) => None,
        }
    }

    pub fn companion(&self) -> Option<&Action> {
        match &self.what {
            What::Also(action) => Some(action),
            What::Fault { .. } => None,
        }
    }

    /// Whether a node may have to be unsealed after it.
    pub fn seals(&self) -> bool {
        matches!(
            self.kind(),
            Some(Kind::Kill | Kind::Term | Kind::Seal | Kind::FailDisk)
        )
    }

    /// Whether a correct server may lose a response to it.
    pub fn may_lose_responses(&self) -> bool {
        !matches!(
            self.kind(),
            None | Some(Kind::Term | Kind::Seal | Kind::JumpClock)
        )
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let effect = self.effect;
        match &self.what {
            What::Also(action) => write!(formatter, "also {action} at {effect}"),
            What::Fault {
                kind,
                target,
                seconds,
            } => {
                let (kind, target) = (kind.to_possible_value(), target.to_possible_value());
                let (kind, target) = kind.zip(target).ok_or(fmt::Error)?;
                let (kind, target) = (kind.get_name(), target.get_name());
                write!(formatter, "{kind} {target} at {effect} for {seconds}s")
            }
        }
    }
}

impl FromStr for Fault {
    type Err = anyhow::Error;

    /// The target defaults to `it`, and the duration to a second.
    fn from_str(text: &str) -> anyhow::Result<Self> {
        let usage =
            || format!("invalid fault {text:?}: expected FAULT [TARGET] at EFFECT [for 3s]");
        let (what, when) = text.split_once(" at ").with_context(usage)?;
        let (effect, duration) = when.split_once(" for ").unwrap_or((when, "1s"));
        let effect = effect
            .trim()
            .parse()
            .ok()
            .filter(|it| *it != 0)
            .with_context(usage)?;
        let seconds = duration
            .trim()
            .trim_end_matches('s')
            .parse()
            .with_context(usage)?;
        let (kind, target) = match Vec::from_iter(what.split_whitespace())[..] {
            ["also", ref step @ ..] => {
                let what = What::Also(Box::new(step.join(" ").parse()?));
                return Ok(Self { what, effect });
            }
            [kind] => (kind, "it"),
            [kind, target] => (kind, target),
            _ => bail!(usage()),
        };
        let (kind, target) = (choose("fault", kind)?, choose("target", target)?);
        Ok(Self::new(kind, target, effect, seconds))
    }
}

//! The steps that an operator can take, and their notation: `rekey A verify +kill`.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, anyhow, ensure};
use clap::ValueEnum;

use super::fault::Fault;

/// The names of the clusters.
pub const CLUSTERS: [&str; 3] = ["A", "B", "C"];
/// The numbers of a cluster's nodes.
pub const NODES: [&str; 5] = ["1", "2", "3", "4", "5"];
/// The names of the snapshot files.
pub const SNAPSHOTS: [&str; 2] = ["s1", "s2"];
const SEALS: [&str; 6] = [
    "shamir",
    "static",
    "transit",
    "awskms",
    "gcpckms",
    "azurekeyvault",
];
const KILL: &str = "+kill";
const STANDBY: &str = "+standby";

/// A procedure from the runbooks, or an event that an operator must cope with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Step {
    Init,
    Save,
    Schedule,
    SavePoint,
    Adopt,
    DisturbDestination,
    Restore,
    ForceRestore,
    Rebuild,
    CopyVolumes,
    EndDrill,
    DrillSnapshot,
    BackUpDatabase,
    RestoreDatabase,
    MigrateStorage,
    Import,
    Rekey,
    RotateKey,
    RotateRoot,
    RotatePeerKey,
    RotateWrappingKey,
    MigrateSeal,
    ConfigureEmergency,
    LoseSealKey,
    KeyServiceDown,
    KeyServiceUp,
    RevokeRoot,
    ChangeAccess,
    UseKeys,
    UseDatabase,
    JumpClock,
    Prioritize,
    Kill,
    Stop,
    Start,
    Join,
    Remove,
    Rejoin,
    Replace,
    Recover,
    TakeOver,
    Lose,
    FillDisk,
    FreeDisk,
    Mount,
    Purge,
    Restart,
    SwitchVersion,
    Pass,
    Sicken,
    Diverge,
    DrToken,
    DrEnable,
    DrAdd,
    DrDemote,
    DrPromote,
    DrForcePromote,
    DrRepoint,
    DrRevoke,
    DrReindex,
    DrDisable,
}

impl Step {
    /// Every step but `init`, which has no predecessor and so forms no pairs, and those that only
    /// plans take.
    pub fn paired() -> impl Iterator<Item = Self> + Clone {
        let steps = Self::value_variants().iter().copied().skip(1);
        steps.filter(|it| !it.is_scenario())
    }

    /// Whether it brings its own load, faults and bounds.
    pub fn is_scenario(self) -> bool {
        matches!(self, Self::Sicken | Self::Diverge)
    }

    /// Whether it writes the snapshot that it names.
    pub fn saves(self) -> bool {
        matches!(self, Self::Save | Self::SavePoint)
    }

    /// Whether it turns empty nodes into a cluster.
    pub fn creates(self) -> bool {
        matches!(self, Self::Init | Self::Rebuild | Self::CopyVolumes)
    }

    /// Whether one request has all of its effect, so that a refusal changes nothing. A second
    /// operator can take such a step during another.
    pub fn is_one_command(self) -> bool {
        use Step::*;
        let keys = [
            Rekey,
            RotateKey,
            RotateRoot,
            RotatePeerKey,
            ConfigureEmergency,
        ];
        let others = [Restore, ForceRestore, ChangeAccess, UseKeys, Mount, Remove];
        keys.contains(&self) || others.contains(&self) || DrToken <= self
    }

    /// Whether it is one command that the active node acknowledges.
    pub fn is_killable(self) -> bool {
        let others = [Self::RevokeRoot, Self::UseDatabase];
        others.contains(&self)
            || self.is_one_command() && !matches!(self, Self::Mount | Self::Remove)
    }

    /// Whether an operator who does not know its outcome simply takes it again.
    pub fn is_repeatable(self) -> bool {
        use Step::*;
        let once = [Rekey, Restore, ForceRestore, ChangeAccess, Mount, Remove];
        !once.contains(&self) && (self < DrEnable || matches!(self, DrRevoke | DrReindex))
    }

    /// The words that each parameter can take, the simplest first.
    pub fn parameters(self) -> &'static [&'static [&'static str]] {
        match self {
            Self::Init => &[
                &SEALS,
                &["shares", "no-shares"],
                &["raft", "postgresql"],
                &["one-node", "three-nodes", "five-nodes"],
                &["by-hand", "self-init", "mixed"],
                &["short-periods", "default-periods"],
            ],
            Self::Save => &[&SNAPSHOTS, &["file", "stdout"]],
            Self::SavePoint => &[&SNAPSHOTS, &["server", "offline"]],
            Self::ConfigureEmergency => &[&["enable", "disable"]],
            Self::Schedule => &[&["daily", "rolling", "tight"]],
            Self::Adopt => &[&["gently", "force"]],
            Self::DisturbDestination => &[&["unmount", "expire", "drop-batch", "cold"]],
            Self::Restore | Self::ForceRestore => &[&SNAPSHOTS, &["exact", "preserve", "drill"]],
            Self::Rebuild => &[&SNAPSHOTS, &["live", "drill"]],
            Self::CopyVolumes => &[&CLUSTERS, &["live", "drill"]],
            Self::DrillSnapshot => &[&SNAPSHOTS],
            Self::UseKeys => &[&["encrypt", "revoke"]],
            Self::UseDatabase => &[
                &["lease", "renew", "revoke", "rotate-static", "rotate-root"],
                &["long", "short"],
            ],
            Self::JumpClock => &[&["4s", "8s", "20s"], &["active", "all"], &["idle", "busy"]],
            Self::Rekey => &[&["direct", "verify"], &["1-of-1", "2-of-3"]],
            Self::MigrateSeal | Self::LoseSealKey => &[&SEALS],
            Self::ChangeAccess => &[&["grant", "withdraw", "disable", "enable"]],
            Self::Kill => &[&["all", "1", "2", "3", "4", "5"]],
            Self::Join => &[&NODES, &["voter", "non-voter"]],
            Self::Stop | Self::Start | Self::Remove | Self::Rejoin => &[&NODES],
            Self::Prioritize | Self::SwitchVersion => &[&NODES],
            Self::Mount => &[&["enable", "disable", "move"]],
            Self::Pass => &[&["10s", "100s", "1d", "3d", "10d", "100d"]],
            Self::Sicken => &[
                &[
                    "slow-disk",
                    "hung-disk",
                    "full-disk",
                    "hung-reads",
                    "hung-checkpoints",
                    "failed-checkpoints",
                    "stuck-apply",
                ],
                &["leader", "standby", "joiner", "all"],
            ],
            Self::Diverge => &[
                &["outvoted", "inconsistent", "disputed", "lost-leases"],
                &["by-backup", "by-scrub", "by-merge", "by-verify"],
            ],
            Self::Replace => &[
                &NODES,
                &["remove-first", "in-place"],
                &["same-id", "new-id"],
            ],
            Self::Recover => &[&NODES, &["apply", "redirect"]],
            Self::FillDisk => &[&["ballast", "tokens"]],
            Self::Import | Self::DrAdd | Self::DrRepoint | Self::DrRevoke => &[&CLUSTERS],
            _ => &[],
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

/// A step with its arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Action {
    pub step: Step,
    pub cluster: usize,
    /// One word for each of [`Step::parameters`].
    pub words: Vec<&'static str>,
    /// Whether the active node is killed as soon as the command returns. With faults, all are.
    pub kills: bool,
    /// Whether the operator sends commands through a standby.
    pub uses_standby: bool,
    pub faults: Vec<Fault>,
}

impl Action {
    /// The step with its simplest arguments.
    pub fn new(step: Step, cluster: usize) -> Self {
        Self {
            step,
            cluster,
            words: step.parameters().iter().map(|words| words[0]).collect(),
            kills: false,
            uses_standby: false,
            faults: Vec::new(),
        }
    }

    /// The same without its faults.
    pub fn alone(&self) -> Self {
        Self {
            faults: Vec::new(),
            ..self.clone()
        }
    }

    pub fn has(&self, word: &str) -> bool {
        self.words.contains(&word)
    }

    /// The node that it names, or else the first.
    pub fn node(&self) -> usize {
        self.position_in(&NODES).unwrap_or(0)
    }

    /// The snapshot that it names, if any.
    pub fn snapshot(&self) -> Option<usize> {
        self.position_in(&SNAPSHOTS)
    }

    /// The second cluster that it names, or else its own.
    pub fn other(&self) -> usize {
        self.position_in(&CLUSTERS).unwrap_or(self.cluster)
    }

    fn position_in(&self, names: &[&str]) -> Option<usize> {
        names.iter().position(|name| self.has(name))
    }
}

impl fmt::Display for Action {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.step, CLUSTERS[self.cluster])?;
        let flags = [
            self.kills.then_some(&KILL),
            self.uses_standby.then_some(&STANDBY),
        ];
        let mut words = self.words.iter().chain(flags.into_iter().flatten());
        words.try_for_each(|word| write!(formatter, " {word}"))?;
        self.faults
            .iter()
            .try_for_each(|fault| write!(formatter, " ! {fault}"))
    }
}

/// The value called `name`, or an error that lists all.
pub fn choose<T: ValueEnum>(what: &str, name: &str) -> anyhow::Result<T> {
    T::from_str(name, false).map_err(|_| {
        let values = T::value_variants().iter().filter_map(T::to_possible_value);
        let names = Vec::from_iter(values.map(|it| it.get_name().to_owned()));
        anyhow!("unknown {what} {name:?}: use one of {}", names.join(", "))
    })
}

impl FromStr for Action {
    type Err = anyhow::Error;

    /// Arguments may come in any order. An omitted one takes its simplest value.
    fn from_str(text: &str) -> anyhow::Result<Self> {
        let mut parts = text.split('!');
        let mut words = parts.next().unwrap_or_default().split_whitespace();
        let name = words.next().unwrap_or_default();
        let step: Step = choose("step", name)?;
        let cluster = words.next();
        let cluster = CLUSTERS.iter().position(|name| Some(*name) == cluster);
        let cluster = cluster.with_context(|| format!("{name} needs a cluster: A, B or C"))?;
        let mut action = Self::new(step, cluster);
        for word in words {
            action.kills |= word == KILL;
            action.uses_standby |= word == STANDBY;
            for (chosen, choices) in action.words.iter_mut().zip(step.parameters()) {
                *chosen = choices.iter().find(|it| **it == word).unwrap_or(chosen);
            }
            ensure!(
                [KILL, STANDBY].contains(&word) || action.has(word),
                "invalid argument {word:?}: {name} takes [{}]",
                Vec::from_iter(step.parameters().iter().map(|it| it.join("|"))).join("] [")
            );
        }
        action.faults = parts.map(str::parse).collect::<Result<_, _>>()?;
        Ok(action)
    }
}

/// Reads actions that are separated by semicolons or newlines.
pub fn parse(text: &str) -> anyhow::Result<Vec<Action>> {
    let parts = text.split([';', '\n']).filter(|it| !it.trim().is_empty());
    parts.map(str::parse).collect()
}

/// The inverse of [`parse`].
pub fn print(actions: &[Action]) -> String {
    Vec::from_iter(actions.iter().map(Action::to_string)).join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notation_fills_in_defaults_and_reads_what_it_prints() {
        let actions = parse("init B three-nodes transit\ndr-add A C +kill;").unwrap();
        let text = "init B transit shares raft three-nodes by-hand short-periods; dr-add A C +kill";
        assert_eq!(print(&actions), text);
        assert_eq!(parse(text).unwrap(), actions);
        assert_eq!((actions[1].cluster, actions[1].other()), (0, 2));
    }

    #[test]
    fn invalid_notation_is_refused() {
        for text in ["reboot A", "rekey", "rekey D", "stop A 6"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}

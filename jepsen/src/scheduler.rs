//! The driver's side of the preloaded scheduler in `jepsen/scheduler`.

use std::sync::LazyLock;
use std::time::Duration;

/// The node on which the operator's commands run. Servers have the numbers from 1.
pub const CLI_NODE: usize = 31;

/// Whether this process runs under the scheduler.
pub fn is_active() -> bool {
    static IS_ACTIVE: LazyLock<bool> =
        LazyLock::new(|| std::env::var_os("SCHEDULER_FILE").is_some());
    *IS_ACTIVE
}

/// Sends one of the commands in `scheduler/src/control.rs`.
pub fn command(text: impl AsRef<str>) -> String {
    let reply = std::fs::read_link(format!("/scheduler/{}", text.as_ref()));
    reply
        .expect("the scheduler is preloaded")
        .to_string_lossy()
        .into_owned()
}

/// Adds a line to the timeline of the run, if there is one.
pub fn note(text: &str) {
    if is_active() {
        command(format!(
            "note {}",
            String::from_iter(text.chars().take(900))
        ));
    }
}

/// How many effects the nodes have had.
pub fn effect_count() -> u64 {
    command("effects").parse().expect("a number")
}

/// Stops a node just before an effect. Only the driver runs until it drops this.
pub struct Fuse {
    /// How long the thread waits after that.
    pub stall: Duration,
    /// Whether the connection is reset on which the thread was about to send.
    pub resets: bool,
}

impl Fuse {
    /// The next effect has the number 1.
    pub fn arm(effect: u64) -> Self {
        command(format!("arm {effect}"));
        Self {
            stall: Duration::ZERO,
            resets: false,
        }
    }

    /// Waits for the effect. Returns its node and its description.
    pub async fn blown(&self) -> Option<(usize, String)> {
        let reply = tokio::task::spawn_blocking(|| command("await"))
            .await
            .ok()?;
        let (node, effect) = reply.split_once(' ')?;
        Some((node.parse().ok()?, effect.to_owned()))
    }
}

impl Drop for Fuse {
    fn drop(&mut self) {
        command(format!(
            "release {} {}",
            self.stall.as_nanos(),
            u8::from(self.resets)
        ));
    }
}

//! Transfer progress on standard error: a live line on a terminal, and a line
//! every ten seconds elsewhere.

use std::io::Write as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use indicatif::{HumanBytes, ProgressBar, ProgressFinish, ProgressStyle};

/// Clones share the current phase.
#[derive(Clone)]
pub struct Meter(Arc<Mutex<Option<Phase>>>, Visibility);

#[derive(Clone, Copy, PartialEq)]
enum Visibility {
    Shown,
    Hidden,
}

struct Phase {
    bar: ProgressBar,
    /// Bytes done before the phase was first seen; not part of the rate.
    start: u64,
    /// Time and position of the last line written without a terminal.
    logged: Option<(Instant, u64)>,
}

const LOG_INTERVAL: Duration = Duration::from_secs(10);

impl Meter {
    /// Shows nothing until the first phase starts.
    #[must_use]
    pub fn new() -> Self {
        Self(Arc::default(), Visibility::Shown)
    }

    /// Never shows anything.
    #[must_use]
    pub fn hidden() -> Self {
        Self(Arc::default(), Visibility::Hidden)
    }

    /// Sets the progress in bytes; a new name starts a new phase.
    pub fn set(&self, phase: &str, done: u64, total: u64) {
        self.tell(phase, (done, total), String::new());
    }

    /// Like [`Self::set`], with text after the numbers.
    pub fn tell(&self, name: &str, (done, total): (u64, u64), aside: String) {
        if self.1 == Visibility::Hidden {
            return;
        }
        let mut current = self.lock();
        current.take_if(|phase| phase.bar.prefix() != name);
        let phase = current.get_or_insert_with(|| {
            let bar = ProgressBar::no_length()
                .with_style(ProgressStyle::with_template("{msg}").expect("a valid template"))
                .with_prefix(name.to_owned())
                .with_finish(ProgressFinish::Abandon);
            Phase {
                bar,
                start: done,
                logged: None,
            }
        });
        let bar = &phase.bar;
        bar.set_position(done);
        let rate = done.saturating_sub(phase.start) as f64 / bar.elapsed().as_secs_f64().max(0.001);
        bar.set_message(line(name, done, total, rate as u64) + &aside);
        if phase
            .logged
            .is_none_or(|(at, _)| LOG_INTERVAL <= at.elapsed())
        {
            phase.log();
        }
    }

    /// Whether this phase has reached `done` or has ended.
    #[must_use]
    pub fn is_beyond(&self, name: &str, done: u64) -> bool {
        let is_beyond = |phase: &Phase| phase.bar.prefix() != name || done <= phase.bar.position();
        self.lock().as_ref().is_some_and(is_beyond)
    }

    /// Ends the current phase.
    pub fn finish(&self) {
        self.lock().take();
    }

    fn lock(&self) -> MutexGuard<'_, Option<Phase>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Phase {
    fn log(&mut self) {
        if self.bar.is_hidden() {
            // A closed standard error must not stop the transfer.
            let _ = writeln!(std::io::stderr(), "{}", self.bar.message());
        }
        self.logged = Some((Instant::now(), self.bar.position()));
    }
}

impl Drop for Phase {
    fn drop(&mut self) {
        if self
            .logged
            .is_some_and(|(_, done)| done != self.bar.position())
        {
            self.log();
        }
    }
}

fn line(phase: &str, done: u64, total: u64, rate: u64) -> String {
    // Before anything has passed there is nothing to tell of it.
    let rate = match rate {
        0 => String::new(),
        rate => format!(", {}/s", bytes(rate)),
    };
    match (done, total) {
        (0, 0) => phase.to_owned(),
        (done, 0) => format!("{phase}: {}{rate}", bytes(done)),
        (done, total) => {
            let percent = done.min(total) as f64 / total as f64 * 100.0;
            let (done, total) = (bytes(done), bytes(total));
            format!("{phase}: {done} of {total} ({percent:.0} %){rate}")
        }
    }
}

/// `1.50 GiB`.
pub fn bytes(count: u64) -> String {
    HumanBytes(count).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_tell_bytes_share_and_rate() {
        let told = |done, total, rate| line("sending", done, total, rate);
        assert_eq!(
            told(1 << 30, 4 << 30, 512 << 20),
            "sending: 1.00 GiB of 4.00 GiB (25 %), 512.00 MiB/s"
        );
        assert_eq!(told(1000, 0, 500), "sending: 1000 B, 500 B/s");
        assert_eq!(told(0, 0, 0), "sending");
    }
}

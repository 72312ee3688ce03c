//! What ends a server or makes it read its files again.

use std::io::Read;

use rustix::process::Signal as Number;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Signals that would end the process by default, and that Vault survives. With SIGXFSZ
/// caught, a write beyond the file size limit fails like any other.
const IGNORED: [Number; 9] = [
    Number::USR1,
    Number::USR2,
    Number::ALARM,
    Number::VTALARM,
    Number::PROF,
    Number::IO,
    Number::POWER,
    Number::XCPU,
    Number::XFSZ,
];

/// Why a server was woken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wish {
    /// SIGTERM or SIGINT.
    Stop,
    /// SIGHUP.
    Reload,
    /// The process that started this one is gone.
    Orphaned,
}

/// The signals of this process.
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hang_up: Signal,
    /// Never cancelled if the parent is not watched.
    parent_gone: CancellationToken,
}

impl Signals {
    /// Listens from now on. With `watches_parent`, the end of standard input
    /// counts too.
    ///
    /// # Errors
    /// Of the system.
    pub fn listen(watches_parent: bool) -> std::io::Result<Self> {
        for number in IGNORED {
            // Tokio keeps the handler installed after the stream is dropped.
            drop(signal(SignalKind::from_raw(number.as_raw()))?);
        }
        let parent_gone = CancellationToken::new();
        if watches_parent {
            let gone = parent_gone.clone();
            std::thread::spawn(move || {
                await_end_of_input();
                gone.cancel();
            });
        }
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hang_up: signal(SignalKind::hangup())?,
            parent_gone,
        })
    }

    /// Waits for a reason to exit. A SIGHUP stays pending for [`Self::next`].
    pub(super) async fn exit(&mut self) -> Wish {
        tokio::select! {
            _ = self.terminate.recv() => Wish::Stop,
            _ = self.interrupt.recv() => Wish::Stop,
            () = self.parent_gone.cancelled() => Wish::Orphaned,
        }
    }

    /// Waits for the next wish.
    pub async fn next(&mut self) -> Wish {
        tokio::select! {
            _ = self.terminate.recv() => Wish::Stop,
            _ = self.interrupt.recv() => Wish::Stop,
            _ = self.hang_up.recv() => Wish::Reload,
            () = self.parent_gone.cancelled() => Wish::Orphaned,
        }
    }
}

fn await_end_of_input() {
    let mut discarded = [0; 64];
    let mut input = std::io::stdin().lock();
    while matches!(input.read(&mut discarded), Ok(length) if length > 0) {}
}

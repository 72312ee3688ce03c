//! Both sides of the peer handshake, which follows TLS.

use tokio::io::AsyncReadExt;

use super::frame::FrameError;
use super::handler::Refuser;
use super::hello::{self, Goodbye, GreetingError, Hello, Printable, Roll};
use super::service::{PeerStream, Service};
use super::shared::Shared;
use super::witness::{Baseline, Verdict, copied};
use crate::types::NodeId;

/// The dialing side, which expects `peer`, or any member if `None`.
pub(super) async fn initiate(
    shared: &Shared,
    stream: &mut PeerStream,
    peer: Option<NodeId>,
    before: &Baseline,
) -> Result<Hello, GreetingError> {
    assert!(matches!(stream, PeerStream::Client(_)));
    hello::send_hello(stream, &own_hello(shared)).await?;
    let theirs = hello::receive_hello(stream).await?;
    shared.names.note(theirs.node, &theirs.name);
    let verdict = match peer.is_none_or(|peer| peer == theirs.node) {
        true => while_connected(stream, check(shared, before, &theirs)).await?,
        false => Err(Goodbye::WrongNode { found: theirs.node }),
    };
    match verdict {
        Ok(()) => Ok(theirs),
        Err(goodbye) => Err(refuse(stream, &theirs, goodbye).await),
    }
}

/// The accepting side.
pub(super) async fn respond(
    shared: &Shared,
    stream: &mut PeerStream,
    service: Service,
    before: &Baseline,
) -> Result<Hello, GreetingError> {
    assert!(matches!(stream, PeerStream::Server(_)));
    let theirs = hello::receive_hello(stream).await?;
    shared.names.note(theirs.node, &theirs.name);
    let verdict = while_connected(stream, check(shared, before, &theirs)).await?;
    if let Err(goodbye) = verdict.and_then(|()| shared.handler.accept(&theirs, service)) {
        shared.handler.refused(theirs.node, &goodbye, Refuser::This);
        return Err(refuse(stream, &theirs, goodbye).await);
    }
    hello::send_hello(stream, &own_hello(shared)).await?;
    Ok(theirs)
}

pub(super) fn check_membership(shared: &Shared, theirs: &Hello) -> Result<(), Goodbye> {
    let (book, committed) = (shared.roster.book.load(), shared.roster.committed.load());
    let roll = Roll {
        members: book.members(),
        committed: committed.as_deref(),
    };
    // The index must belong to the same book as the members.
    let own = Hello {
        membership_index: book.membership_index(),
        ..own_hello(shared)
    };
    hello::judge(&own, roll, theirs)
}

fn own_hello(shared: &Shared) -> Hello {
    Hello {
        membership_index: shared.roster.book.load().membership_index(),
        durable: shared.settings.durable.now(),
        ..Hello::clone(&shared.roster.own.load())
    }
}

/// Checks that the peer is a member, is the only process on its data directory, and still holds
/// what it acknowledged. Waits if an older run of that directory may be alive.
async fn check(shared: &Shared, before: &Baseline, theirs: &Hello) -> Result<(), Goodbye> {
    check_membership(shared, theirs)?;
    if theirs.node == shared.roster.own.load().node {
        // This node dialed itself, or a clone dialed it. The clone's address must not be recorded
        // as this node's.
        return Err(Goodbye::WrongNode { found: theirs.node });
    }
    let (witness, connections) = (&shared.settings.witness, &shared.connections);
    let Verdict::Contested { older } = witness.check(before, theirs)? else {
        return Ok(());
    };
    // Long enough for two pings from either side.
    let timeout = shared.settings.timing.ping_interval.mul_f64(2.5);
    if connections.responds(theirs.node, older, timeout).await {
        return Err(copied(theirs, older, true));
    }
    witness.replace_run(theirs, older)?;
    connections.keep_only(theirs.node, theirs.run);
    Ok(())
}

/// Abandons `check` if the peer, which must be silent meanwhile, disconnects. A copy that another
/// node has refused must not replace its original here.
async fn while_connected<T>(
    stream: &mut PeerStream,
    check: impl Future<Output = T>,
) -> Result<T, GreetingError> {
    let mut byte = [0];
    tokio::select! {
        // Only a check that has to wait is interrupted.
        biased;
        verdict = check => Ok(verdict),
        read = stream.read(&mut byte) => {
            Err(GreetingError::Frame(read.map_or_else(FrameError::Io, |_| FrameError::Closed)))
        }
    }
}

async fn refuse(stream: &mut PeerStream, theirs: &Hello, goodbye: Goodbye) -> GreetingError {
    hello::send_goodbye(stream, &goodbye).await;
    let name = Printable::new(&theirs.name);
    GreetingError::Refused { name, goodbye }
}

//! Keys change while members speak; whoever missed it asks; a key that is gone
//! opens nothing.

use tokio::io::AsyncReadExt;

use super::*;
use crate::membership::{Keyring, MemberKey, PeerKeys};

/// Every state of a keyring while its key is renewed, in order.
fn steps() -> [PeerKeys; 4] {
    let made = |_| Keyring::parse(&generate_keyring().expect("generates")).expect("parses");
    let [old, mut new] = [(); 2].map(made);
    let offered = old.offering(new.keys.remove(0), 1);
    let taken_over = offered.activated();
    let retired = taken_over.retired();
    let mut as_of = 0;
    [old, offered, taken_over, retired].map(|keyring| {
        as_of += 1;
        PeerKeys {
            keyring: keyring.to_stored(),
            as_of: LogIndex(as_of),
            member_key: Some(MemberKey::derived_from(b"unseal key")),
            succession: Vec::new(),
        }
    })
}

fn setup(keys: &PeerKeys) -> Setup {
    let mut setup = Setup::new(&Arc::new(keys.keyring.to_vec()));
    setup.keys = Some(keys.clone());
    setup
}

#[tokio::test(flavor = "multi_thread")]
async fn key_is_renewed_without_an_interruption() {
    let [old, offered, taken_over, retired] = steps();
    let mut one = setup(&old).start(1);
    let mut two = setup(&old).start(2);
    join(1, &[&one, &two]);
    one.connected(two.id()).await;
    two.connected(one.id()).await;
    while one.unreachable.try_recv().is_ok() || two.unreachable.try_recv().is_ok() {}
    let mut context = 0;
    for keys in [offered, taken_over, retired] {
        let digest = Keyring::parse(&keys.keyring).expect("parses").digest();
        for node in [&one, &two] {
            // One of them is a step ahead for a while.
            node.transport
                .install_keyring(keys.clone())
                .expect("usable");
            sleep(Duration::from_millis(300)).await;
            one.transport.send(NodeId(2), heartbeat(context));
            two.transport.send(NodeId(1), heartbeat(context));
            context += 1;
        }
        // Each acknowledges it to the other.
        for (node, other) in [(&one, &two), (&two, &one)] {
            let follows = |node: &Node| {
                let states = node.transport.peer_states();
                states[&other.id()].keyring == Some(digest)
            };
            node.until("the other follows", follows).await;
        }
    }
    assert!(one.unreachable.try_recv().is_err() && two.unreachable.try_recv().is_err());
    one.transport.send(NodeId(2), heartbeat(1000));
    while two.message().await != (NodeId(1), heartbeat(1000)) {}
}

#[tokio::test(flavor = "multi_thread")]
async fn member_that_was_away_asks_for_the_keyring() {
    let [old, .., retired] = steps();
    let mut late = setup(&old).start(1);
    let mut others = setup(&retired).start(2);
    join(1, &[&late, &others]);
    late.connected(others.id()).await;
    others.connected(late.id()).await;
    others.transport.send(NodeId(1), heartbeat(1));
    assert_eq!(late.message().await, (NodeId(2), heartbeat(1)));
    late.transport.send(NodeId(2), heartbeat(2));
    assert_eq!(others.message().await, (NodeId(1), heartbeat(2)));
    // What storage held long ago does not come back.
    assert!(!late.transport.install_keyring(old).expect("usable"));
}

#[tokio::test(flavor = "multi_thread")]
async fn keyring_is_told_to_nobody_without_the_unseal_key() {
    let [mut old, .., retired] = steps();
    old.member_key = Some(MemberKey::derived_from(b"another key"));
    let stranger = setup(&old).start(1);
    let member = setup(&retired).start(2);
    join(1, &[&stranger, &member]);
    sleep(Duration::from_secs(2)).await;
    let connected = |node: &Node| node.transport.peer_states().values().any(|s| s.connected);
    assert!(!connected(&stranger) && !connected(&member));
}

#[tokio::test(flavor = "multi_thread")]
async fn member_with_a_former_unseal_key_has_what_was_left_for_it() {
    let [mut old, .., mut retired] = steps();
    old.member_key = Some(MemberKey::derived_from(b"former key"));
    retired.succession = b"sealed".to_vec();
    let former = setup(&old).start(1);
    let member = setup(&retired).start(2);
    join(1, &[&former, &member]);
    let is_told = |node: &Node| node.transport.successions() == [b"sealed".to_vec()];
    former.until("told", is_told).await;
    assert!(member.transport.successions().is_empty());
    let states = former.transport.peer_states();
    assert!(!states[&member.id()].connected);
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_ends_with_its_key() {
    let [_, offered, taken_over, retired] = steps();
    let node = setup(&offered).start(1);
    let thief = Hello {
        node: NodeId(2),
        ..node.hello.clone()
    };
    let mut stream = greet(&node, &offered.keyring, &thief).await;
    node.transport.install_keyring(taken_over).expect("usable");
    let mut byte = [0];
    let quiet = timeout(Duration::from_millis(300), stream.read(&mut byte)).await;
    assert!(quiet.is_err(), "the old key is still accepted");
    node.transport.install_keyring(retired).expect("usable");
    let ended = timeout(Duration::from_secs(5), stream.read(&mut byte)).await;
    assert!(matches!(ended.expect("ended"), Ok(0) | Err(_)));
}

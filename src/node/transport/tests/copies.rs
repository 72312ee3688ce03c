//! Only one process may use a data directory, and it must hold what it acknowledged.

use tokio::io::AsyncReadExt;

use super::*;
use crate::raft::message::AppendResult;
use crate::types::Membership;

fn run(number: u64) -> Run {
    Run {
        number,
        id: 100 + number,
    }
}

fn end(term: u64, index: u64) -> DurableEnd {
    DurableEnd {
        term: Term(term),
        index: LogIndex(index),
    }
}

fn second(key: &Key, number: u64, durable: DurableEnd) -> Node {
    let mut setup = Setup::new(key);
    setup.run = run(number);
    setup.durable = durable;
    setup.start(2)
}

/// Makes `copy` dial `one`, without replacing the original in the membership.
fn dial(copy: &Node, one: &Node) {
    copy.transport.learn(one.id(), &one.hello.cluster_address);
}

async fn refusal_by_peer(node: &mut Node) -> Goodbye {
    loop {
        let (_, goodbye, refuser) = expect(node.refused.recv()).await;
        if refuser == Refuser::Peer {
            return goodbye;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_is_refused_while_the_original_responds() {
    let key = key();
    let one = Setup::new(&key).start(1);
    let two = second(&key, 5, end(0, 0));
    join(1, &[&one, &two]);
    two.connected(one.id()).await;
    one.connected(two.id()).await;
    let mut copy = second(&key, 6, end(0, 0));
    dial(&copy, &one);
    let expected = Goodbye::Copied {
        name: "n2".to_owned(),
        incarnation: Incarnation(7),
        refused: run(6),
        other: run(5),
        answers: true,
    };
    assert_eq!(refusal_by_peer(&mut copy).await, expected);
    one.connected(two.id()).await;
    two.connected(one.id()).await;
    assert_eq!(
        one.transport.shared.settings.witness.seen()[&two.id()].run,
        run(5)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn run_replaced_during_its_handshake_is_disconnected() {
    let key = key();
    let mut setup = Setup::new(&key);
    // Otherwise the client's silence would close the connection.
    setup.change = |settings| settings.timing.ping_interval = Duration::from_secs(60);
    let one = setup.start(1);
    let [original, copy] = [5, 6].map(|number| second(&super::key(), number, end(0, 0)));
    let (witness, copy) = (
        Arc::clone(&one.transport.shared.settings.witness),
        copy.hello.clone(),
    );
    let replace = move || witness.replace_run(&copy, run(5)).unwrap();
    one.on_accept.get_or_init(|| Box::new(replace));
    let mut stream = connect_as(&one, &key, &original.hello).await;
    let closed = timeout(Duration::from_secs(10), stream.read_u8()).await;
    assert!(matches!(closed, Ok(Err(_))), "{closed:?}");
}

// A member can leave and rejoin while its connections stay open. If the witness forgot its run
// meanwhile, it would accept a copy (simulator seeds 2237 and 5836).
#[tokio::test(flavor = "multi_thread")]
async fn run_of_a_connected_non_member_is_remembered() {
    let key = key();
    let one = Setup::new(&key).start(1);
    let two = second(&key, 5, end(0, 0));
    join(1, &[&one, &two]);
    two.connected(one.id()).await;
    one.connected(two.id()).await;
    one.transport.set_committed(MembershipProof {
        index: LogIndex(2),
        membership: Arc::new(Membership {
            members: BTreeMap::from([one.member()]),
            ..Membership::default()
        }),
    });
    let seen = || one.transport.shared.settings.witness.seen();
    assert_eq!(seen()[&two.id()].run, run(5));
    let mut copy = second(&key, 6, end(0, 0));
    dial(&copy, &one);
    let goodbye = refusal_by_peer(&mut copy).await;
    assert!(matches!(goodbye, Goodbye::Copied { .. }), "{goodbye}");
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_process_is_accepted_and_its_copy_refused() {
    let key = key();
    let one = Setup::new(&key).start(1);
    let two = second(&key, 5, end(0, 0));
    join(1, &[&one, &two]);
    two.connected(one.id()).await;
    two.transport.shutdown().await;
    drop(two);
    let two = second(&key, 6, end(0, 0));
    dial(&two, &one);
    two.connected(one.id()).await;
    for number in [5, 6] {
        let mut setup = Setup::new(&key);
        setup.run = Run { number, id: 9 };
        let mut copy = setup.start(2);
        dial(&copy, &one);
        let goodbye = refusal_by_peer(&mut copy).await;
        assert!(
            matches!(goodbye, Goodbye::Copied { other, .. } if other == run(6)),
            "{goodbye}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_process_is_replaced_by_its_successor() {
    let key = key();
    let one = Setup::new(&key).start(1);
    let members = BTreeMap::from([
        one.member(),
        (
            NodeId(2),
            Member {
                name: "n2".to_owned(),
                address: "127.0.0.1:1".to_owned(),
                incarnation: Incarnation(7),
                non_voter: false,
            },
        ),
    ]);
    one.transport.set_members(LogIndex(1), members);
    // The connection of a frozen process: a handshake, and then silence.
    let mut hello = one.hello.clone();
    (hello.node, hello.run) = (NodeId(2), run(5));
    let mut frozen = connect_as(&one, &key, &hello).await;
    let two = second(&key, 6, end(0, 0));
    dial(&two, &one);
    two.connected(one.id()).await;
    let mut rest = Vec::new();
    let closed = timeout(Duration::from_secs(5), frozen.read_to_end(&mut rest)).await;
    assert!(closed.is_ok(), "the frozen process's connection is ended");
}

// The leader refuses a copy, which exits while a follower still waits for the original to respond.
// If the original then restarts, the follower must not refuse it as a copy.
#[tokio::test(flavor = "multi_thread")]
async fn copy_that_disconnects_before_the_verdict_is_not_recorded() {
    let key = key();
    let one = Setup::new(&key).start(1);
    let two = second(&key, 5, end(0, 0));
    join(1, &[&one, &two]);
    two.connected(one.id()).await;
    let mut setup = Setup::new(&key);
    setup.run = Run { number: 6, id: 9 };
    let copy = setup.start(2);
    dial(&copy, &one);
    sleep(Duration::from_millis(100)).await;
    copy.transport.shutdown().await;
    two.transport.shutdown().await;
    sleep(Duration::from_secs(1)).await;
    let two = second(&key, 6, end(0, 0));
    dial(&two, &one);
    two.connected(one.id()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rolled_back_directory_is_refused_in_both_directions() {
    let key = key();
    let mut one = Setup::new(&key).start(1);
    let two = second(&key, 5, end(3, 90));
    join(1, &[&one, &two]);
    let response = PeerMessage::Raft(Message::AppendResponse {
        term: Term(3),
        result: AppendResult::Matched {
            match_index: LogIndex(90),
        },
        read_context: 0,
    });
    two.transport.send(one.id(), response.clone());
    assert_eq!(one.message().await, (two.id(), response));
    two.transport.shutdown().await;
    drop(two);

    let expected = Goodbye::RolledBack {
        name: "n2".to_owned(),
        acknowledged: end(3, 90),
        found: end(3, 80),
    };
    let mut restored = second(&key, 6, end(3, 80));
    dial(&restored, &one);
    assert_eq!(refusal_by_peer(&mut restored).await, expected);
    // A node that only accepts connections learns the reason too.
    let mut restored = second(&key, 7, end(3, 80));
    let members = BTreeMap::from([one.member(), restored.member()]);
    one.transport.set_members(LogIndex(2), members);
    assert_eq!(refusal_by_peer(&mut restored).await, expected);
    let intact = second(&key, 8, end(3, 90));
    dial(&intact, &one);
    intact.connected(one.id()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_member_receives_the_committed_membership_and_backs_off() {
    let key = key();
    let one = Setup::new(&key).start(1);
    let mut two = Setup::new(&key).start(2);
    join(1, &[&one, &two]);
    two.connected(one.id()).await;
    let remaining = BTreeMap::from([one.member()]);
    let proof = MembershipProof {
        index: LogIndex(2),
        membership: Arc::new(crate::types::Membership {
            voters: [one.id()].into(),
            members: remaining.clone(),
            ..crate::types::Membership::default()
        }),
    };
    one.transport.set_committed(proof.clone());
    one.transport.set_members(LogIndex(2), remaining);
    let goodbye = refusal_by_peer(&mut two).await;
    assert_eq!(goodbye.proof(), Some(&proof));
    sleep(Duration::from_secs(3)).await;
    let mut attempts = 0;
    while two.refused.try_recv().is_ok() {
        attempts += 1;
    }
    assert!(attempts <= 4, "{attempts} attempts in three seconds");
}

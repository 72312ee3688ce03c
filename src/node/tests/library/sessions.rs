//! Proposals on followers, and requests that take effect once.

use futures_util::future::join_all;

use super::*;

async fn cluster(options: &[Options]) -> Vec<Node<Journal>> {
    let mut nodes = Vec::new();
    for it in options {
        nodes.push(open(it).await.unwrap());
    }
    form(&nodes).await;
    nodes
}

/// Neither a snapshot nor an election on a busy host leaves an outcome unknown.
fn patient(site: &Site, name: &str) -> Options {
    let mut options = site.options(name);
    (options.snapshot_entries, options.election_timeout) = (10_000, Duration::from_secs(2));
    options
}

#[tokio::test]
async fn each_forwarded_command_gets_its_own_output() {
    let site = Site::new(40);
    let nodes = cluster(&["a", "b", "c"].map(|name| patient(&site, name))).await;
    let submit = async |number: u16| {
        let node = &nodes[usize::from(number % 3)];
        let end = node.submit(number.to_le_bytes()).await.unwrap();
        assert_eq!(node.read_stale()[end - 2..end], number.to_le_bytes());
    };
    join_all((0..900).map(submit)).await;
    assert_eq!(nodes[1].read().await.unwrap().len(), 1800);
    let id = nodes[2].open_session().await.unwrap();
    let largest = nodes[1].submit_once(id, vec![0; COMMAND_BYTES_MAX]).await;
    assert_eq!(largest, Ok(1800 + COMMAND_BYTES_MAX));
}

#[tokio::test]
async fn submit_waits_for_a_leader_and_gives_up_without_a_quorum() {
    let site = Site::new(41);
    let nodes = cluster(&["a", "b", "c"].map(|name| patient(&site, name))).await;
    nodes[0].stop().await;
    // The follower notices the closed connection long before the election.
    sleep(Duration::from_secs(1)).await;
    let submit = async || match nodes[1].submit(*b"y").await {
        Err(Error::Unavailable(_)) => None,
        result => Some(result),
    };
    assert_eq!(eventually(submit).await, Ok(1));
    nodes[2].stop().await;
    eventually(async || nodes[1].leader().is_none().then_some(())).await;
    assert_error(nodes[1].submit(*b"z").await, "no leader is reachable");
}

#[tokio::test]
async fn repeated_request_returns_its_first_output_on_any_node() {
    let site = Site::new(42);
    let options = ["a", "b", "c"].map(|name| site.options(name));
    let nodes = cluster(&options).await;
    let id = nodes[1].open_session().await.unwrap();
    assert_eq!(nodes[2].submit_once(id, *b"abc").await, Ok(3));
    for _ in 0..20 {
        nodes[0].submit(*b"-").await.unwrap();
    }
    for node in &nodes {
        assert_eq!(node.submit_once(id, *b"abc").await, Ok(3));
    }
    // One node has the session from its own snapshot, and a new one from the leader's.
    nodes[1].stop().await;
    let (restarted, new) = (open(&options[1]).await.unwrap(), site.open("d").await);
    let admit = async || {
        nodes[0]
            .admit(new.join_request(Suffrage::NonVoter))
            .await
            .ok()
    };
    new.join(eventually(admit).await).await.unwrap();
    for node in [&restarted, &new] {
        assert_eq!(
            eventually(async || node.submit_once(id, *b"abc").await.ok()).await,
            3
        );
    }
    assert_error(new.submit_once(id, *b"other").await, "another command");
    assert_eq!(new.submit_once(id.next(), *b"abc").await, Ok(26));
    assert_error(new.submit_once(id, *b"abc").await, "a later request");
    for _ in 0..3 {
        new.open_session().await.unwrap();
    }
    let expired = new.submit_once(id.next(), *b"abc").await;
    assert_eq!(expired, Err(Error::SessionExpired));
    assert_eq!(new.read().await.unwrap().len(), 26);
}

#[tokio::test]
async fn machine_without_sessions_refuses_them_and_stops_at_their_entries() {
    let site = Site::new(43);
    let (a, b) = (
        site.open("a").await,
        open_counter(&site.options("b"), &Arc::default())
            .await
            .unwrap(),
    );
    assert_error(b.open_session().await, "StateMachine::SESSIONS");
    a.bootstrap().await.unwrap();
    b.join(a.admit(b.join_request(Suffrage::NonVoter)).await.unwrap())
        .await
        .unwrap();
    eventually(async || b.read().await.ok()).await;
    let id = a.open_session().await.unwrap();
    assert_error(b.submit_once(id, []).await, "StateMachine::SESSIONS");
    let failure = timeout(Duration::from_secs(60), b.failure()).await;
    assert_error::<()>(Err(failure.unwrap()), "upgrade this node");
}

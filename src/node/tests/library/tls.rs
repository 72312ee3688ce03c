//! Certificates that change while the nodes run.

use super::*;

#[tokio::test]
async fn node_follows_a_new_ca_and_survives_invalid_files() {
    let (old, new, ca) = (Site::new(20), Site::new(21), authority());
    let (a, b) = (old.open("a").await, old.open("b").await);
    a.bootstrap().await.unwrap();
    let admit = async |node: &Node<Journal>| {
        let request = || a.admit(node.join_request(Suffrage::NonVoter));
        node.join(eventually(async || request().await.ok()).await)
            .await
            .unwrap();
    };
    old.write("key", "half written");
    sleep(Duration::from_secs(3)).await;
    admit(&b).await;
    eventually(async || b.read().await.ok()).await;

    for site in [&old, &new] {
        site.write("ca", &ca.pem());
        site.issue(&ca);
    }
    let c = new.open("c").await;
    admit(&c).await;
    a.propose(*b"x").await.unwrap();
    for node in [b, c] {
        assert_eq!(*eventually(async || node.read().await.ok()).await, b"x");
    }
}

#[tokio::test]
async fn peer_of_a_removed_ca_is_disconnected() {
    let (own, other, ca) = (Site::new(22), Site::new(23), authority());
    let first_ca = std::fs::read_to_string(own.0.path().join("ca")).unwrap();
    for site in [&own, &other] {
        site.write("ca", &(ca.pem() + &first_ca));
    }
    other.issue(&ca);
    let (a, b) = (own.open("a").await, other.open("b").await);
    a.bootstrap().await.unwrap();
    b.join(a.admit(b.join_request(Suffrage::NonVoter)).await.unwrap())
        .await
        .unwrap();
    eventually(async || b.read().await.ok()).await;
    own.write("ca", &first_ca);
    eventually(async || b.read().await.err()).await;
    assert_eq!(a.propose(*b"x").await, Ok(1));
    assert!(b.read().await.is_err());
}

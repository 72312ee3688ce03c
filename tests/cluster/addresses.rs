//! Members restart on other cluster addresses, as rescheduled containers do.

use std::net::SocketAddr;

use holdfast::physical::Backend;

use crate::cluster::{Cluster, Shape, confirmed, eventually};
use crate::ports::free_address;

fn address_of(cluster: &Cluster, index: usize) -> SocketAddr {
    cluster.members[index].options.cluster_listen
}

async fn restart_at(cluster: &mut Cluster, moves: &[(usize, SocketAddr)]) {
    for (index, _) in moves {
        cluster.down(*index).await;
    }
    for (index, address) in moves {
        let options = &mut cluster.members[*index].options;
        (options.cluster_listen, options.cluster_address) = (*address, address.to_string());
        cluster.restart(*index).await;
    }
}

async fn until_recorded(cluster: &Cluster) {
    let running = || {
        cluster
            .members
            .iter()
            .filter(|member| member.node.is_some())
    };
    eventually("every node has the new addresses", async || {
        running().all(|observer| {
            let (_, servers) = observer.node().servers();
            running().all(|member| {
                let actual = (&member.name, &member.options.cluster_address);
                servers
                    .iter()
                    .any(|it| (&it.node_id, &it.address) == actual)
            })
        })
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_permutation_converges() {
    let mut cluster = Cluster::of(3, Shape::default()).await;
    for order in [[0, 2, 1], [1, 0, 2], [2, 1, 0], [1, 2, 0], [2, 0, 1]] {
        let moved = order
            .into_iter()
            .enumerate()
            .filter(|(node, to)| node != to);
        let moves: Vec<_> = moved
            .map(|(node, to)| (node, address_of(&cluster, to)))
            .collect();
        restart_at(&mut cluster, &moves).await;
        until_recorded(&cluster).await;
    }
    cluster.down(cluster.leader().await).await;
    cluster.write("after", "1").await;
}

/// Each of the two reaches only itself at the other's recorded address.
#[tokio::test(flavor = "multi_thread")]
async fn swapped_members_elect_a_leader_without_the_third() {
    let mut cluster = Cluster::of(3, Shape::default()).await;
    cluster.write("before", "1").await;
    for member in &cluster.members {
        confirmed(member.node(), "before").await;
    }
    cluster.down(0).await;
    let moves = [(1, address_of(&cluster, 2)), (2, address_of(&cluster, 1))];
    restart_at(&mut cluster, &moves).await;
    until_recorded(&cluster).await;
    cluster.write("after", "1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_new_addresses_converge_from_hints_of_one_member() {
    let mut cluster = Cluster::of(3, Shape::default()).await;
    let moves = [0, 1, 2].map(|index| (index, free_address()));
    restart_at(&mut cluster, &moves).await;
    let suggest = |hint: SocketAddr| {
        for member in &cluster.members {
            member
                .node()
                .probe_addresses(vec!["not an address".to_owned(), hint.to_string()]);
        }
    };
    // What a `retry_join` target reports: its own address, and later its leader's.
    suggest(address_of(&cluster, 0));
    suggest(address_of(&cluster, cluster.leader().await));
    until_recorded(&cluster).await;
    cluster.write("after", "1").await;
}

//! How often a joiner asks: ever more seldom, and not at all while it holds a
//! challenge.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::join::{Impostor, asked_by, body_for, cluster, real_challenge, until};
use super::*;
use crate::vault::tasks::Backoff;

fn persistent() -> JoinBody {
    JoinBody {
        retry: true,
        ..body_for("http://node1:8200")
    }
}

#[test]
fn pauses_double_up_to_five_seconds_each_off_by_a_quarter_at_most() {
    let mut first = BTreeSet::new();
    for _ in 0..100 {
        let mut backoff = Backoff::default();
        for (number, middle) in [500, 1000, 2000, 4000, 5000, 5000].into_iter().enumerate() {
            let pause = backoff.next();
            let middle = Duration::from_millis(middle);
            assert!((middle * 3 / 4..=middle * 5 / 4).contains(&pause));
            if number == 0 {
                first.insert(pause);
            }
        }
    }
    assert!(10 < first.len(), "nodes started together ask together");
}

#[tokio::test]
async fn leader_that_refuses_is_asked_ever_more_seldom() {
    let impostor = Arc::new(Impostor::default());
    let joiner = asked_by(&impostor);
    let began = Instant::now();
    assert!(!joiner.join(persistent()).await.unwrap());
    while lock(&impostor.asked).len() < 4 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // Three quarters of 0.5 s, 1 s and 2 s. Three of the first pause are shorter.
    assert!(Duration::from_millis(2625) <= began.elapsed());
}

#[tokio::test]
async fn nobody_is_asked_while_a_challenge_is_held() {
    let (_, leader) = cluster().await;
    let impostor = Arc::new(Impostor::default());
    let challenge = real_challenge(&leader).await;
    lock(&impostor.challenges).push_back(challenge);
    let joiner = asked_by(&impostor);
    assert!(!joiner.join(persistent()).await.unwrap());
    until(&joiner, "waiting_for_shares").await;
    // At least two more rounds.
    tokio::time::sleep(Duration::from_millis(1500)).await;
    assert_eq!(lock(&impostor.asked).len(), 1);
    assert_eq!(joiner.join_status().await["retry"], true);
}

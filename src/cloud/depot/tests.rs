//! Storing into a bucket in memory: parts, damage, interruption.

use std::sync::Arc;

use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _};

use super::*;
use crate::outbound::Transport;

fn bucket(store: &Arc<InMemory>) -> Depot {
    let store = Arc::clone(store) as Arc<dyn ObjectStore>;
    Depot::Bucket(Bucket::new(
        store,
        Path::from("f/g"),
        "mem://b",
        Transport::default(),
    ))
}

/// Pieces of a size that no part is a multiple of.
fn parcel(pieces: u8, verdict: Result<(), String>) -> Parcel {
    let bytes = u64::from(pieces) * 999_999;
    Parcel {
        name: "a.snap".into(),
        bytes,
        write: Box::new(move |output| {
            for piece in 0..pieces {
                output.write_all(&vec![piece; 999_999])?;
            }
            Ok(())
        }),
        verify: Box::new(move |input| {
            let mut found = Vec::new();
            input
                .read_to_end(&mut found)
                .map_err(|error| error.to_string())?;
            assert_eq!(found.len() as u64, bytes);
            let is_same = |(at, byte): (usize, &u8)| at / 999_999 == usize::from(*byte);
            assert!(found.iter().enumerate().all(is_same));
            verdict
        }),
    }
}

#[tokio::test]
async fn archive_longer_than_a_part_is_read_back_whole() {
    let store = Arc::new(InMemory::new());
    let depot = bucket(&store);
    depot
        .store(parcel(30, Ok(())), &CancellationToken::new())
        .await
        .unwrap();
    assert_eq!(depot.place(), "mem://b/f/g/");
    let found = store.head(&Path::from("f/g/a.snap")).await.unwrap();
    assert_eq!(found.size, 30 * 999_999);
    depot.remove("a.snap").await.unwrap();
    depot.remove("a.snap").await.unwrap();
    assert!(store.head(&Path::from("f/g/a.snap")).await.is_err());
}

#[tokio::test]
async fn damaged_archive_does_not_stay() {
    let store = Arc::new(InMemory::new());
    let depot = bucket(&store);
    let (parcel, stop) = (parcel(1, Err("it rots".into())), CancellationToken::new());
    let error = depot.store(parcel, &stop).await.unwrap_err().to_string();
    assert_eq!(error, "verify mem://b/f/g/a.snap: it rots");
    assert!(store.head(&Path::from("f/g/a.snap")).await.is_err());
}

#[tokio::test]
async fn archive_that_cannot_be_made_leaves_no_object() {
    let store = Arc::new(InMemory::new());
    let depot = bucket(&store);
    let mut parcel = parcel(1, Ok(()));
    parcel.write = Box::new(|output| {
        output.write_all(&[1; 9_000_000])?;
        Err(io::Error::other("the barrier was sealed"))
    });
    let error = depot
        .store(parcel, &CancellationToken::new())
        .await
        .unwrap_err();
    assert!(matches!(error, DepotError::Cloud { .. }), "{error}");
    assert!(store.head(&Path::from("f/g/a.snap")).await.is_err());
}

#[tokio::test]
async fn stop_ends_an_upload() {
    let store = Arc::new(InMemory::new());
    let depot = bucket(&store);
    let stop = CancellationToken::new();
    let mut parcel = parcel(1, Ok(()));
    let stopper = stop.clone();
    parcel.write = Box::new(move |output| {
        loop {
            output.write_all(&[1; 1000])?;
            stopper.cancel();
        }
    });
    let stored = depot.store(parcel, &stop).await;
    assert!(matches!(stored, Err(DepotError::Interrupted)));
    assert!(store.head(&Path::from("f/g/a.snap")).await.is_err());
}

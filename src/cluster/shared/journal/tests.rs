//! Several processes are several journals on one directory.

use super::*;

fn put<'a>(key: &'a str, value: &'a str) -> Change<'a> {
    Change {
        key,
        value: Some(value.as_bytes()),
    }
}

async fn value(journal: &Journal, key: &str) -> Option<String> {
    let value = journal.values(&[key]).await.unwrap().pop().flatten();
    value.map(|value| String::from_utf8(value.to_vec()).unwrap())
}

async fn seize(journal: &Journal, fence: &str) {
    let fence = fence.as_bytes().to_vec();
    journal.seize(&move |_| Ok(fence.clone())).await.unwrap();
}

#[tokio::test]
async fn journals_of_one_directory_share_their_entries() {
    let directory = tempfile::tempdir().unwrap();
    let one = Journal::open(directory.path()).unwrap();
    let other = Journal::open(directory.path()).unwrap();
    seize(&one, "1").await;
    let changes = [
        put("a/b", "x"),
        put("a/c/d", "y"),
        put("a/c/e", "z"),
        put("f", ""),
    ];
    assert!(one.step(b"1", b"2", &changes).await.unwrap());
    assert_eq!(value(&other, "a/b").await.as_deref(), Some("x"));
    let picture = other.picture().await.unwrap();
    assert_eq!(picture.list("a/").await.unwrap(), ["b", "c/"]);
    assert_eq!(picture.list("").await.unwrap(), ["a/", "core/", "f"]);

    // Only who knows the fence writes.
    assert!(!other.step(b"1", b"3", &[put("a/b", "late")]).await.unwrap());
    let gone = Change {
        key: "a/b",
        value: None,
    };
    assert!(other.step(b"2", b"3", &[gone]).await.unwrap());
    assert_eq!(value(&one, "a/b").await, None);
    // A picture stays as it was.
    assert_eq!(
        picture.value("a/b").await.unwrap().as_deref(),
        Some(&b"x"[..])
    );
}

#[tokio::test]
async fn line_that_a_crash_cut_short_is_no_entry() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(FILE);
    let first = Journal::open(directory.path()).unwrap();
    seize(&first, "1").await;
    assert!(first.step(b"1", b"2", &[put("a", "x")]).await.unwrap());
    let whole = std::fs::read(&path).unwrap().len();
    assert!(first.step(b"2", b"3", &[put("a", "y")]).await.unwrap());
    let all = std::fs::read(&path).unwrap();
    drop(first);
    for length in whole..all.len() {
        std::fs::write(&path, &all[..length]).unwrap();
        let journal = Journal::open(directory.path()).unwrap();
        assert_eq!(value(&journal, "a").await.as_deref(), Some("x"));
        assert!(journal.step(b"2", b"3", &[put("a", "z")]).await.unwrap());
        let again = Journal::open(directory.path()).unwrap();
        assert_eq!(value(&again, "a").await.as_deref(), Some("z"));
    }
}

#[tokio::test]
async fn changed_line_is_refused_by_place() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(FILE);
    let journal = Journal::open(directory.path()).unwrap();
    seize(&journal, "1").await;
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[20] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    let error = Journal::open(directory.path()).err().unwrap().to_string();
    assert!(error.ends_with("the line at byte 0 is corrupt"), "{error}");
}

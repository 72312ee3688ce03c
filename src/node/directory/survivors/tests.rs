use std::sync::Arc;

use super::*;
use crate::disk::MemoryDisk;
use crate::transport::Run;
use crate::types::{Entry, HardState, Incarnation, NodeId};

const DIRECTORY: &str = "/data";

fn identity(name: &str) -> DirectoryIdentity {
    DirectoryIdentity {
        name: name.to_owned(),
        id: node_number(name),
        incarnation: incarnation(name),
        run: Run::default(),
        member_since: LogIndex(0),
        removed_at: None,
        founding: false,
        former: None,
    }
}

fn incarnation(name: &str) -> Incarnation {
    Incarnation(node_number(name).0 ^ 7)
}

fn voters(names: &[&str]) -> Membership {
    let member = |name: &&str| Member {
        name: (*name).to_owned(),
        address: format!("{name}:8201"),
        incarnation: incarnation(name),
        non_voter: false,
    };
    let ids = || names.iter().map(|name| node_number(name));
    Membership {
        voters: ids().collect(),
        members: ids().zip(names.iter().map(member)).collect(),
        ..Membership::default()
    }
}

/// From this index on, the entries come from a leader that the survivors elected.
const FORCED_AT: u64 = 3;

/// A log with one membership per entry, in term 3 and then 5.
fn log(commit: u64, memberships: &[Membership]) -> Recovered {
    let entry = |(index, membership): (u64, &Membership)| Entry {
        index: LogIndex(index),
        term: Term(if index < FORCED_AT { 3 } else { 5 }),
        payload: EntryPayload::Membership(Arc::new(membership.clone())),
    };
    Recovered {
        hard_state: HardState {
            term: Term(3),
            vote: None,
            commit_index: LogIndex(commit),
        },
        entries: (1..).zip(memberships).map(entry).collect(),
        ..Recovered::default()
    }
}

fn disk_with(text: &str) -> Arc<dyn Disk> {
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new());
    let folder = Path::new(DIRECTORY).join(FOLDER);
    disk.create_dir_all(&folder).expect("a folder");
    replace_file(&*disk, &folder, OPERATORS_FILE, text.as_bytes()).expect("a file");
    disk
}

fn take(disk: &Arc<dyn Disk>, log: &Recovered) -> Result<Option<Forced>, SurvivorsError> {
    forced(disk, Path::new(DIRECTORY), &identity("n1"), log)
}

fn refusal(text: &str) -> String {
    let disk = disk_with(text);
    let log = log(1, &[voters(&["n1", "n2", "n3"])]);
    let refused = take(&disk, &log).map(|_| ()).expect_err("refused");
    let path = Path::new(DIRECTORY).join(FOLDER).join(OPERATORS_FILE);
    assert!(disk.exists(&path).expect("readable"), "the file stays");
    chain(&refused)
}

#[test]
fn log_supplies_the_incarnations() {
    let disk = disk_with(
        r#"[{"id":"n1","address":"new:1","non_voter":false},
            {"id":"n3","address":"n3:8201","non_voter":true}]"#,
    );
    // Only the newest entry, which is uncommitted, has n3's incarnation.
    let log = log(1, &[voters(&["n1", "n2"]), voters(&["n1", "n2", "n3"])]);
    let forced = take(&disk, &log).expect("valid").expect("forced");
    let membership = &forced.membership;
    assert_eq!(membership.voters, [node_number("n1")].into());
    assert_eq!(membership.learners, [node_number("n3")].into());
    let member = |name| &membership.members[&node_number(name)];
    assert_eq!(
        (member("n1").address.as_str(), member("n1").incarnation),
        ("new:1", incarnation("n1"))
    );
    assert!(member("n3").non_voter);
    assert_eq!(forced.since, LogIndex(1));
}

#[test]
fn file_applies_until_the_membership_is_committed() {
    let before = voters(&["n1", "n2", "n3"]);
    let disk = disk_with(r#"[{"id":"n1","address":"n1:8201"}]"#);
    let exists = |name: &str| {
        let path = Path::new(DIRECTORY).join(FOLDER).join(name);
        disk.exists(&path).expect("readable")
    };
    // An equal membership from before the file does not count.
    let once = [voters(&["n1"]), before.clone()];
    assert!(take(&disk, &log(2, &once)).expect("valid").is_some());
    assert!(!exists(OPERATORS_FILE) && exists(OWN_FILE));
    assert!(
        take(&disk, &log(2, &once)).expect("valid").is_some(),
        "a crash"
    );
    let written = [voters(&["n1"]), before, voters(&["n1"])];
    assert!(
        take(&disk, &log(2, &written)).expect("valid").is_some(),
        "not committed"
    );
    assert!(take(&disk, &log(3, &written)).expect("valid").is_none());
    assert!(!exists(OWN_FILE), "the file is removed");
}

#[test]
fn snapshot_of_a_later_term_retires_the_file() {
    let disk = disk_with(r#"[{"id":"n1","address":"n1:8201"}]"#);
    assert!(
        take(&disk, &log(1, &[voters(&["n1", "n2"])]))
            .expect("valid")
            .is_some()
    );
    let later = Recovered {
        snapshot: Some(crate::types::SnapshotMeta {
            index: LogIndex(90),
            term: Term(4),
            membership: Arc::new(voters(&["n1", "n7"])),
            membership_index: LogIndex(70),
        }),
        ..Recovered::default()
    };
    assert!(take(&disk, &later).expect("valid").is_none());
}

#[test]
fn errors_name_the_mistake() {
    let check = |text: &str, parts: &[&str]| {
        let refusal = refusal(text);
        for part in parts {
            assert!(refusal.contains(part), "{part}: {refusal}");
        }
    };
    check("[", &["raft/peers.json", "line 1"]);
    check(r#"["n1"]"#, &["raft/peers.json"]);
    check("[]", &["names no voter"]);
    check(r#"[{"id":"n2","address":"n2:1"}]"#, &["this node", "n1"]);
    check(
        r#"[{"id":"n9","address":"n9:1"}]"#,
        &["n9", "join afterwards"],
    );
    check(
        r#"[{"id":"n1","address":"n1:1"},{"id":"n1","address":"n1:1"}]"#,
        &["n1", "twice"],
    );
    check(r#"[{"id":"n1","address":"nowhere"}]"#, &["n1", "host:port"]);
    check(
        r#"[{"id":"n1","address":"n1:1","non_voter":true}]"#,
        &["no voter"],
    );
}

#[test]
fn former_incarnation_of_a_rejoined_member_is_refused() {
    let mut rejoined = voters(&["n1", "n2"]);
    let own = rejoined
        .members
        .get_mut(&NodeId(node_number("n1").0))
        .expect("a member");
    own.incarnation = Incarnation(99);
    let disk = disk_with(r#"[{"id":"n1","address":"n1:1"}]"#);
    let refused = take(&disk, &log(1, &[rejoined]))
        .map(|_| ())
        .expect_err("refused");
    assert!(refused.to_string().contains("a different data directory"));
}

#[test]
fn nothing_is_forced_without_a_file() {
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new());
    disk.create_dir_all(Path::new(DIRECTORY)).expect("a folder");
    assert!(
        take(&disk, &log(1, &[voters(&["n1"])]))
            .expect("valid")
            .is_none()
    );
}

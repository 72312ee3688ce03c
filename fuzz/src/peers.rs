//! `raft/peers.json`, read by node `n1` of a three-node cluster.

use std::path::Path;
use std::sync::Arc;

use holdfast::disk::{Disk, Fate, MemoryDisk};
use holdfast::node::fuzzing::forced_membership;
use holdfast::node::{Survivor, node_number};
use holdfast::raft::{Recovered, bootstrap};
use holdfast::types::{Member, Membership};

const NAMES: [&str; 3] = ["n1", "n2", "n3"];

/// A refused file changes nothing. An accepted one yields a usable membership that
/// is what the file says, in any encoding and after a power cut.
pub fn peers(bytes: &[u8]) {
    let disk = disk_with(bytes);
    let calls = disk.calls();
    let Some(forced) = start(&disk) else {
        return assert_eq!(disk.calls(), calls, "a refused file changed the disk");
    };
    assert!(!forced.voters.is_empty());
    assert!(forced.members.contains_key(&node_number("n1")));
    for (id, member) in &forced.members {
        // Only a renamed member has an incarnation that the log does not give.
        let is_known = NAMES.contains(&member.name.as_str());
        assert_eq!(is_known, member.incarnation.0 == 0);
        assert_eq!(forced.learners.contains(id), member.non_voter);
        assert_eq!(forced.voters.contains(id), !member.non_voter);
        let (host, port) = member.address.rsplit_once(':').expect("host:port");
        assert!(!host.is_empty() && port.parse().is_ok_and(|port: u16| port != 0));
    }
    if let Ok(listed) = serde_json::from_slice::<Vec<Survivor>>(bytes) {
        assert_eq!(listed.len(), forced.members.len());
        for server in listed {
            let member = &forced.members[&node_number(&server.id)];
            assert!(server.address.contains(&member.address));
            assert!(member.non_voter || !server.non_voter);
        }
        let text = String::from_utf8_lossy(bytes);
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(start(&disk_with(&utf16)).as_ref(), Some(&forced));
    }
    assert_eq!(start(&disk.crash(|_| Fate::Lost)), Some(forced));
}

fn disk_with(bytes: &[u8]) -> MemoryDisk {
    let (disk, folder) = (MemoryDisk::new(), Path::new("/raft"));
    disk.create_dir_all(folder).expect("create a directory");
    let mut file = disk.create(&folder.join("peers.json")).expect("create");
    file.write_at(0, bytes).expect("write");
    disk
}

fn start(disk: &MemoryDisk) -> Option<Arc<Membership>> {
    let member = |name: &str| Member {
        name: name.to_owned(),
        ..Member::default()
    };
    let write = bootstrap(Membership {
        voters: NAMES.map(node_number).into(),
        members: NAMES.map(|name| (node_number(name), member(name))).into(),
        ..Membership::default()
    });
    let log = Recovered {
        hard_state: write.hard_state.expect("a term"),
        entries: write.entries,
        ..Recovered::default()
    };
    let forced = forced_membership(Arc::new(disk.clone()), &member("n1"), &log).ok()?;
    Some(forced.expect("the file is not ignored"))
}

//! Whole lives of clusters under the policy: told in `testdata/*.txt`, and drawn
//! at random.
//!
//! A file is a story: `#` comments, then commands, each followed by `----`, its
//! answer and an empty line. `UPDATE=1 cargo test -p holdfast policy` writes the
//! answers anew; the difference is then reviewed like code.

mod cluster;
mod properties;

use std::fmt::Write;
use std::path::Path;

use cluster::{Cluster, Outcome};

/// Every command, and what it does.
fn play(cluster: &mut Cluster, command: &str) -> String {
    let mut words = command.split_whitespace();
    let verb = words.next().unwrap_or_default();
    let mut told = String::new();
    for word in words {
        match verb {
            "join" => cluster.join(word),
            "down" => cluster.set_up(word, false),
            "up" => cluster.set_up(word, true),
            "blink" => blink(cluster, word, &mut told),
            "remove" => cluster.remove(word),
            "demote" => cluster.demote(word),
            "restart" => cluster.restart_as(word),
            "place" => cluster.place(word),
            "set" => cluster.config.disable_upgrade_migration = word == "disabled",
            _ => panic!("no such command: {command}"),
        }
    }
    for (second, step) in cluster.settle() {
        let _ = writeln!(told, "{second:3} s  {step}");
    }
    let _ = writeln!(told, "       {}", cluster.describe());
    told
}

/// A server is silent for as long as a restart takes.
fn blink(cluster: &mut Cluster, name: &str, told: &mut String) {
    cluster.set_up(name, false);
    for _ in 0..6 {
        if let Outcome::Stepped(step) = cluster.look() {
            let _ = writeln!(told, "meanwhile: {step}");
        }
        cluster.now.0 += 1000;
    }
    cluster.set_up(name, true);
}

fn played(written: &str) -> String {
    let mut cluster = Cluster::default();
    let mut told = String::new();
    let mut lines = written.lines().peekable();
    while let Some(line) = lines.next() {
        let _ = writeln!(told, "{line}");
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        while lines.next_if(|next| !next.is_empty()).is_some() {}
        let _ = writeln!(told, "----\n{}", play(&mut cluster, line).trim_end());
    }
    told
}

#[test]
fn stories_tell_what_the_policy_does() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("membership/policy/testdata");
    let stories = std::fs::read_dir(directory).expect("the stories");
    let mut count = 0;
    for story in stories {
        let path = story.expect("a directory entry").path();
        let written = std::fs::read_to_string(&path).expect("a readable story");
        let played = played(&written);
        count += 1;
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(&path, played).expect("the story is writable");
        } else {
            assert_eq!(written, played, "{}: UPDATE=1 if intended", path.display());
        }
    }
    assert!(0 < count, "no story found");
}

#[test]
fn nobody_but_a_ready_leader_judges() {
    let mut cluster = Cluster::default();
    for name in ["a1:a", "b1:b"] {
        cluster.join(name);
    }
    assert_eq!(
        cluster.settle().last().map(|(_, step)| step.as_str()),
        Some("promote b1")
    );
    assert_eq!(cluster.look(), Outcome::Settled);
}

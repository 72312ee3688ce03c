//! Each rule is tested with a legal history and the smallest change that breaks it.

mod episodes;
mod watch;

use jepsen::linearizability::{self, Budget, read};
use jepsen::store::{Fault, Incident, Role, Sample};
use serde_json::json;

use super::*;

/// Operations are `START END OUTCOME F VALUE [ERROR]`, separated by semicolons.
fn recording(workload: &str, text: &str) -> Recording {
    let parse = |(line, process): (&str, u64)| {
        let words: Vec<_> = line.trim().splitn(6, ' ').collect();
        Op {
            process,
            node: "n1".to_owned(),
            workload: workload.to_owned(),
            key: "n2".to_owned(),
            start: words[0].parse().unwrap(),
            end: words[1].parse().unwrap(),
            outcome: serde_json::from_value(json!(words[2])).unwrap(),
            f: words[3].to_owned(),
            value: serde_json::from_str(&words[4].replace('\'', "\"")).unwrap(),
            error: words.get(5).map(ToString::to_string),
        }
    };
    let mut recording = Recording::default();
    recording
        .history
        .extend(text.split(';').zip(0..).map(parse));
    // The value of a call repeats its function.
    for op in recording
        .history
        .iter_mut()
        .filter(|op| op.value.is_object())
    {
        op.value["f"] = json!(op.f);
    }
    recording.manifest.nodes = vec!["n1".to_owned(), "n2".to_owned()];
    recording.manifest.healed = Some(1000);
    recording.sort();
    recording
}

#[track_caller]
fn assert_violation(recording: &Recording, summary: &str) -> Vec<Op> {
    let results = check(recording);
    assert_eq!(results.verdict, Verdict::Invalid, "{results:?}");
    let found = results
        .checkers
        .values()
        .find(|it| it.summary.contains(summary));
    found
        .unwrap_or_else(|| panic!("{results:?}"))
        .witness
        .clone()
}

/// `text` holds one choice, `<legal|illegal>`. Returns the witness.
#[track_caller]
fn rule(workload: &str, summary: &str, text: &str) -> Vec<Op> {
    let parts: Vec<_> = text.split(['<', '|', '>']).collect();
    let with = |choice: usize| recording(workload, &[parts[0], parts[choice], parts[3]].concat());
    let results = check(&with(1));
    assert_eq!(results.verdict, Verdict::Valid, "{results:?}");
    assert_violation(&with(2), summary)
}

#[test]
fn stale_read_shrinks_to_three_operations() {
    let text = "1 2 ok write 7; 3 4 ok read 7; 5 6 ok write 1; 7 9 ok write 2; <8|10> 11 ok read 1";
    let witness = rule("register", "no order", text);
    assert_eq!(
        Vec::from_iter(witness.iter().map(|op| op.start)),
        [5, 7, 10]
    );
}

#[test]
fn indeterminate_write_may_apply_late_but_only_once() {
    rule(
        "register",
        "refused write",
        "1 2 <info|fail> write 1; 3 4 ok write 2; 5 6 ok read 1",
    );
    rule(
        "register",
        "no order",
        "1 2 info write 1; 3 4 ok read <null|1>; 5 6 ok write 2; 7 8 ok read 1",
    );
}

#[test]
fn one_cas_wins_and_a_mismatch_needs_a_winner() {
    rule(
        "cas",
        "no order",
        "1 3 ok cas [null,1]; 2 4 <fail|ok> cas [null,2] check-and-set",
    );
    rule(
        "cas",
        "no order",
        "1 3 <info|fail> cas [null,1]; 2 4 fail cas [null,2] check-and-set",
    );
}

#[test]
fn set_keeps_exactly_what_was_written() {
    rule("set", "was lost", "1 2 <info|ok> add 'a'; 3 4 ok list []");
    rule(
        "set",
        "refused write",
        "1 2 <info|fail> add 'a'; 3 4 ok list ['a']",
    );
    rule(
        "set",
        "never written",
        "1 2 ok add 'a'; 3 4 ok list ['a'<|,'b'>]",
    );
    rule(
        "set",
        "stale",
        "1 2 info add 'a'; 3 5 ok list ['a']; <4|6> 7 ok list []; 8 9 ok list ['a']",
    );
}

#[test]
fn credential_works_exactly_while_it_is_valid() {
    rule(
        "tokens",
        "twice",
        "1 3 ok spend 'accepted'; 2 4 ok spend '<denied|accepted>'",
    );
    rule(
        "tokens",
        "revoked",
        "1 2 <info|ok> revoke null; 3 4 ok use 'accepted'",
    );
    rule(
        "tokens",
        "revoked",
        "1 2 info revoke null; 3 5 ok use 'denied'; <4|6> 7 ok use 'accepted'",
    );
    rule(
        "tokens",
        "was denied",
        "1 2 ok issue null; 3 5 ok use 'denied'; <4|6> 7 ok revoke null",
    );
}

#[test]
fn archive_is_a_cut_and_restore_is_atomic() {
    for text in [
        "1 9 ok save [<'z'|'a'>]",
        "6 9 ok restore []; 7 8 ok list [<|'z'>]",
        "6 7 <info|ok> restore ['z']; 8 9 ok list ['a','z']",
    ] {
        rule(
            "snapshot",
            "torn",
            &format!("2 3 ok add 'z'; 4 5 ok add 'a'; {text}"),
        );
    }
}

#[test]
fn configuration_follows_acknowledged_changes() {
    let read = |index, voters| {
        format!("ok configuration {{'index':{index},'voters':[{voters}],'non_voters':[]}}")
    };
    let (one, two) = (read(1, "'n1'"), read(2, "'n1','n2'"));
    for (summary, text) in [
        (
            "is Voter",
            format!("1 2 ok join<|-non-voter> null; 3 4 {two}"),
        ),
        (
            "is Absent",
            format!("1 2 ok join null; 3 4 <info|fail> remove-peer null; 5 6 {one}"),
        ),
        ("went back", format!("1 3 {two}; <2|4> 5 {one}")),
        (
            "same index",
            format!("1 2 {one}; 3 4 {}", read(1, "'n<1|2>'")),
        ),
        ("twice", format!("1 2 {}", read(1, "'n1','n<2|1>'"))),
        ("valid join", format!("1 2 {}", read(1, "'n<1|9>'"))),
        (
            "unseal key",
            "1 2 ok join-without-key '<denied|accepted>'".to_owned(),
        ),
    ] {
        rule("membership", summary, &text);
    }
}

#[test]
fn leaders_are_voters_and_unique_in_their_term() {
    let sample = |(node, role): (&str, _)| Sample {
        time: 5,
        node: node.to_owned(),
        role,
        term: Some(1),
        ..Sample::default()
    };
    let mut run = recording("membership", "1 2 ok demote null");
    run.samples = [("n2", Role::Standby), ("n2", Role::Leader)]
        .map(sample)
        .into();
    assert_violation(&run, "without a vote");
    run.samples = ["n1", "n1", "n2", "n2"]
        .map(|node| sample((node, Role::Leader)))
        .into();
    assert_violation(&run, "both led");
    run.samples.pop();
    assert_eq!(check(&run).verdict, Verdict::Valid);
}

#[test]
fn write_within_a_lost_quorum_is_a_violation() {
    let mut run = recording("set", "2 4 ok add 'a'");
    run.faults.push(Fault {
        mode: "quorum".to_owned(),
        start: 1,
        end: 3,
        ..Fault::default()
    });
    assert_eq!(check(&run).verdict, Verdict::Valid);
    run.faults[0].end = 5;
    assert_violation(&run, "committed without");
}

#[test]
fn weak_run_is_insufficient_unless_it_found_a_violation() {
    let mut run = recording("set", "1 2 ok add 'a'");
    run.manifest.nemeses.push("kill".to_owned());
    run.manifest.workloads.push("set".to_owned());
    run.manifest.arguments.push("--time-limit=5".to_owned());
    let results = check(&run);
    assert_eq!(results.verdict, Verdict::Insufficient);
    let gaps = "nemesis kill never fired (add --rounds 1 or --every-mode); \
                only 1 set operations succeeded (raise --time-limit or --rate)";
    assert_eq!(results.checkers["coverage"].summary, gaps);
    run.manifest.arguments.push("--every-mode".to_owned());
    let summary = &check(&run).checkers["coverage"].summary;
    assert!(summary.contains("use --overlap 1"), "{summary}");
    run.incidents.push(Incident {
        message: "panicked".to_owned(),
        ..Incident::default()
    });
    assert_violation(&run, "panicked");
}

#[test]
fn store_and_edn_export_keep_the_verdict() {
    for (last_read, verdict) in [("1", Verdict::Valid), ("null", Verdict::Invalid)] {
        let text =
            format!("1 2 info write 1; 3 4 ok read null; 5 6 ok read 1; 7 8 ok read {last_read}");
        let store = tempfile::tempdir().unwrap();
        recording("register", &text).save(store.path()).unwrap();
        assert_eq!(crate::run::analyze(store.path()).unwrap(), verdict);
        let edn = store.path().join("knossos/n2.edn");
        let (model, history) = read::read_file(&edn, read::ModelName::CasRegister).unwrap();
        let found = linearizability::check(model, &history, Budget::default()).verdict;
        assert_eq!(
            found == linearizability::Verdict::Linearizable,
            verdict == Verdict::Valid
        );
    }
}

#[test]
fn recovered_instant_holds_exactly_the_writes_before_it() {
    let history = |elements: &str| {
        let adds = "1 2 ok add 1; 3 7 ok add 2; 3 4 fail add 3; 8 9 ok add 4";
        let value = format!("{{'before':5,'after':6,'elements':{elements}}}");
        recording(
            "point-in-time",
            &format!("{adds}; 20 21 ok recover {value}"),
        )
    };
    for legal in ["[[1,1]]", "[[1,2]]"] {
        assert!(point_in_time::PointInTime.check(&history(legal)).is_ok());
    }
    for (illegal, summary) in [
        ("[[2,2]]", "lacks an earlier write"),
        ("[[1,3]]", "later or failed write"),
        ("[[1,1],[4,4]]", "later or failed write"),
        ("[[1,1],[5,5]]", "no client wrote"),
        ("null", "damaged"),
    ] {
        assert_violation(&history(illegal), summary);
    }
}

#[test]
fn transit_keeps_every_version_and_ciphertext() {
    rule(
        "transit",
        "same version",
        "1 3 ok rotate 2; 2 4 ok rotate <3|2>",
    );
    rule("transit", "does not decrypt", "1 2 ok decrypt [<|'lost'>]");
}

#[test]
fn revocation_list_may_lack_only_an_unacknowledged_revocation() {
    for text in [
        "1 <4|2> ok revoke-certificate 7; 3 5 ok read-crl [7]",
        "1 2 <info|ok> revoke-certificate 7; 3 5 ok read-crl [7]",
    ] {
        rule("crl", "lacks an acknowledged", text);
        rule("krl", "lacks an acknowledged", &text.replace("crl", "krl"));
    }
}

#[test]
fn leases_stay_within_their_quota() {
    let text = "1 2 ok list-leases [1,2,3,4<|,5>]";
    rule("lease-quota", "more leases", text);
}

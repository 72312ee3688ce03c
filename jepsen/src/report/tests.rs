//! Size and extreme inputs. `tests/clients/test_report.py` checks what a browser shows.

use super::*;
use crate::store::{Fault, Finding, Role, Sample};

fn invalid(witness: &[Op]) -> Results {
    let (verdict, witness) = (Verdict::Invalid, witness.to_vec());
    let finding = Finding {
        verdict,
        witness,
        summary: "x".repeat(1 << 22),
    };
    Results {
        verdict,
        checkers: [("register".to_owned(), finding)].into(),
    }
}

#[test]
fn an_hour_with_a_million_operations_fits_in_three_megabytes() {
    let noise = |n: u64| n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
    let mut recording = Recording::default();
    recording.manifest.nodes = (0..7).map(|n| format!("n{n}")).collect();
    recording.history.extend((0..1_000_000).map(|n| Op {
        start: n * 3600,
        end: n * 3600 + (noise(n) >> (n % 17)),
        outcome: [Outcome::Ok, Outcome::Fail, Outcome::Info][n as usize % 3],
        error: (n % 100 == 0).then(|| format!("error {n}")),
        ..Op::default()
    }));
    recording.faults.extend((0..1500).map(|n| Fault {
        nemesis: format!("nemesis {}", n % 13),
        start: n * 2_400_000,
        end: n * 2_400_000 + noise(n),
        ..Fault::default()
    }));
    recording.samples.extend((0..10_000).map(|n| Sample {
        time: n * 360_000,
        node: format!("n{}", n % 7),
        role: [Role::Down, Role::Standby, Role::Leader][noise(n) as usize % 3],
        term: Some(n / 10),
        ..Sample::default()
    }));
    let page = render(&recording, &invalid(&recording.history[..10_000]));
    assert!(page.len() < 3_000_000, "{} bytes", page.len());
    for expected in [
        "1,000,000",
        "9,960 operations in the middle",
        "9,900 more",
        "Zoom",
    ] {
        assert!(page.contains(expected), "{expected}");
    }
}

#[test]
fn empty_runs_and_impossible_times_render() {
    assert!(render(&Recording::default(), &Results::default()).contains("<h1>valid"));
    for (start, end) in [(0, 0), (9, 1), (0, u64::MAX), (u64::MAX, u64::MAX)] {
        let recording = Recording {
            history: vec![Op {
                start,
                end,
                ..Op::default()
            }],
            faults: vec![Fault {
                start,
                end,
                ..Fault::default()
            }],
            ..Recording::default()
        };
        for drawn in [&recording, &Recording::default()] {
            assert!(render(drawn, &invalid(&recording.history)).contains("class=history"));
        }
    }
}

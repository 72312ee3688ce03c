//! Small histories with known verdicts. The harness tests the search itself against two others.

use super::*;
use Input::{Read, Write};

/// Two registers.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Registers([u64; 2]);

#[derive(Debug)]
enum Input {
    Read(usize),
    Write(usize, u64),
}

impl Model for Registers {
    type Input = Input;
    type Output = u64;

    fn step(&mut self, input: &Input) -> u64 {
        match *input {
            Read(key) => self.0[key],
            Write(key, value) => {
                self.0[key] = value;
                value
            }
        }
    }

    fn is_read(input: &Input) -> bool {
        matches!(input, Read(_))
    }

    fn part((Read(key) | Write(key, _)): &Input) -> u64 {
        *key as u64
    }
}

fn empty() -> ClientHistory<Registers> {
    ClientHistory::new(Registers::default())
}

#[test]
fn read_may_miss_a_write_only_while_they_overlap() {
    for (call, is_legal) in [(15, true), (20, true), (21, false)] {
        let mut history = empty();
        history.add(call..=30, Read(0), 0);
        history.add(10..=20, Write(0, 1), 1);
        assert_eq!(history.check().is_ok(), is_legal, "{call}");
    }
}

#[test]
fn unknown_write_takes_effect_at_most_once_and_after_its_call() {
    for (reads, is_legal) in [
        ([0, 0, 0], true),
        ([0, 0, 1], true),
        ([0, 1, 1], true),
        ([0, 1, 0], false),
        ([1, 1, 1], false),
    ] {
        let mut history = empty();
        history.add_unknown(5, Write(0, 1));
        for (time, value) in [0, 10, 20].into_iter().zip(reads) {
            history.add(time..=time + 1, Read(0), value);
        }
        assert_eq!(history.check().is_ok(), is_legal, "{reads:?}");
    }
}

#[test]
fn error_lists_only_the_requests_that_matter() {
    let mut history = empty();
    history.add(1..=2, Write(0, 1), 1);
    history.add(3..=4, Read(0), 1);
    history.add(3..=4, Write(1, 7), 7);
    history.add_unknown(5, Write(0, 2));
    history.add_unknown(5, Read(0));
    history.add(6..=7, Read(0), 0);
    history.add(8..=9, Write(0, 3), 3);
    let lines =
        "    5..: Write(0, 2) -> unknown\n    1..=2: Write(0, 1) -> 1\n    6..=7: Read(0) -> 0";
    assert_eq!(
        history.check(),
        Err(HistoryError::NotLinearizable(lines.into()))
    );
}

#[test]
fn undecided_part_is_an_error_and_hides_no_violation() {
    let mut history = empty().steps_max(1000);
    (1..30).for_each(|value| history.add_unknown(0, Write(0, value)));
    history.add(1..=2, Read(0), 99);
    assert!(matches!(history.check(), Err(HistoryError::Undecided(_))));
    history.add(1..=2, Read(1), 99);
    let verdict = history.check();
    assert!(matches!(verdict, Err(HistoryError::NotLinearizable(_))));
}

#[test]
fn response_before_its_call_is_an_error() {
    let mut history = empty();
    assert_eq!(history.check(), Ok(()));
    history.add(RangeInclusive::new(2, 1), Read(0), 0);
    let error = HistoryError::InvalidTimes("2..=1: Read(0) -> 0".into());
    assert_eq!(history.check(), Err(error));
}

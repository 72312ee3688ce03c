//! A state machine with and without bugs.

mod persistent;

use std::collections::{BTreeMap, HashMap};
use std::io::{self, Read, Write};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::UNIX_EPOCH;

use holdfast_node::{Command, SnapshotReader, SnapshotWriter};

use super::*;
use crate::{ClientAction, ClientOperation, Mark};

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    None,
    MillisecondsInOutput,
    SecondsInOutput,
    NondeterministicApply,
    /// Only one output of all machines is wrong.
    Glitch,
    /// The snapshot lacks the count of commands, which only outputs show.
    LossySave,
    LossyLoad,
    PanickingLoad,
    UnorderedSave,
    /// All replicas make the same mistake, which only a model can find.
    CountWraps,
    ViewHidesKey,
}

/// The command `add KEY AMOUNT` returns the key's new value and the count of commands so far.
struct Counters {
    state: Totals,
    bug: Bug,
    has_digest: bool,
    /// Counts the calls of `apply` on all machines.
    calls: Arc<AtomicU64>,
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Totals {
    values: BTreeMap<u64, u64>,
    count: u64,
}

fn command(random: u64) -> Vec<u8> {
    format!("add {} {}", random % 4, 1 + random / 4 % 9).into()
}

fn numbers(text: &[u8]) -> Vec<u64> {
    let words = str::from_utf8(text).unwrap().split(' ');
    words.filter_map(|it| it.parse().ok()).collect()
}

impl StateMachine for Counters {
    type View = (Totals, Bug);
    type Output = (u64, u64);

    fn apply(&mut self, command: Command<'_>) -> io::Result<(u64, u64)> {
        let (numbers, calls) = (numbers(command.bytes()), self.calls.fetch_add(1, Relaxed));
        let value = self.state.values.entry(numbers[0]).or_default();
        let before = *value;
        *value += numbers[1];
        self.state.count += 1;
        let now = UNIX_EPOCH.elapsed().unwrap();
        let shown = match self.bug {
            Bug::MillisecondsInOutput => now.as_millis() as u64,
            Bug::SecondsInOutput => now.as_secs(),
            Bug::Glitch if calls == 20 => 0,
            Bug::NondeterministicApply if numbers[0] == 3 && 0 < before => {
                *value += calls;
                0
            }
            _ => *value,
        };
        match self.bug {
            Bug::CountWraps => Ok((shown, self.state.count % 16)),
            _ => Ok((shown, self.state.count)),
        }
    }

    fn view(&self) -> Self::View {
        (self.state.clone(), self.bug)
    }

    fn save((state, bug): &Self::View, to: &mut SnapshotWriter<'_>) -> io::Result<()> {
        write!(to, "{}", state.count * u64::from(*bug != Bug::LossySave))?;
        let write = |(key, value)| write!(to, " {key} {value}");
        match bug {
            Bug::UnorderedSave => HashMap::<_, _>::from_iter(&state.values)
                .into_iter()
                .try_for_each(write),
            _ => state.values.iter().try_for_each(write),
        }
    }

    fn load(&mut self, from: &mut SnapshotReader<'_>) -> io::Result<()> {
        let mut text = Vec::new();
        from.read_to_end(&mut text)?;
        let numbers = numbers(&text);
        self.state.count = numbers[0];
        self.state.values = numbers[1..].chunks(2).map(|it| (it[0], it[1])).collect();
        match self.bug {
            Bug::LossyLoad => _ = self.state.values.remove(&3),
            Bug::PanickingLoad => assert!(self.state.values.len() < 2, "too many keys"),
            _ => {}
        }
        Ok(())
    }

    fn digest(&self) -> Option<u128> {
        let terms = self.state.values.iter();
        let digest = terms.map(|(key, value)| u128::from(*value) << (32 * key));
        self.has_digest.then(|| digest.sum())
    }
}

fn machines(bug: Bug, has_digest: bool) -> impl Fn() -> Counters {
    let calls = Arc::default();
    move || Counters {
        state: Totals::default(),
        bug,
        has_digest,
        calls: Arc::clone(&calls),
    }
}

fn simulation(bug: Bug, has_digest: bool) -> Simulation<Counters> {
    Simulation::with_outputs(machines(bug, has_digest), command)
}

#[derive(Debug)]
enum Input {
    Add(u64, u64),
    Get(u64),
}

impl Model for Totals {
    type Input = Input;
    type Output = (u64, u64);

    fn step(&mut self, input: &Input) -> (u64, u64) {
        if let Input::Add(key, amount) = *input {
            *self.values.entry(key).or_default() += amount;
            self.count += 1;
        }
        let (Input::Add(key, _) | Input::Get(key)) = input;
        (*self.values.get(key).unwrap_or(&0), self.count)
    }
}

fn with_model(bug: Bug, has_digest: bool) -> Simulation<Counters> {
    let input = |bytes: &[u8]| Input::Add(numbers(bytes)[0], numbers(bytes)[1]);
    simulation(bug, has_digest).linearizable(Totals::default(), input, |(state, bug), random| {
        let key = random % 4;
        let is_hidden = *bug == Bug::ViewHidesKey && key == 3;
        let value = state.values.get(&key).filter(|_| !is_hidden);
        (Input::Get(key), (*value.unwrap_or(&0), state.count))
    })
}

/// `SIM_SEEDS` sets the number of seeds.
#[test]
fn correct_machine_passes_under_faults() {
    let seeds = std::env::var("SIM_SEEDS").map_or(10, |it| it.parse().unwrap());
    let mut unseen = vec![
        Mark::WriteDone,
        Mark::WriteUnknown,
        Mark::FollowerRead,
        Mark::PowerCut,
        Mark::Partitioned,
        Mark::SnapshotRestored,
        Mark::RestartedWithSnapshot,
        Mark::Joined,
    ];
    let mut errors = Vec::new();
    for seed in 0..seeds {
        let outcome = Trial::new(&with_model(Bug::None, seed % 2 == 1), seed).run(false);
        unseen.retain(|mark| outcome.coverage.count(*mark) == 0);
        errors.extend(outcome.failure.map(|failure| (seed, failure)));
    }
    assert!(errors.is_empty(), "{errors:#?}");
    assert_eq!(unseen, []);
}

/// Checks the verdict, and how each of the shrunk steps begins.
#[track_caller]
fn assert_blamed(simulation: &Simulation<Counters>, verdict: &str, steps: &[&str]) -> String {
    let text = simulation.run(0..1000).unwrap_err().to_string();
    println!("{text}");
    assert!(text.contains(&format!("\n{verdict} at fault")), "{text}");
    let (_, listed) = text.split_once("on a new machine:\n").unwrap();
    let listed = Vec::from_iter(listed.lines().map_while(|it| it.strip_prefix("    ")));
    assert_eq!(listed.len(), steps.len(), "{text}");
    let are_expected = listed.iter().zip(steps).all(|(it, to)| it.starts_with(to));
    assert!(are_expected, "{text}");
    text
}

const APPLY: &str = "`apply` is";
const SNAPSHOTS: &str = "`save` and `load` are";
const ANY: &str = "apply \"add ";
const ADD_3: &str = "apply \"add 3 ";
const RELOAD: &str = "save, and load";

#[test]
fn clock_in_an_output_is_blamed_on_apply() {
    for bug in [Bug::MillisecondsInOutput, Bug::SecondsInOutput] {
        let text = assert_blamed(&simulation(bug, true), APPLY, &[ANY]);
        assert!(text.contains("the output at index"), "{text}");
        assert!(text.contains("one machine returns ("), "{text}");
    }
}

#[test]
fn nondeterministic_state_is_blamed_on_apply() {
    for has_digest in [false, true] {
        let simulation = simulation(Bug::NondeterministicApply, has_digest);
        assert_blamed(&simulation, APPLY, &[ADD_3, ADD_3]);
    }
}

#[test]
fn load_that_loses_state_is_blamed_on_snapshots() {
    for has_digest in [false, true] {
        let simulation = simulation(Bug::LossyLoad, has_digest);
        assert_blamed(&simulation, SNAPSHOTS, &[ADD_3, RELOAD]);
    }
}

#[test]
fn save_that_omits_what_only_outputs_show_is_blamed_on_snapshots() {
    let simulation = simulation(Bug::LossySave, false);
    let text = assert_blamed(&simulation, SNAPSHOTS, &[ANY, RELOAD, ANY]);
    assert!(text.contains(", 2), but the loaded machine returns ("));
}

#[test]
fn load_that_panics_is_blamed_on_snapshots() {
    let simulation = simulation(Bug::PanickingLoad, false);
    let text = assert_blamed(&simulation, SNAPSHOTS, &[ANY, ANY, RELOAD]);
    assert!(text.contains("the loaded machine panics: too many keys"));
}

#[test]
fn save_in_hash_order_is_blamed_on_save_unless_there_is_a_digest() {
    let unordered = |has_digest| simulation(Bug::UnorderedSave, has_digest);
    assert_blamed(&unordered(false), "`save` is", &[ANY, ANY]);
    unordered(true).run(0..2).unwrap();
}

#[test]
fn mismatch_that_does_not_repeat_blames_nothing() {
    let error = simulation(Bug::Glitch, false).run(0..1).unwrap_err();
    assert_eq!(error.failure.kind, "StateMachine");
    assert!(error.to_string().contains("did not reproduce"), "{error}");
    assert!(!error.to_string().contains("at fault"), "{error}");
}

#[test]
#[expect(deprecated, reason = "it is released")]
fn released_constructor_compares_only_states() {
    let states = |bug| Simulation::new(machines(bug, false), command);
    states(Bug::MillisecondsInOutput).run(0..2).unwrap();
    assert_blamed(&states(Bug::LossyLoad), SNAPSHOTS, &[ADD_3, RELOAD]);
}

#[test]
fn response_that_the_model_would_not_give_is_found() {
    for (bug, last) in [
        (Bug::CountWraps, "Add("),
        (Bug::ViewHidesKey, "Get(3) -> (0, "),
    ] {
        simulation(bug, false).run([0]).unwrap();
        let error = with_model(bug, false).run([0]).unwrap_err();
        println!("{error}");
        assert_eq!(error.failure.kind, "Linearizability", "{error}");
        let line = error.failure.details.lines().last().unwrap();
        assert!(line.contains(last), "{error}");
        assert!(!error.to_string().contains("at fault"), "{error}");
    }
}

#[test]
fn model_leaves_the_events_of_a_seed_alone() {
    assert!(simulation(Bug::None, false).trace(1) == with_model(Bug::None, false).trace(1));
}

/// Its state depends on the order of all commands, and only the final reads show it, so the search
/// would have to try every order of concurrent writes.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Chain(u64);

impl Model for Chain {
    type Input = Option<u64>;
    type Output = Option<u64>;

    fn step(&mut self, input: &Option<u64>) -> Option<u64> {
        let Some(number) = input else {
            return Some(self.0);
        };
        self.0 = self.0.wrapping_mul(31).wrapping_add(*number);
        None
    }
}

#[test]
fn history_that_is_too_hard_to_search_is_judged_in_the_order_of_the_log() {
    let operation = |call, returned, action| ClientOperation {
        process: 0,
        key: 0,
        call,
        returned: Some(returned),
        action,
    };
    let writes = (0..20).map(|it| operation(0, 1, ClientAction::Write(Some(it))));
    let read = operation(2, 3, ClientAction::Read(None));
    let operations = Vec::from_iter(writes.chain([read]).map(Some));
    let log = Vec::from_iter((0..20).map(|index| recorded::Applied {
        index,
        bytes: vec![19 - index as u8],
        output: Some((0, 0)),
    }));
    let mut chain = Chain::default();
    (0..20).rev().for_each(|it| _ = chain.step(&Some(it)));
    for (seen, is_legal) in [(chain.0, true), (chain.0 + 1, false)] {
        let mut referee = Responses::new(&Arc::new(Translation::<Counters, _> {
            initial: Chain::default(),
            input: Box::new(|bytes| Some(bytes[0].into())),
            output: |_| None,
            read: Box::new(move |_, _| (None, Some(seen))),
        }));
        referee.read(20, 19, 0, &(Totals::default(), Bug::None));
        let command = |random| [random as u8].into();
        let verdict = referee.judge(&operations, &command, &Vec::from_iter(&log));
        assert_eq!(verdict.is_ok(), is_legal, "{verdict:?}");
    }
}

#[test]
fn violated_invariant_names_a_seed_that_replays() {
    let simulation = simulation(Bug::None, false).invariant(|_| Ok(()));
    simulation.run([3]).unwrap();
    let simulation = simulation.invariant(|(state, _)| match state.values.values().max() {
        Some(10..) => Err("a counter is too high".into()),
        _ => Ok(()),
    });
    let error = simulation.run(3..10).unwrap_err();
    for part in ["seed 3: ", "a counter is too high\nprint", "trace(3)"] {
        assert!(format!("{error:?}").contains(part), "{error}");
    }
    let trace = simulation.trace(error.seed);
    assert!(trace.trim_end().ends_with(&error.failure.details));
    assert!(trace == simulation.trace(error.seed));
}

#[test]
fn outputs_that_hold_nan_are_compared_as_text() {
    let contrast = Outputs::<(f64, u8)>::new().contrast;
    assert_eq!(contrast(&(f64::NAN, 1), &(f64::NAN, 1)), None);
    assert!(contrast(&(f64::NAN, 1), &(f64::NAN, 2)).is_some());
    assert!(contrast(&(0.5, 1), &(f64::NAN, 1)).is_some());
}

#[test]
fn commands_print_as_text_or_as_hexadecimal() {
    assert_eq!(replay::readable("é \"a\"\n".as_bytes()), r#""é \"a\"\n""#);
    assert_eq!(replay::readable(&[1, 0x20]), "[01, 20]");
    assert_eq!(replay::readable(&[0xff]), "[ff]");
    let long = replay::readable(&[b'a'; 1000]);
    assert!(long.ends_with("aa\"... (1000 bytes)") && long.len() < 500);
}

#[test]
fn broken_invariant_is_shrunk_to_the_commands_that_break_it() {
    let simulation =
        simulation(Bug::None, false).invariant(|(state, _)| match state.values.len() {
            4 => Err("all keys are in use".into()),
            _ => Ok(()),
        });
    let error = simulation.run(0..10).unwrap_err().to_string();
    assert!(
        error.contains("After the last step: all keys are in use"),
        "{error}"
    );
    assert_eq!(error.matches("    apply ").count(), 4, "{error}");
}

#[test]
fn commands_can_follow_the_state_and_the_trace_shows_their_outputs() {
    let simulation = simulation(Bug::None, false)
        .commands(|(state, _), _| format!("add 0 {}", state.count.min(7)).into());
    let trace = simulation.trace(1);
    assert!(
        trace
            .lines()
            .next()
            .unwrap()
            .ends_with(r#": "add 0 0" returns (0, 1)"#)
    );
    assert!(trace.contains(r#""add 0 7" returns"#));
}

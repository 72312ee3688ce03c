//! Finds the method that makes replicas disagree, by replaying commands outside the cluster.
//!
//! A reference machine applies the commands. If another machine that does the same differs from it,
//! `apply` is at fault. If it differs only when it is saved and loaded in between, those two are.

use std::fmt::Write;
use std::io::{self, Read};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use holdfast_node::{Batch, Command, Persistent, SnapshotReader, StateMachine};

use super::super::run::failure_of;
use super::recorded::{Applied, Recorded, Source, State, Subject};

/// The pauses after the reference, in which a clock of milliseconds or of seconds moves on. Each has
/// the number of trials that shrinking may take.
const PAUSES: [(Duration, usize); 2] = [
    (Duration::from_millis(2), TRIALS_MAX),
    (Duration::from_millis(1010), 8),
];
const TRIALS_MAX: usize = 1000;
/// So many machines are compared with the reference, because the order of a small hash map often
/// repeats by chance.
const MACHINES: usize = 16;
/// A difference after a load must repeat so often. Otherwise it may be a rare one of `apply`.
const REPEATS: usize = 3;
/// The most bytes of a command or a state in a message.
const SHOWN_BYTES_MAX: usize = 400;

#[derive(Clone, Copy)]
enum Step<'a> {
    Apply(u64, &'a [u8]),
    /// Saves the machine, and loads that into a new one. The reference does nothing.
    Reload,
    Load(&'a [u8]),
    /// Closes a persistent machine, and opens it again. The reference does nothing.
    Reopen,
}

/// A step's output and the state after it, or how it failed.
type Seen<O> = Result<(Option<O>, State), String>;

/// The first step at which a machine differs from the reference.
struct Difference {
    position: usize,
    /// What the reference did, and what the other machine did.
    sides: [String; 2],
    /// The reference's state, if the two differ only in what `save` wrote.
    saved: Option<Vec<u8>>,
}

/// Returns whole lines, or `None` if all machines agree and pass `check`.
pub fn blame<'a, M: StateMachine>(
    subject: &Subject<M>,
    check: &dyn Fn(&M::View) -> Result<(), String>,
    commands: impl Iterator<Item = &'a Applied<M::Output>>,
) -> Option<String> {
    let commands = Vec::from_iter(commands.map(|it| Step::Apply(it.index, &it.bytes)));
    let loaded =
        |methods| format!("{methods} are at fault: a loaded machine differs from the original.");
    let detours = match subject.source {
        Source::Memory(_) => vec![(Step::Reload, loaded("`save` and `load`"))],
        Source::Disk(..) => vec![
            (Step::Reload, loaded("`save`, `clear` and `load`")),
            (Step::Reopen, "`commit` or your `open` function is at fault: a machine differs after it is opened again.".into()),
        ],
    };
    let detour = |(step, verdict): &(_, String)| blame_detour(subject, &commands, *step, verdict);
    (blame_apply(subject, &commands).or_else(|| detours.iter().find_map(detour)))
        .or_else(|| blame_commands(subject, check, commands))
}

/// Finds few commands that break an invariant.
fn blame_commands<M: StateMachine>(
    subject: &Subject<M>,
    check: &dyn Fn(&M::View) -> Result<(), String>,
    commands: Vec<Step>,
) -> Option<String> {
    let breaks = |steps: &[Step]| {
        let mut slot = None;
        for (position, step) in steps.iter().enumerate() {
            take(subject, &mut slot, *step, false).ok()?;
            if let Err(reason) = check(&slot.as_ref()?.view()) {
                return Some(Difference {
                    position,
                    sides: [reason, String::new()],
                    saved: None,
                });
            }
        }
        None
    };
    // A machine that panics has no state to check, and the failure already has its message.
    let breaks = |steps: &[Step]| catch_unwind(AssertUnwindSafe(|| breaks(steps))).ok()?;
    let (steps, found) = shrink(commands, TRIALS_MAX, breaks)?;
    let listed = list("The commands alone break an invariant.", &steps);
    Some(format!("{listed}After the last step: {}\n", found.sides[0]))
}

fn blame_apply<M: StateMachine>(subject: &Subject<M>, commands: &[Step]) -> Option<String> {
    let mut smallest: Option<(Vec<Step>, Difference)> = None;
    for (pause, trials) in PAUSES {
        let differ = |steps: &[Step]| compare(subject, steps, pause, MACHINES);
        let from = smallest.as_ref().map_or(commands, |it| &it.0);
        let Some((steps, found)) = shrink(from.to_vec(), trials, differ) else {
            continue;
        };
        let saved = found.saved.as_ref();
        if saved.is_some_and(|it| differ(&[Step::Load(it)]).is_some()) {
            let verdict = "`save` is at fault: it writes different bytes for equal states. \
                Make it deterministic, or implement `digest`.";
            return Some(report(verdict, &steps, ["one machine", "another"], &found));
        }
        // A slow clock can move on in a short pause by chance, which does not help to shrink.
        let repeats = differ(&steps).is_some();
        smallest = Some((steps, found));
        if repeats {
            break;
        }
    }
    let (steps, found) = smallest?;
    let verdict = "`apply` is at fault: new machines disagree after the same commands.";
    Some(report(verdict, &steps, ["one machine", "another"], &found))
}

/// Compares the reference with a machine that takes `detour` around each command.
fn blame_detour<M: StateMachine>(
    subject: &Subject<M>,
    commands: &[Step],
    detour: Step,
    verdict: &str,
) -> Option<String> {
    let steps = commands.iter().flat_map(|it| [*it, detour]);
    let steps = [detour].into_iter().chain(steps).collect();
    let once = |steps: &[Step]| compare(subject, steps, Duration::ZERO, 1);
    let differ = |steps: &[Step]| (1..REPEATS).try_fold(once(steps)?, |_, _| once(steps));
    let (steps, found) = shrink(steps, TRIALS_MAX, differ)?;
    let other = match detour {
        Step::Reopen => "the reopened machine",
        _ => "the loaded machine",
    };
    Some(report(verdict, &steps, ["the original", other], &found))
}

/// Runs the reference, pauses, and then runs up to `machines` others.
fn compare<M: StateMachine>(
    subject: &Subject<M>,
    steps: &[Step],
    pause: Duration,
    machines: usize,
) -> Option<Difference> {
    let reference = Vec::from_iter(observe(subject, steps, false));
    std::thread::sleep(pause);
    (0..machines).find_map(|_| {
        let pairs = reference.iter().zip(observe(subject, steps, true));
        (pairs.enumerate()).find_map(|(at, (left, right))| difference(subject, at, left, &right))
    })
}

/// Takes the steps on a new machine, up to the first that fails.
fn observe<M: StateMachine>(
    subject: &Subject<M>,
    steps: &[Step],
    reloads: bool,
) -> impl Iterator<Item = Seen<M::Output>> {
    let (mut machine, mut has_failed) = (None, false);
    steps.iter().map_while(move |step| {
        let take = || take(subject, &mut machine, *step, reloads);
        let seen = (!has_failed).then(|| catch_unwind(AssertUnwindSafe(take)))?;
        let seen = seen.unwrap_or_else(|it| Err(format!("panics: {}", failure_of(&*it).details)));
        has_failed = seen.is_err();
        Some(seen)
    })
}

fn take<M: StateMachine>(
    subject: &Subject<M>,
    slot: &mut Option<Recorded<M>>,
    step: Step,
    reloads: bool,
) -> Seen<M::Output> {
    let failed = |method| move |error: io::Error| format!("fails in `{method}`: {error}");
    let mut machine = slot
        .take()
        .map_or_else(|| subject.machine(), Ok)
        .map_err(failed("open"))?;
    match step {
        Step::Apply(index, bytes) => {
            (machine.apply(Command::new(index, bytes))).map_err(failed("apply"))?;
        }
        Step::Reload if reloads => {
            let bytes = Recorded::<M>::saved(&machine.view()).map_err(failed("save"))?;
            // A persistent machine is emptied in place, as on a node.
            match subject.source {
                Source::Memory(_) => {
                    drop(machine);
                    machine = subject.machine().map_err(failed("open"))?;
                }
                Source::Disk(..) => machine.clear().map_err(failed("clear"))?,
            }
            load(&mut machine, &bytes).map_err(failed("load"))?;
        }
        Step::Reopen if reloads => machine = subject.reopen(machine).map_err(failed("open"))?,
        Step::Reload | Step::Reopen => {}
        Step::Load(bytes) => load(&mut machine, bytes).map_err(failed("load"))?,
    }
    machine
        .commit(&Batch::default())
        .map_err(failed("commit"))?;
    let output = machine.take_applied().pop().and_then(|it| it.output);
    let state = machine.state(&machine.view()).map_err(failed("save"))?;
    *slot = Some(machine);
    Ok((output, state))
}

/// Like the node, this requires that the machine reads everything.
fn load(machine: &mut impl StateMachine, bytes: &[u8]) -> io::Result<()> {
    let mut from = SnapshotReader::new(bytes);
    machine.load(&mut from)?;
    match from.read(&mut [0])? {
        0 => Ok(()),
        _ => Err(io::Error::other("it left bytes unread")),
    }
}

fn difference<M: StateMachine>(
    subject: &Subject<M>,
    position: usize,
    left: &Seen<M::Output>,
    right: &Seen<M::Output>,
) -> Option<Difference> {
    let describe = |seen: &Seen<M::Output>| match seen {
        Ok((_, State::Digest(digest))) => format!("has the digest {digest:x}"),
        Ok((_, State::Saved(bytes))) => format!("saves {}", readable(bytes)),
        Err(failure) => failure.clone(),
    };
    let mut saved = None;
    let sides = match (left, right) {
        (Err(_), Err(_)) => return None,
        (Ok((output, state)), Ok((other_output, other_state))) => {
            let outputs = output.as_ref().zip(other_output.as_ref());
            match outputs.and_then(|(left, right)| subject.contrast(left, right)) {
                Some(texts) => texts.map(|it| format!("returns {it}")),
                None if state == other_state => return None,
                None => {
                    if let State::Saved(bytes) = state {
                        saved = Some(bytes.clone());
                    }
                    [left, right].map(describe)
                }
            }
        }
        _ => [left, right].map(describe),
    };
    Some(Difference {
        position,
        sides,
        saved,
    })
}

/// Removes ever shorter runs of steps, for as long as a difference remains. The last step always
/// stays, because it shows the difference.
fn shrink<'a>(
    steps: Vec<Step<'a>>,
    mut trials: usize,
    differ: impl Fn(&[Step]) -> Option<Difference>,
) -> Option<(Vec<Step<'a>>, Difference)> {
    let attempt = |mut steps: Vec<Step<'a>>| {
        let found = differ(&steps)?;
        steps.truncate(found.position + 1);
        Some((steps, found))
    };
    let (mut steps, mut found) = attempt(steps)?;
    let mut length = steps.len() - 1;
    while 0 < length {
        let (mut start, before) = (0, steps.len());
        while start + 1 < steps.len() && 0 < trials {
            trials -= 1;
            let end = (start + length).min(steps.len() - 1);
            match attempt([&steps[..start], &steps[end..]].concat()) {
                Some(smaller) => (steps, found) = smaller,
                None => start = end,
            }
        }
        // One removal can allow another before it.
        length = (length / 2).max(usize::from(steps.len() < before));
    }
    Some((steps, found))
}

fn report(verdict: &str, steps: &[Step], names: [&str; 2], found: &Difference) -> String {
    let (text, [one, other], [left, right]) = (list(verdict, steps), names, &found.sides);
    format!("{text}At the last step, {one} {left}, but {other} {right}\n")
}

fn list(verdict: &str, steps: &[Step]) -> String {
    let mut text = format!("{verdict}\nThese steps show it on a new machine:\n");
    for step in steps {
        let _ = match step {
            Step::Apply(index, bytes) => {
                writeln!(text, "    apply {} at index {index}", readable(bytes))
            }
            Step::Reload | Step::Load(_) => writeln!(text, "    save, and load into a new machine"),
            Step::Reopen => writeln!(text, "    drop the machine, and open it again"),
        };
    }
    text
}

/// Quotes text, and prints anything else in hexadecimal.
pub(super) fn readable(bytes: &[u8]) -> String {
    let is_text = |it: &&str| !it.contains(|it: char| it.is_control() && !it.is_whitespace());
    let shown = &bytes[..bytes.len().min(SHOWN_BYTES_MAX)];
    let text = match str::from_utf8(bytes).ok().filter(is_text) {
        // JSON is hard to read with escaped quotes.
        Some(text) if text.contains('"') && !text.contains(char::is_control) => {
            format!("`{}`", String::from_utf8_lossy(shown))
        }
        Some(_) => format!("{:?}", String::from_utf8_lossy(shown)),
        None => format!("{shown:02x?}"),
    };
    match shown.len() < bytes.len() {
        true => format!("{text}... ({} bytes)", bytes.len()),
        false => text,
    }
}

//! The same machine in a file, with sessions.

use std::path::PathBuf;

use holdfast_node::{Batch, Sessions};

use super::*;

#[derive(Clone, Copy, PartialEq)]
enum Flaw {
    None,
    ClearKeepsState,
    CommitDropsSessions,
    OpenLosesCount,
}

/// Its file has a line for the state, and one for each record.
struct Filed {
    counters: Counters,
    records: BTreeMap<u64, Vec<u8>>,
    path: PathBuf,
    flaw: Flaw,
}

impl Filed {
    fn open(folder: &Path, flaw: Flaw) -> io::Result<Self> {
        let (mut counters, path) = (machines(Bug::None, false)(), folder.join("state"));
        let text = std::fs::read_to_string(&path).unwrap_or("0".into());
        let mut lines = text.lines().map(str::as_bytes);
        counters.load(&mut SnapshotReader::new(lines.next().unwrap()))?;
        if flaw == Flaw::OpenLosesCount {
            counters.state.count = 0;
        }
        let record = |it: Vec<u64>| (it[0], it[1..].iter().map(|byte| *byte as u8).collect());
        let records = lines.map(numbers).map(record).collect();
        Ok(Self {
            counters,
            records,
            path,
            flaw,
        })
    }
}

impl StateMachine for Filed {
    type View = (Totals, Bug);
    type Output = (u64, u64);
    const SESSIONS: Option<Sessions<(u64, u64)>> = Some(Sessions::new(100));

    fn apply(&mut self, command: Command<'_>) -> io::Result<(u64, u64)> {
        self.counters.apply(command)
    }

    fn view(&self) -> Self::View {
        self.counters.view()
    }

    fn save(view: &Self::View, to: &mut SnapshotWriter<'_>) -> io::Result<()> {
        Counters::save(view, to)
    }

    /// It adds to what `clear` has left.
    fn load(&mut self, from: &mut SnapshotReader<'_>) -> io::Result<()> {
        let left = self.counters.state.count;
        self.counters
            .load(from)
            .map(|()| self.counters.state.count += left)
    }
}

impl Persistent for Filed {
    fn commit(&mut self, batch: &Batch) -> io::Result<()> {
        for (key, value) in &batch.records {
            match value
                .clone()
                .filter(|_| *key == 0 || self.flaw != Flaw::CommitDropsSessions)
            {
                Some(value) => self.records.insert(*key, value),
                None => self.records.remove(key),
            };
        }
        let mut text = Vec::new();
        Self::save(&self.view(), &mut SnapshotWriter::new(&mut text))?;
        for (key, value) in &self.records {
            write!(text, "\n{key}")?;
            value.iter().try_for_each(|byte| write!(text, " {byte}"))?;
        }
        // Some file systems sync a file that is overwritten.
        let _ = std::fs::remove_file(&self.path);
        std::fs::write(&self.path, text)
    }

    fn records(&self) -> io::Result<Vec<(u64, Vec<u8>)>> {
        Ok(Vec::from_iter(self.records.clone()))
    }

    fn clear(&mut self) -> io::Result<()> {
        if self.flaw != Flaw::ClearKeepsState {
            self.counters.state = Totals::default();
        }
        Ok(())
    }
}

fn filed(flaw: Flaw) -> Simulation<Filed> {
    let input = |bytes: &[u8]| Input::Add(numbers(bytes)[0], numbers(bytes)[1]);
    let read = |(state, _): &(Totals, Bug), _| (Input::Get(0), state.clone().step(&Input::Get(0)));
    Simulation::persistent(move |folder| Filed::open(folder, flaw), command).linearizable(
        Totals::default(),
        input,
        read,
    )
}

/// `SIM_SEEDS` sets the number of seeds.
#[test]
fn forwarded_and_repeated_requests_take_effect_once_on_disk() {
    let seeds = std::env::var("SIM_SEEDS").map_or(10, |it| it.parse().unwrap());
    let simulation = filed(Flaw::None);
    // In seed 85, a repair needs a snapshot that is older than the machine's state.
    simulation.run((0..seeds).chain([85])).unwrap();
    assert!((0..10).any(|seed| simulation.trace(seed).contains("Results([")));
}

#[test]
fn clear_that_keeps_the_state_is_blamed() {
    let error = filed(Flaw::ClearKeepsState)
        .run(0..10)
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("`save`, `clear` and `load` are at fault"),
        "{error}"
    );
}

#[test]
fn commit_that_drops_records_is_found() {
    let error = filed(Flaw::CommitDropsSessions).run(0..10).unwrap_err();
    assert_eq!(error.failure.kind, "StateMachine", "{error}");
    assert!(error.to_string().contains("`commit`"), "{error}");
}

#[test]
fn state_that_does_not_survive_a_restart_is_blamed() {
    let error = filed(Flaw::OpenLosesCount)
        .run(0..10)
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("`commit` or your `open` function is at fault"),
        "{error}"
    );
    assert_eq!(error.matches("    apply ").count(), 1, "{error}");
}

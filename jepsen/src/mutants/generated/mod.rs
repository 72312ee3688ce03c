//! Everything that cargo-mutants can think of in `src/consensus/raft`, tried on the core
//! alone: which mutants do its unit tests, transcripts and walks not notice?
//!
//! cargo-mutants only lists them; here a copy of the sources is built with all
//! of them at once, each asleep until its number is called. A mutant that no
//! test notices must be explained in `jepsen/mutants/SURVIVORS.md`.
//!
//! Results are kept in `target/core-mutants/results.txt`.

mod listed;
mod planted;
mod trial;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use super::tree::Tree;
use listed::{Mutant, list, mutated};
use planted::plant;
use trial::{Build, Outcome, ask, build};

/// Appended to the copy's crate root: the number of the active mutant, or 0.
const AWAKE: &str = r#"
fn awake() -> usize {
    static AWAKE: std::sync::OnceLock<usize> = std::sync::OnceLock::new();
    *AWAKE.get_or_init(|| std::env::var("MUTANT").unwrap().parse().unwrap())
}
"#;
const SURVIVORS: &str = "jepsen/mutants/SURVIVORS.md";

/// By the key of the mutant.
type Results = BTreeMap<String, Outcome>;

/// Arguments of `cargo-mutants`.
#[derive(clap::Args, Debug)]
pub struct GeneratedArguments {
    /// Only mutants whose name contains one of these.
    names: Vec<String>,
    /// Skip mutants that already have a result.
    #[arg(long)]
    resume: bool,
    /// Only retry the survivors.
    #[arg(long)]
    survivors: bool,
    /// Only count the stored results.
    #[arg(long)]
    report: bool,
}

/// Exits 0 when every survivor is explained, 1 when one is not, 255 on an error.
pub fn run(arguments: &GeneratedArguments) -> ExitCode {
    super::exit_code(campaign(arguments))
}

/// Whether every survivor is explained.
fn campaign(arguments: &GeneratedArguments) -> anyhow::Result<bool> {
    let words = &arguments.names;
    let root = super::repository();
    let folder = root.join("target/core-mutants");
    fs::create_dir_all(&folder)?;
    let mut results = read_results(&folder);
    let mutants = list(&root)?;
    let is_chosen = |mutant: &&Mutant| {
        let named = words.is_empty() || words.iter().any(|word| mutant.name.contains(word));
        let again = match results.get(&mutant.key()) {
            Some(Outcome::Survived) => !arguments.resume,
            Some(_) => !arguments.resume && !arguments.survivors,
            None => !arguments.survivors,
        };
        named && again && !arguments.report
    };
    let mut chosen: Vec<&Mutant> = mutants.iter().filter(is_chosen).collect();
    chosen.sort_by_key(|mutant| words.iter().position(|word| mutant.name.contains(word)));
    if !chosen.is_empty() {
        let tree = Tree::prepare(&root, &folder)?;
        let library = tree.root.join("src/consensus/lib.rs");
        fs::write(&library, fs::read_to_string(&library)? + AWAKE)?;
        try_all(&chosen, &tree, &folder, &mut results)?;
    }
    Ok(report(&root, &mutants, &results)?)
}

/// First those that live in one build, then each of the others in its own.
fn try_all(
    chosen: &[&Mutant],
    tree: &Tree,
    folder: &Path,
    results: &mut Results,
) -> io::Result<()> {
    let planted = plant(chosen, tree)?;
    let unchanged = ask(&planted.binaries, tree, 0)?;
    if unchanged != Outcome::Survived {
        return Err(io::Error::other(format!(
            "the unchanged core: {unchanged:?}"
        )));
    }
    let numbered = (1..).zip(chosen);
    let (together, alone): (Vec<_>, Vec<_>) =
        numbered.partition(|(number, _)| planted.numbers.contains(number));
    println!("{} in one build", together.len());
    for (number, mutant) in together.into_iter().chain(alone) {
        let started = Instant::now();
        let outcome = if planted.numbers.contains(&number) {
            ask(&planted.binaries, tree, number)?
        } else if planted.unviable.contains(&number) {
            Outcome::Unviable
        } else {
            try_alone(mutant, tree)?
        };
        let seconds = started.elapsed().as_secs_f64();
        println!("{number} {outcome:?} {seconds:.1} s {}", mutant.name);
        note_result(folder, mutant, outcome)?;
        results.insert(mutant.key(), outcome);
    }
    Ok(())
}

fn try_alone(mutant: &Mutant, tree: &Tree) -> io::Result<Outcome> {
    let path = tree.root.join(&mutant.file);
    let original = fs::read_to_string(&path)?;
    fs::write(&path, mutated(&original, &mutant.diff)?)?;
    let outcome = match build(tree) {
        Ok(Build::Done(binaries)) => ask(&binaries, tree, 0),
        Ok(Build::Failed(_)) => Ok(Outcome::Unviable),
        Err(error) => Err(error),
    };
    fs::write(&path, original)?;
    outcome
}

fn note_result(folder: &Path, mutant: &Mutant, outcome: Outcome) -> io::Result<()> {
    let path = folder.join("results.txt");
    let mut file = File::options().create(true).append(true).open(path)?;
    writeln!(file, "{outcome:?}\t{}", mutant.key())
}

fn read_results(folder: &Path) -> Results {
    let all = [
        Outcome::Unviable,
        Outcome::Caught,
        Outcome::Timeout,
        Outcome::Survived,
    ];
    let outcome = |word: &str| all.into_iter().find(|one| format!("{one:?}") == word);
    let text = fs::read_to_string(folder.join("results.txt")).unwrap_or_default();
    let pairs = text.lines().filter_map(|line| line.split_once('\t'));
    pairs
        .filter_map(|(word, key)| Some((key.to_owned(), outcome(word)?)))
        .collect()
}

/// Counts, and names the survivors that nothing explains.
fn report(root: &Path, mutants: &[Mutant], results: &Results) -> io::Result<bool> {
    // A bar inside a table is escaped.
    let explained = fs::read_to_string(root.join(SURVIVORS)).unwrap_or_default();
    let explained = explained.replace("\\|", "|");
    let is_explained = |mutant: &Mutant| explained.contains(&format!("`{}`", mutant.name));
    let mut counts = BTreeMap::<String, usize>::new();
    let mut is_complete = true;
    for mutant in mutants {
        let outcome = results.get(&mutant.key());
        let what = match outcome {
            None => "not tried".to_owned(),
            Some(Outcome::Survived) if is_explained(mutant) => "survived, explained".to_owned(),
            Some(Outcome::Survived) => {
                println!("survives unexplained: {}", mutant.name);
                is_complete = false;
                "survived, unexplained".to_owned()
            }
            Some(outcome) => format!("{outcome:?}").to_lowercase(),
        };
        if is_explained(mutant) && !matches!(outcome, None | Some(Outcome::Survived)) {
            println!("explained, but {outcome:?}: {}", mutant.name);
        }
        *counts.entry(what).or_default() += 1;
    }
    println!("{} mutants: {counts:?}", mutants.len());
    Ok(is_complete)
}

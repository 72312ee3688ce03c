//! The commands that Vault's CLI also has, declared in tables.
//!
//! A handler is blocking code that calls the API through [`Call`] and prints the
//! result. JSON output, common errors and exit codes match `bao`.

mod audit;
mod autopilot;
mod call;
mod debug;
mod errors;
mod events;
mod events_stream;
mod input;
mod kv;
mod kv_history;
mod kv_recover;
mod lease;
mod logical;
mod login;
mod monitor;
mod mounts;
mod oidc;
mod policy;
mod raft;
mod rekey;
mod root_token;
mod seal;
mod secret;
mod status;
mod token;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{Arg, ArgMatches, Args};

use super::client::{Connection, CurlCommand};
use super::ending::Exit;
use super::flag::Flag;
use super::output::{Format, print};
use call::Call;

type Outcome = anyhow::Result<()>;

struct Command {
    /// The command's words, then its arguments: `REQUIRED`, `[OPTIONAL]`, `[REPEATED...]`.
    usage: &'static str,
    about: &'static str,
    flags: &'static [&'static [Flag]],
    run: fn(&Call) -> Outcome,
}

const TABLES: &[&[Command]] = &[
    status::COMMANDS,
    login::COMMANDS,
    logical::COMMANDS,
    kv::COMMANDS,
    kv_recover::COMMANDS,
    events::COMMANDS,
    mounts::COMMANDS,
    policy::COMMANDS,
    token::COMMANDS,
    lease::COMMANDS,
    audit::COMMANDS,
    seal::COMMANDS,
    root_token::COMMANDS,
    rekey::COMMANDS,
    raft::COMMANDS,
    autopilot::COMMANDS,
    monitor::COMMANDS,
    debug::COMMANDS,
];

/// Descriptions of the commands that only hold subcommands.
const GROUPS: &[(&str, &str)] = &[
    ("kv", "Work with the KV secrets engine, version 1 or 2"),
    (
        "metadata",
        "Manage the versions and settings of a KV v2 secret",
    ),
    ("events", "Follow changes"),
    ("secrets", "Manage secrets engines"),
    ("auth", "Manage auth methods"),
    ("policy", "Manage ACL policies"),
    ("token", "Manage tokens"),
    ("lease", "Manage leases"),
    ("audit", "Manage audit devices"),
    ("print", "Print client settings"),
    ("autopilot", "Inspect and configure autopilot"),
];

const ARGUMENTS: &str = "arguments";

/// Adds every command of the tables to the parser.
pub(super) fn add_to(parser: clap::Command) -> clap::Command {
    all().fold(parser, |parser, command| {
        insert(parser, &command.words(), command)
    })
}

/// Whether a command line, which may be invalid, is meant for one of these commands.
pub(super) fn is_named_by(arguments: &[OsString]) -> bool {
    let given = arguments.iter().skip(1).filter_map(|word| word.to_str());
    let given: Vec<&str> = given.collect();
    all().any(|command| match command.words().as_slice() {
        words @ ["operator", ..] => given.starts_with(&words[..words.len().min(3)]),
        words => given.first() == words.first(),
    })
}

/// Runs the command and reports its error. `None` if the command is not in the tables.
pub(super) async fn run(mut matches: &ArgMatches) -> anyhow::Result<Option<ExitCode>> {
    let mut words = Vec::new();
    while let Some((word, below)) = matches.subcommand() {
        words.push(word);
        matches = below;
    }
    let Some(command) = all().find(|command| command.words() == words) else {
        return Ok(None);
    };
    let owned = matches.clone();
    let handler = move || (command.run)(&Call::new(command, owned)?);
    let Err(error) = tokio::task::spawn_blocking(handler).await? else {
        return Ok(Some(ExitCode::SUCCESS));
    };
    if let Some(CurlCommand(line)) = error.downcast_ref() {
        return print(line).map(|()| Some(ExitCode::SUCCESS));
    }
    let argument = matches
        .get_one::<String>(ARGUMENTS)
        .map_or("", String::as_str);
    let message = errors::describe(&error, &words.join(" "), argument);
    if !message.is_empty() {
        eprintln!("{message}");
    }
    // For `status`, code 2 means sealed.
    let default = if command.usage == "status" { 1 } else { 2 };
    let code = error
        .downcast_ref::<Exit>()
        .map_or(default, |exit| exit.code);
    Ok(Some(code.into()))
}

fn all() -> impl Iterator<Item = &'static Command> {
    TABLES.iter().copied().flatten()
}

fn insert(parent: clap::Command, words: &[&'static str], command: &Command) -> clap::Command {
    let (name, rest) = (words[0], &words[1..]);
    if rest.is_empty() {
        return parent.subcommand(command.parser(name));
    }
    if parent.find_subcommand(name).is_some() {
        return parent.mut_subcommand(name, |group| insert(group, rest, command));
    }
    let about = GROUPS.iter().find(|(group, _)| *group == name);
    let group = clap::Command::new(name)
        .about(about.expect("every group is described").1)
        .subcommand_required(true)
        .arg_required_else_help(true);
    parent.subcommand(insert(group, rest, command))
}

impl Command {
    fn words(&self) -> Vec<&'static str> {
        let is_word = |word: &&str| word.starts_with(char::is_lowercase);
        self.usage.split(' ').take_while(is_word).collect()
    }

    /// Counts the arguments here, because clap would quote a surplus one, which may be a secret.
    fn check_count(&self, count: usize) -> Outcome {
        let names: Vec<&str> = self.usage.split(' ').skip(self.words().len()).collect();
        let required = names.iter().filter(|name| !name.starts_with('[')).count();
        let (usage, repeats) = (self.usage, self.usage.contains("..."));
        let expected = match repeats || required == names.len() {
            true => format!("expected {required}, got {count}"),
            false => format!("expected {required}-{}, got {count}", names.len()),
        };
        let problem = if names.get(count) == Some(&"DATA...") {
            "Must supply data".to_owned()
        } else if count < required {
            format!("Not enough arguments ({expected})")
        } else if names.len() < count && !repeats {
            format!("Too many arguments ({expected})")
        } else {
            return Ok(());
        };
        Err(Exit::local(format!(
            "{problem}\nHint: the usage is `holdfast {usage}`"
        )))
    }

    fn parser(&self, name: &'static str) -> clap::Command {
        let own = self.flags.iter().copied().flatten().map(Flag::argument);
        let format = Arg::new("format")
            .long("format")
            .value_name("FORMAT")
            .value_parser(clap::value_parser!(Format))
            .ignore_case(true)
            .help("Output format [BAO_FORMAT; default: table]");
        let parser = clap::Command::new(name)
            .args_override_self(true)
            .arg(
                Arg::new(ARGUMENTS)
                    .num_args(0..)
                    .action(clap::ArgAction::Append)
                    .hide(true),
            )
            .args(own)
            .next_help_heading("Common")
            .arg(format)
            .args(call::COMMON.iter().map(Flag::argument));
        let (words, names) = self.usage.split_at(self.words().join(" ").len());
        Connection::augment_args(parser)
            .about(self.about)
            .override_usage(format!("holdfast {words} [OPTIONS]{names}"))
            .after_help(if names.contains("DATA") {
                input::HELP
            } else {
                ""
            })
    }
}

//! Flags declared as data, with the value syntax of Vault's CLI.

use anyhow::{Context, bail};
use clap::{Arg, ArgAction, ArgMatches};
use serde_json::{Map, Value};

use crate::membership::GoDuration;

/// A flag and the request field that it sets.
#[derive(Clone, Copy)]
pub(super) struct Flag {
    pub name: &'static str,
    kind: Kind,
    help: &'static str,
    field: Option<&'static str>,
    short: Option<&'static str>,
    is_hidden: bool,
}

#[derive(Clone, Copy)]
pub(super) enum Kind {
    /// `-flag` or `-flag=BOOL`.
    Switch,
    Text,
    /// Text that must not be empty, because an unset shell variable would change the meaning.
    Name,
    Integer,
    /// Sent in Go's notation.
    Duration,
    /// Repeatable text.
    List,
    /// Repeatable `KEY=VALUE`.
    Pairs,
}

pub(super) const fn flag(name: &'static str, kind: Kind, help: &'static str) -> Flag {
    Flag {
        name,
        kind,
        help,
        field: None,
        short: None,
        is_hidden: false,
    }
}

impl Flag {
    /// Names the request field, which is otherwise the flag's name with underscores.
    pub const fn sets(mut self, field: &'static str) -> Self {
        self.field = Some(field);
        self
    }

    /// Adds a one-letter name.
    pub const fn short(mut self, letter: &'static str) -> Self {
        self.short = Some(letter);
        self
    }

    /// Leaves the flag out of the help.
    pub const fn hidden(mut self) -> Self {
        self.is_hidden = true;
        self
    }

    pub fn field(&self) -> String {
        self.field.unwrap_or(self.name).replace('-', "_")
    }

    pub fn argument(&self) -> Arg {
        let argument = Arg::new(self.name).long(self.name).help(self.help);
        // `-f=true` reaches the parser as `--f=true`.
        let letter = self.short.and_then(|letter| letter.chars().next());
        let argument = argument.short(letter).aliases(self.short);
        let argument = argument.hide(self.is_hidden);
        match self.kind {
            Kind::Switch => go_switch(argument),
            Kind::Text => argument.value_name("TEXT"),
            Kind::Name => argument
                .value_name("TEXT")
                .value_parser(clap::builder::NonEmptyStringValueParser::new()),
            Kind::Integer => argument
                .value_name("NUMBER")
                .allow_negative_numbers(true)
                .value_parser(clap::value_parser!(i64)),
            Kind::Duration => {
                argument
                    .value_name("DURATION")
                    .value_parser(|text: &str| match text {
                        "system" => Ok(text.to_owned()),
                        _ => duration(text).map(|duration| duration.to_string()),
                    })
            }
            Kind::List => argument.value_name("TEXT").action(ArgAction::Append),
            Kind::Pairs => argument
                .value_name("KEY=VALUE")
                .action(ArgAction::Append)
                .value_parser(|text: &str| {
                    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
                    Ok::<_, &str>((key.to_owned(), value.to_owned()))
                }),
        }
    }

    /// `None` if the flag was not given.
    pub fn value(&self, matches: &ArgMatches) -> Option<Value> {
        Some(match self.kind {
            Kind::Switch => (*matches.get_one::<bool>(self.name)?).into(),
            Kind::Integer => (*matches.get_one::<i64>(self.name)?).into(),
            Kind::Text | Kind::Name | Kind::Duration => {
                matches.get_one::<String>(self.name)?.as_str().into()
            }
            Kind::List => matches.get_many::<String>(self.name)?.cloned().collect(),
            Kind::Pairs => {
                let pairs = matches.get_many::<(String, String)>(self.name)?.cloned();
                let pairs = pairs.map(|(key, value)| (key, value.into()));
                pairs.collect::<Map<_, _>>().into()
            }
        })
    }
}

/// Lets the derived boolean flags of a command and its subcommands take `=BOOL`.
pub(super) fn with_go_switches(command: clap::Command) -> clap::Command {
    let convert = |argument: Arg| match argument.get_action() {
        ArgAction::SetTrue => go_switch(argument)
            .default_value("false")
            .hide_default_value(true),
        _ => argument,
    };
    command.mut_args(convert).mut_subcommands(with_go_switches)
}

fn go_switch(argument: Arg) -> Arg {
    argument
        .action(ArgAction::Set)
        .value_name("BOOL")
        .num_args(0..=1)
        .require_equals(true)
        .default_missing_value("true")
        .value_parser(switch_value)
}

pub(super) fn switch_value(text: &str) -> anyhow::Result<bool> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "t" | "true" => Ok(true),
        "0" | "f" | "false" => Ok(false),
        _ => bail!("expected true or false"),
    }
}

/// Parses seconds, days (`7d`) or Go's notation (`1h30m`).
pub(super) fn duration(text: &str) -> anyhow::Result<GoDuration> {
    let days = text
        .strip_suffix('d')
        .and_then(|days| days.parse::<u32>().ok());
    let text = match (days, text.parse::<i64>()) {
        (Some(days), _) => format!("{}h", u64::from(days) * 24),
        (None, Ok(seconds)) => format!("{seconds}s"),
        (None, Err(_)) => text.to_owned(),
    };
    let duration = GoDuration::parse(&text).ok();
    duration.context("expected a duration such as 90, 45m or 7d")
}

//! The `filter` of a subscription: the comparisons and connectives of Vault's expressions.

use std::iter::Peekable;
use std::vec::IntoIter;

use super::message::Change;

const DEPTH_MAX: usize = 32;
const EXPECTED: &str = "expected data_path, event_type or operation, compared with == or != and \
                        joined by and, or, not and parentheses";

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Expression {
    Equal(Field, String),
    Not(Box<Self>),
    All(Vec<Self>),
    Any(Vec<Self>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Field {
    /// Empty for an event that shows none.
    DataPath,
    EventType,
    Operation,
}

#[derive(PartialEq)]
enum Token<'a> {
    Bare(&'a str),
    Quoted(String),
}

type Tokens<'a> = Peekable<IntoIter<Token<'a>>>;

/// It holds for every event.
impl Default for Expression {
    fn default() -> Self {
        Self::All(Vec::new())
    }
}

impl Expression {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let parsed = tokens(text).and_then(|mut tokens| match tokens.peek() {
            None => Some(Self::default()),
            Some(_) => disjunction(&mut tokens, 0).filter(|_| tokens.next().is_none()),
        });
        parsed.ok_or_else(|| format!("invalid filter: {EXPECTED}"))
    }

    pub(super) fn holds(&self, change: &Change) -> bool {
        match self {
            Self::Equal(Field::DataPath, value) => change.data_path().unwrap_or_default() == value,
            Self::Equal(Field::EventType, value) => change.kind == value,
            Self::Equal(Field::Operation, value) => change.operation() == value,
            Self::Not(inner) => !inner.holds(change),
            Self::All(parts) => parts.iter().all(|it| it.holds(change)),
            Self::Any(parts) => parts.iter().any(|it| it.holds(change)),
        }
    }

    /// The only subjects for which it can hold; `None` if it does not limit them.
    pub(super) fn subjects(&self) -> Option<Vec<&str>> {
        match self {
            Self::Equal(Field::DataPath, path) if !path.is_empty() => Some(vec![path]),
            Self::All(parts) => parts.iter().find_map(Self::subjects),
            Self::Any(parts) => {
                let each = parts.iter().map(Self::subjects);
                Some(each.collect::<Option<Vec<_>>>()?.concat())
            }
            _ => None,
        }
    }
}

fn tokens(mut text: &str) -> Option<Tokens<'_>> {
    let mut found = Vec::new();
    loop {
        text = text.trim_start();
        let bare = |length: usize| Some((Token::Bare(text.get(..length)?), length));
        let (token, length) = match text.chars().next() {
            None => return Some(found.into_iter().peekable()),
            Some('(' | ')') => bare(1)?,
            Some('=' | '!') => bare(2)?,
            Some('`') => {
                let (value, _) = text[1..].split_once('`')?;
                (Token::Quoted(value.to_owned()), value.len() + 2)
            }
            Some('"') => {
                let mut values = serde_json::Deserializer::from_str(text).into_iter();
                (Token::Quoted(values.next()?.ok()?), values.byte_offset())
            }
            Some(_) => {
                let ends = |it: char| it.is_whitespace() || "()=!`\"".contains(it);
                bare(text.find(ends).unwrap_or(text.len()))?
            }
        };
        found.push(token);
        text = &text[length..];
    }
}

fn takes(tokens: &mut Tokens<'_>, word: &'static str) -> bool {
    tokens.next_if_eq(&Token::Bare(word)).is_some()
}

fn disjunction(tokens: &mut Tokens<'_>, depth: usize) -> Option<Expression> {
    let (mut any, mut all) = (Vec::new(), Vec::new());
    loop {
        all.push(operand(tokens, depth)?);
        if !takes(tokens, "and") {
            any.push(Expression::All(std::mem::take(&mut all)));
            if !takes(tokens, "or") {
                return Some(Expression::Any(any));
            }
        }
    }
}

fn operand(tokens: &mut Tokens<'_>, depth: usize) -> Option<Expression> {
    let field = match tokens.next().filter(|_| depth < DEPTH_MAX)? {
        Token::Bare("(") => return disjunction(tokens, depth + 1).filter(|_| takes(tokens, ")")),
        Token::Bare("not") => return Some(Expression::Not(operand(tokens, depth + 1)?.into())),
        Token::Bare("data_path") => Field::DataPath,
        Token::Bare("event_type") => Field::EventType,
        Token::Bare("operation") => Field::Operation,
        _ => return None,
    };
    let (operator, value) = (tokens.next()?, tokens.next()?);
    let equal = match value {
        Token::Quoted(value) => Expression::Equal(field, value),
        Token::Bare(word) if word.starts_with(['(', ')', '=', '!']) => return None,
        Token::Bare(word) => Expression::Equal(field, word.to_owned()),
    };
    match operator {
        Token::Bare("==") => Some(equal),
        Token::Bare("!=") => Some(Expression::Not(equal.into())),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn and_binds_tighter_than_or() {
        let change = Change {
            kind: "kv-v1/write",
            subject: Some("kv/a b".to_owned()),
            has_data_path: true,
            ..Change::default()
        };
        for (text, expected) in [
            ("", Some(true)),
            (r#"data_path=="kv/a\u0020b""#, Some(true)),
            ("data_path != `kv/a b`", Some(false)),
            (
                "operation == write or operation == a and operation == b",
                Some(true),
            ),
            (
                "(operation == write or operation == a) and operation == b",
                Some(false),
            ),
            ("not event_type == kv-v1/delete", Some(true)),
            ("data_path matches a", None),
            ("path == a", None),
            ("operation == write and", None),
            ("(operation == write", None),
            ("operation == write)", None),
        ] {
            let parsed = Expression::parse(text).ok();
            assert_eq!(parsed.map(|it| it.holds(&change)), expected, "{text}");
        }
        assert!(Expression::parse(&"(".repeat(2048)).is_err());
    }

    proptest! {
        #[test]
        fn expression_holds_only_for_its_subjects(
            text in "(\\(|not )?(data_path [=!]= (a|é|\"\")\\)? (and|or) \\(?){0,3}data_path == [aé`\"=]{1,2}",
            subject in "[aé]",
        ) {
            let change = Change { subject: Some(subject.clone()), has_data_path: true, ..Change::default() };
            if let Ok(expression) = Expression::parse(&text) && expression.holds(&change) {
                prop_assert!(expression.subjects().is_none_or(|it| it.contains(&&*subject)));
            }
        }
    }
}

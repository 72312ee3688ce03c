//! Rust source as token trees, split into items.

use std::iter::Peekable;
use std::str::Chars;

use crate::source::code_of;

#[derive(Clone, Debug, PartialEq)]
pub enum Token {
    Word(String),
    Sign(char),
    /// The opening bracket, and the tokens up to the closing one.
    Group(char, Vec<Token>),
}

impl Token {
    pub fn word(&self) -> Option<&str> {
        match self {
            Self::Word(word) => Some(word),
            _ => None,
        }
    }
}

/// Comments and literals yield no tokens.
pub fn tokens_of(text: &str) -> Vec<Token> {
    until_closed(&mut code_of(text).chars().peekable())
}

fn until_closed(code: &mut Peekable<Chars>) -> Vec<Token> {
    let in_word = |next: &char| next.is_alphanumeric() || *next == '_';
    let mut tokens = Vec::new();
    while let Some(first) = code.next() {
        match first {
            ')' | ']' | '}' => break,
            '(' | '[' | '{' => tokens.push(Token::Group(first, until_closed(code))),
            // The `>` of an arrow closes no generic arguments.
            '-' if code.next_if_eq(&'>').is_some() => tokens.push(Token::Sign('→')),
            ':' if code.next_if_eq(&':').is_some() => tokens.push(Token::Sign('∷')),
            _ if in_word(&first) => {
                let rest = std::iter::from_fn(|| code.next_if(in_word));
                tokens.push(Token::Word(std::iter::once(first).chain(rest).collect()));
            }
            _ if first.is_whitespace() => {}
            _ => tokens.push(Token::Sign(first)),
        }
    }
    tokens
}

/// The attributes and visibility of an item, field or variant.
#[derive(Clone, Copy, Default)]
pub struct Marks {
    pub is_public: bool,
    pub is_hidden: bool,
    pub is_non_exhaustive: bool,
    pub is_test: bool,
}

/// Splits the marks from the rest.
pub fn marked(mut tokens: &[Token]) -> (Marks, &[Token]) {
    use Token::{Group, Sign, Word};
    let mut marks = Marks::default();
    loop {
        tokens = match tokens {
            [Sign('#'), Sign('!'), Group(..), rest @ ..] => rest,
            [Sign('#'), Group(_, attribute), rest @ ..] => {
                let words = paths_in(attribute).concat();
                marks.is_hidden |= words == ["doc", "hidden"];
                marks.is_non_exhaustive |= words == ["non_exhaustive"];
                marks.is_test |= words == ["cfg", "test"];
                rest
            }
            [Word(word), Group('(', scope), rest @ ..] if word == "pub" && is_scope(scope) => rest,
            [Word(word), rest @ ..] if word == "pub" => {
                marks.is_public = true;
                rest
            }
            _ => return (marks, tokens),
        }
    }
}

/// Tells `pub(crate)` from the tuple field `pub (u8, u8)`.
fn is_scope(tokens: &[Token]) -> bool {
    let first = tokens.first().and_then(Token::word);
    matches!(first, Some("crate" | "super" | "self" | "in"))
}

/// The items of a module, `impl` or trait outside tests. Each begins with its keyword.
pub fn items(mut tokens: &[Token]) -> Vec<(Marks, &[Token])> {
    let mut items = Vec::new();
    loop {
        let (marks, mut rest) = marked(tokens);
        while let [Token::Word(first), Token::Word(second), ..] = rest
            && matches!(first.as_str(), "const" | "async" | "unsafe" | "extern")
            && matches!(
                second.as_str(),
                "async" | "unsafe" | "fn" | "impl" | "trait"
            )
        {
            rest = &rest[1..];
        }
        let keyword = rest.first().and_then(Token::word);
        let needs_semicolon = matches!(keyword, Some("use" | "const" | "static" | "type"));
        let is_end = |token: &Token| {
            *token == Token::Sign(';')
                || (!needs_semicolon && matches!(token, Token::Group('{', _)))
        };
        let Some(end) = rest.iter().position(is_end) else {
            return items;
        };
        if !marks.is_test {
            items.push((marks, &rest[..=end]));
        }
        tokens = &rest[end + 1..];
    }
}

/// The parts between commas that are outside angle brackets.
pub fn list(tokens: &[Token]) -> Vec<(Marks, &[Token])> {
    let mut depth = 0;
    let parts = tokens.split(|token| {
        depth += angle(token);
        depth == 0 && *token == Token::Sign(',')
    });
    let parts = parts.filter(|part| !part.is_empty()).map(marked);
    parts.filter(|(marks, _)| !marks.is_test).collect()
}

/// The tokens outside angle brackets.
pub fn without_generics(tokens: &[Token]) -> Vec<Token> {
    let mut depth = 0;
    let outside = tokens.iter().filter(|token| {
        depth += angle(token);
        depth == 0 && angle(token) == 0
    });
    outside.cloned().collect()
}

fn angle(token: &Token) -> i32 {
    i32::from(*token == Token::Sign('<')) - i32::from(*token == Token::Sign('>'))
}

/// Every word and path, such as `["a", "b"]` for `a::b`, at any depth.
pub fn paths_in(tokens: &[Token]) -> Vec<Vec<String>> {
    let mut paths: Vec<Vec<String>> = Vec::new();
    for (position, token) in tokens.iter().enumerate() {
        match (token, &tokens[..position], paths.last_mut()) {
            (Token::Word(word), [.., Token::Word(_), Token::Sign('∷')], Some(path)) => {
                path.push(word.clone());
            }
            (Token::Word(word), ..) => paths.push(vec![word.clone()]),
            (Token::Group(_, inner), ..) => paths.extend(paths_in(inner)),
            (Token::Sign(_), ..) => {}
        }
    }
    paths
}

/// Approximates the expansion of a macro that declares one type. Every `$variable` becomes
/// the first capitalized argument, and a repetition that fills a block becomes the others.
pub fn expand(template: &[Token], names: &[String]) -> Vec<Token> {
    use Token::{Group, Sign, Word};
    if let [Sign('$'), Group(..), Sign('*')] = template {
        let variants = names.iter().skip(1);
        return variants
            .flat_map(|name| [Word(name.clone()), Sign(',')])
            .collect();
    }
    let (mut expanded, mut rest) = (Vec::new(), template);
    loop {
        rest = match rest {
            [] => return expanded,
            [Sign('$'), Group(..), Sign('*'), rest @ ..] => rest,
            [Sign('$'), Word(_), rest @ ..] => {
                expanded.extend(names.first().cloned().map(Word));
                rest
            }
            [Group(bracket, inner), rest @ ..] => {
                expanded.push(Group(*bracket, expand(inner, names)));
                rest
            }
            [token, rest @ ..] => {
                expanded.push(token.clone());
                rest
            }
        }
    }
}

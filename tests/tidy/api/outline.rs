//! The declarations and imports of our crates, and name resolution over them.

use std::collections::BTreeMap;

use super::tokens::Token::{self, Group, Sign, Word};
use super::tokens::{Marks, expand, items, list, paths_in, tokens_of, without_generics};
use crate::files::TextFile;

/// An index into [`Outline::declarations`].
pub type Id = usize;
/// Stands for every item of another project's crate.
pub const FOREIGN: Id = 0;
type Path = Vec<String>;

/// A module, an item, or a member of a type.
#[derive(Default)]
pub struct Declaration {
    pub name: String,
    /// The keyword, or a description such as `field`.
    pub kind: String,
    pub marks: Marks,
    /// The module that contains it; a crate root has none.
    pub module: Option<Id>,
    /// The paths in its signature.
    pub mentions: Vec<Path>,
    /// A module's items, or a type's public members.
    pub children: Vec<Id>,
    /// A module's imports under their names. A glob is named `*`.
    pub imports: Vec<(String, Marks, Path)>,
}

#[derive(Default)]
pub struct Outline {
    pub declarations: Vec<Declaration>,
    pub crates: BTreeMap<String, Id>,
    /// The module, type and members of each inherent `impl`.
    impls: Vec<(Id, Path, Vec<Id>)>,
    /// The template of each macro's last rule.
    macros: BTreeMap<String, Vec<Token>>,
    sources: BTreeMap<String, String>,
}

impl Outline {
    /// Reads the root crate and each `src/NAME/lib.rs`, with all features on.
    pub fn of(files: Vec<TextFile>) -> Self {
        let sources = files.into_iter().map(|file| (file.path, file.text));
        let mut outline = Self {
            sources: sources.collect(),
            ..Self::default()
        };
        outline.declare(None, "", "foreign", PUBLIC, &[]);
        for (path, text) in outline.sources.clone() {
            if let Some(folder) = path.strip_suffix("/lib.rs") {
                let name = folder.replace("src", "holdfast").replace('/', "_");
                let root = outline.declare(None, &name, "mod", PUBLIC, &[]);
                outline.crates.insert(name, root);
                outline.read(root, folder, &tokens_of(&text));
            }
        }
        for (module, path, members) in std::mem::take(&mut outline.impls) {
            for owner in outline.resolve(module, &path) {
                outline.declarations[owner].children.extend(&members);
            }
        }
        outline
    }

    /// What `path` names in `module`: nothing if it is foreign, and two declarations if a
    /// function and a module share the name.
    pub fn resolve(&self, module: Id, path: &[String]) -> Vec<Id> {
        self.follow(module, path, &[])
    }

    /// `pending` holds the imports that are being resolved, which cannot name themselves.
    fn follow(&self, module: Id, path: &[String], pending: &[&Path]) -> Vec<Id> {
        let mut found = vec![module];
        for (position, name) in path.iter().enumerate() {
            let is_module = |id: &Id| self.declarations[*id].kind == "mod";
            let Some(scope) = found.into_iter().find(is_module) else {
                return Vec::new();
            };
            let parent = |id: &Id| self.declarations[*id].module;
            let ancestors = std::iter::successors(Some(scope), parent);
            found = match (name.as_str(), self.crates.get(name)) {
                ("self", _) => vec![scope],
                ("super", _) => Vec::from_iter(parent(&scope)),
                ("crate", _) => Vec::from_iter(ancestors.last()),
                (_, Some(root)) if position == 0 => vec![*root],
                _ => self.look_up(scope, name, pending),
            };
        }
        found
    }

    fn look_up(&self, module: Id, name: &str, pending: &[&Path]) -> Vec<Id> {
        let scope = &self.declarations[module];
        let mut found = scope.children.clone();
        found.retain(|id| self.declarations[*id].name == name);
        for wanted in [name, "*"] {
            for (_, _, path) in scope.imports.iter().filter(|import| import.0 == wanted) {
                let is_shadowed = wanted == "*" && !found.is_empty();
                if !is_shadowed && !pending.iter().any(|other| std::ptr::eq(*other, path)) {
                    let mut full = path.clone();
                    full.extend((wanted == "*").then(|| name.to_owned()));
                    found.extend(self.follow(module, &full, &[pending, &[path]].concat()));
                }
            }
        }
        found
    }

    fn declare(
        &mut self,
        module: Option<Id>,
        name: &str,
        kind: &str,
        marks: Marks,
        signature: &[Token],
    ) -> Id {
        self.declarations.push(Declaration {
            name: name.into(),
            kind: kind.into(),
            marks,
            module,
            mentions: paths_in(signature),
            ..Declaration::default()
        });
        self.declarations.len() - 1
    }

    fn add(&mut self, module: Id, name: &str, kind: &str, marks: Marks, signature: &[Token]) -> Id {
        let id = self.declare(Some(module), name, kind, marks, signature);
        self.declarations[module].children.push(id);
        id
    }

    /// Reads the items of `module`, whose submodules are in `folder`.
    fn read(&mut self, module: Id, folder: &str, tokens: &[Token]) {
        for (marks, item) in items(tokens) {
            match (item[0].word().unwrap_or_default(), &item[1..]) {
                ("use", [tree @ .., _]) => self.import(module, marks, &[], tree),
                ("impl", [header @ .., Group(_, body)]) => self.read_impl(module, header, body),
                ("macro_rules", [_, Word(name), Group(_, rules)]) => {
                    if let [.., Group(_, template), Sign(';')] = &rules[..] {
                        self.macros.insert(name.clone(), template.clone());
                    }
                }
                ("export", [Sign('!'), Group(_, body), ..]) => {
                    if let Some(colon) = body.iter().position(|token| *token == Sign(':')) {
                        let from = paths_in(&body[..colon]).concat();
                        self.export(module, &from, &body[colon + 1..]);
                    }
                }
                ("delegate" | "frozen", [Sign('!'), Group(_, body), ..]) => {
                    self.read(module, folder, body)
                }
                (name, [Sign('!'), Group(_, arguments), ..]) if self.macros.contains_key(name) => {
                    let mut names = paths_in(arguments).concat();
                    names.retain(|name| name.starts_with(char::is_uppercase));
                    self.read(module, folder, &expand(&self.macros[name], &names));
                }
                ("mod", [Word(name), end]) => {
                    let id = self.add(module, name, "mod", marks, &[]);
                    let folder = format!("{folder}/{name}");
                    let file = |suffix| self.sources.get(&format!("{folder}{suffix}"));
                    let body = match (end, file(".rs").or(file("/mod.rs"))) {
                        (Group(_, body), _) => body.clone(),
                        (_, text) => tokens_of(text.unwrap_or_else(|| panic!("no {folder}.rs"))),
                    };
                    self.read(id, &folder, &body);
                }
                (kind, [Word(name), rest @ ..]) => {
                    let id = self.add(module, name, kind, marks, signature(kind, rest));
                    self.read_members(module, id, rest);
                }
                _ => {}
            }
        }
    }

    fn import(&mut self, module: Id, marks: Marks, prefix: &[String], tree: &[Token]) {
        let (tree, alias) = match tree {
            [tree @ .., Word(keyword), Word(alias)] if keyword == "as" => (tree, Some(alias)),
            _ => (tree, None),
        };
        let mut path = prefix.to_vec();
        path.extend(tree.iter().filter_map(Token::word).map(str::to_owned));
        let name = match tree.last() {
            Some(Group(_, trees)) => {
                for (_, tree) in list(trees) {
                    self.import(module, marks, &path, tree);
                }
                return;
            }
            Some(Sign('*')) => "*",
            _ => alias
                .or(path.iter().rfind(|name| *name != "self"))
                .expect("an import has a name"),
        };
        let import = (name.to_owned(), marks, path.clone());
        self.declarations[module].imports.push(import);
    }

    /// Reads the entries of the `export!` macro in `src/lib.rs`.
    fn export(&mut self, module: Id, from: &[String], entries: &[Token]) {
        for (mut marks, entry) in list(entries) {
            marks.is_public = true;
            if let [Word(name), Group(_, inner)] = entry {
                let id = self.add(module, name, "mod", marks, &[]);
                self.export(id, &[from, std::slice::from_ref(name)].concat(), inner);
            } else if entry[0].word() == Some("released") {
                self.import(module, marks, &["crate".into()], entry);
            } else {
                self.import(module, marks, from, entry);
            }
        }
    }

    fn read_impl(&mut self, module: Id, header: &[Token], body: &[Token]) {
        let header = paths_in(&without_generics(header));
        let mut header = header.into_iter().filter(|path| *path != ["dyn"]);
        let owner = header.next().unwrap_or_default();
        if header.next().is_none_or(|next| next == ["where"]) {
            let members = items(body).into_iter().filter(|(marks, _)| marks.is_public);
            let members = members.filter_map(|(marks, item)| self.member(module, marks, item, ""));
            let members = members.collect();
            self.impls.push((module, owner, members));
        }
    }

    fn member(&mut self, module: Id, marks: Marks, item: &[Token], prefix: &str) -> Option<Id> {
        let [Word(kind), Word(name), rest @ ..] = item else {
            return None;
        };
        let (signature, kind) = (signature(kind, rest), format!("{prefix}{kind}"));
        Some(self.declare(Some(module), name, &kind, marks, signature))
    }

    /// Reads the fields, variants or trait items in `tokens`, which follow the owner's name.
    fn read_members(&mut self, module: Id, owner: Id, tokens: &[Token]) {
        let kind = self.declarations[owner].kind.clone();
        if !matches!(kind.as_str(), "struct" | "enum" | "variant" | "trait") {
            return;
        }
        let (bracket, body) = match without_generics(tokens).as_slice() {
            [.., Group(bracket, body)] | [Group(bracket, body), ..] => (*bracket, body.clone()),
            _ => ('{', Vec::new()),
        };
        let parts = if kind == "trait" { items } else { list }(&body);
        let mut is_exhaustive = !self.declarations[owner].marks.is_non_exhaustive;
        for (position, (marks, part)) in parts.into_iter().enumerate() {
            let name = match bracket {
                '(' => position.to_string(),
                _ => part[0].word().unwrap_or_default().to_owned(),
            };
            let member = match kind.as_str() {
                "trait" if part.ends_with(&[Sign(';')]) && !has_value(part) => {
                    self.member(module, marks, part, "required ")
                }
                "trait" => self.member(module, marks, part, "provided "),
                "enum" => {
                    let variant = self.declare(Some(module), &name, "variant", marks, &[]);
                    self.read_members(module, variant, &part[1..]);
                    Some(variant)
                }
                "struct" if !marks.is_public => None,
                _ => Some(self.declare(Some(module), &name, "field", marks, part)),
            };
            is_exhaustive &= member.is_some();
            self.declarations[owner].children.extend(member);
        }
        if is_exhaustive && matches!(kind.as_str(), "struct" | "enum") {
            self.declarations[owner].kind = format!("exhaustive {kind}");
        }
    }
}

const PUBLIC: Marks = Marks {
    is_public: true,
    is_hidden: false,
    is_non_exhaustive: false,
    is_test: false,
};

/// The part of an item after its name that its users depend on, without the members.
fn signature<'a>(kind: &str, tokens: &'a [Token]) -> &'a [Token] {
    // In `delegate!`, a body follows `=>`.
    let body = (tokens.windows(2)).position(|it| it == [Sign('='), Sign('>')]);
    let tokens = &tokens[..body.unwrap_or(tokens.len())];
    let end = tokens.iter().position(|token| match token {
        Group('{', _) => true,
        Group('(', _) => kind == "struct",
        Sign('=') => matches!(kind, "const" | "static"),
        _ => false,
    });
    &tokens[..end.unwrap_or(tokens.len())]
}

/// Whether a trait's member is a constant with a default.
fn has_value(part: &[Token]) -> bool {
    part[0].word() == Some("const") && part.contains(&Sign('='))
}

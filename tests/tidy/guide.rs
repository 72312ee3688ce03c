//! `docs/internals/reading-the-core.md` follows the code: its files, functions and
//! transcript excerpts exist, and so do the ids that it explains.

use crate::assert_none;
use crate::files::{self, TextFile};
use crate::source::{product_code_of, words};

/// The files, functions and excerpts in `page` that `sources` lack. A table row that begins
/// with a file names that file's functions, and a code block quotes the transcript named last.
fn stale(page: &str, sources: &[TextFile]) -> Vec<String> {
    let find = |name: &str| {
        let suffix = format!("/{name}");
        sources.iter().find(|file| file.path.ends_with(&suffix))
    };
    let (mut stale, mut transcript) = (Vec::new(), "");
    for (position, part) in page.split("```").enumerate() {
        if position % 2 == 1 {
            let excerpt = part.trim_start_matches("text\n");
            if !find(transcript).is_some_and(|file| file.text.contains(excerpt)) {
                stale.push(format!("{transcript} does not contain:\n{excerpt}"));
            }
            continue;
        }
        for name in quoted(part).filter(|it| it.ends_with(".rs") || it.ends_with(".txt")) {
            if name.ends_with(".txt") {
                transcript = name;
            }
            if find(name).is_none() {
                stale.push(format!("no file {name}"));
            }
        }
        for row in part.lines().filter(|line| line.starts_with("| `")) {
            let cells: Vec<&str> = row.split('|').collect();
            let Some(file) = quoted(cells[1]).next().and_then(find) else {
                continue;
            };
            let code = product_code_of(&file.text);
            let code: Vec<&str> = words(&code).map(|(_, word)| word).collect();
            for name in quoted(cells[2]) {
                if !code.windows(2).any(|pair| pair == ["fn", name]) {
                    stale.push(format!("no function {name} in {}", file.path));
                }
            }
        }
    }
    stale
}

fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

#[test]
fn guide_matches_the_code() {
    let path = files::root().join("docs/internals/reading-the-core.md");
    let page = std::fs::read_to_string(path).expect("the guide");
    assert_none("the guide", &stale(&page, &files::under("src", "")));
}

#[test]
fn bug_ids_cited_in_the_core_have_a_mutant() {
    let is_id = |word: &str| {
        let number = word.strip_prefix(['E', 'R', 'M', 'S', 'C', 'W']);
        number.is_some_and(|number| number.parse::<u8>().is_ok())
    };
    let mut undefined = Vec::new();
    for folder in ["src/consensus", "src/storage/wal"] {
        for file in files::under(folder, "") {
            for (line, id) in words(&file.text).filter(|(_, word)| is_id(word)) {
                let patch = files::root().join(format!("jepsen/mutants/{id}.patch"));
                if !patch.exists() {
                    undefined.push(format!("{}:{line}: {id}", file.path));
                }
            }
        }
    }
    assert_none("ids without a mutant", &undefined);
}

#[test]
fn planted_stale_names_and_excerpts_are_found() {
    let file = |path: &str, text: &str| TextFile {
        path: path.into(),
        text: text.into(),
    };
    let sources = [
        file("src/raft/log.rs", "fn append() { truncate() }"),
        file("src/testdata/vote.txt", "timeout 1\nn1 votes\n"),
    ];
    for (page, count) in [
        ("| `raft/log.rs` | `append` | x |", 0),
        ("| `raft/log.rs` | `append`, `truncate` | x |", 1),
        ("| `raft/absent.rs` | `append` | x |", 1),
        ("`vote.txt`\n```text\nn1 votes\n```", 0),
        ("`vote.txt`\n```text\nn2 votes\n```", 1),
    ] {
        assert_eq!(stale(page, &sources).len(), count, "{page}");
    }
}

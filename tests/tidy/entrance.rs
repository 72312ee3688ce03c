//! Whoever asks whose token it is must ask what it may do, too: both happen in one
//! place.

use crate::assert_none;
use crate::files::{self, TextFile};
use crate::source::{is_test_file, product_code_of};

/// What finds out whose token it is, and who calls that.
const FINDERS: [&str; 3] = [".authenticate(", ".identify(", ".identify_without_use("];
const ENTRANCES: [&str; 1] = ["src/server/vault/pipeline/authorization.rs"];

fn bypasses(file: &TextFile) -> Vec<String> {
    if ENTRANCES.contains(&file.path.as_str()) || is_test_file(&file.path) {
        return Vec::new();
    }
    let code = product_code_of(&file.text);
    let calls = code.lines().enumerate();
    let calls = calls.filter(|(_, line)| FINDERS.iter().any(|finder| line.contains(finder)));
    calls
        .map(|(number, _)| {
            format!(
                "{}:{}: ask `authorize_endpoint` instead",
                file.path,
                number + 1
            )
        })
        .collect()
}

#[test]
fn nobody_serves_a_token_without_its_policies() {
    files::assert_matched(&ENTRANCES);
    let files = files::under("src", ".rs");
    let bypasses: Vec<String> = files.iter().flat_map(bypasses).collect();
    assert_none("ways around the policies", &bypasses);
}

#[test]
fn planted_bypass_is_found() {
    let file = |path: &str| TextFile {
        path: path.into(),
        text: "fn seal() { self.authenticate(&session, token).await?; }".into(),
    };
    assert_eq!(bypasses(&file("src/server/vault/active.rs")).len(), 1);
    assert!(bypasses(&file("src/server/vault/pipeline/authorization.rs")).is_empty());
}

//! Address templates and API URLs. Nothing is resolved or dialled.

use holdfast::config::expand_on_example_host as expand;
use holdfast::discovery::Origin;

/// A go-sockaddr template on a host with fixed interfaces, and its result as a URL.
pub fn address(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else {
        return;
    };
    let Ok(expanded) = expand(text) else {
        return assert!(text.contains("{{"), "refused a plain address");
    };
    check_origin(&expanded);
    let Some((action, _)) = text
        .split_once("{{")
        .and_then(|(_, rest)| rest.split_once("}}"))
    else {
        return assert_eq!(expanded, text.trim());
    };
    let selected = expand(&["{{", action, "}}"].concat()).expect("an action works alone");
    // An empty host would make a listener bind to every interface.
    assert!(
        !selected.is_empty() && !selected.contains(' '),
        "{selected:?}"
    );
    assert!(expanded.contains(&selected));
    // Without arithmetic, a pipeline can only select one of the host's addresses.
    if action.trim_end().ends_with("| attr \"address\"")
        && !action.contains(['\\'])
        && !action.contains("math")
    {
        let all = expand("{{ . | join `address` `,` }}").expect("the host has addresses");
        assert!(all.split(',').any(|own| own == selected), "{selected}");
    }
}

/// An accepted URL keeps the port that it names, and its printed form means the same.
pub(super) fn check_origin(url: &str) {
    let Some(origin) = Origin::parse(url) else {
        return;
    };
    assert_eq!(
        Origin::parse(&origin.to_string()).as_ref(),
        Some(&origin),
        "{url}"
    );
    let authority = url
        .trim()
        .split(['/', '?', '#'])
        .nth(2)
        .expect("an authority");
    let after_host = authority.rsplit(']').next().unwrap_or_default();
    if let Some((_, port)) = after_host.split_once(':') {
        assert_eq!(port.parse(), Ok(origin.port), "{url}");
    }
}

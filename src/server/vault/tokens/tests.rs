use super::*;

// Paths of throw-away OpenBao 2.7.2s' tokens.
#[test]
fn names_are_openbaos() {
    let salt = "6af66140-7fa3-08e7-6573-f305ee798586";
    assert_eq!(
        name_of(salt, "s.pSpjf6zzHBMdGzvB83IkQyhi"),
        "h31170515a6c9ce71743aefefaff49e234bdcaa31a6dcba86b2dd33fa634f165a"
    );
    assert_eq!(
        salted(salt, "SAwHZ38JmBTDhYWvlKiwIhHo"),
        "0d4c5d3e3d0780f957300d261e13a5c916aa95a2"
    );
    let salt = "e14bbca3-d753-b610-12d8-d5aca4f27246";
    assert_eq!(
        name_of(salt, "my-own"),
        "a3c4d151f90c461d1408ede113a230385d8a0a38"
    );
}

#[test]
fn tokens_of_what_is_not_here_are_not_understood() {
    let root = TokenEntry {
        policies: Some(vec!["root".to_owned()]),
        ..TokenEntry::service(SystemTime::now())
    };
    assert!(root.unenforceable().is_none() && root.is_everlasting() && root.is_root());
    let refused = [
        TokenEntry {
            namespace_id: "abcde".to_owned(),
            ..root.clone()
        },
        TokenEntry {
            inline_policy: "path \"*\" {}".to_owned(),
            policies: Some(vec!["default".to_owned()]),
            ..root
        },
    ];
    for entry in refused {
        assert!(entry.unenforceable().is_some());
    }
}

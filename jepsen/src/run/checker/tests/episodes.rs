//! The rules for KV version 2, identity, token trees, limited writes and removals.

use super::*;

#[test]
fn kv2_changes_take_effect_in_some_order() {
    let put = "1 2 ok put {'field':7,'cas':null,'result':1}";
    for text in [
        // Two writes cannot get the same version.
        "3 6 ok put {'field':8,'result':2}; 4 5 ok patch {'field':9,'result':<3|2>}",
        "3 4 ok delete-metadata {}; <3|5> 6 ok list {'result':true}",
        // An indeterminate change may come late, and a refused one never does.
        "3 4 <info|fail> delete-metadata {}; 5 6 ok list {'result':true}; 7 8 ok list {'result':false}",
        "3 4 info delete-metadata {}; 5 6 ok list {'result':false}; 7 8 ok list {'result':<false|true>}",
        "3 6 ok <delete|destroy> {'versions':[1]}; 4 7 ok undelete {'versions':[1]}; \
         8 9 ok patch {'field':8,'result':2}",
        "3 4 ok limit-versions {'max':<2|1>}; 5 6 ok put {'field':8,'result':2}; \
         7 8 ok get {'version':1,'result':{'version':1,'status':'live','fields':[7],'custom':[]}}",
    ] {
        rule("kv2", "no order", &format!("{put}; {text}"));
    }
}

#[test]
fn identity_changes_reach_tokens() {
    for text in [
        "1 2 ok set-subgroups {'group':1,'groups':[]}; 3 4 ok look-up {'token':0,'result':<[0]|[0,1,2]>}",
        "1 3 ok set-disabled {'entity':0,'disabled':true}; <2|4> 5 ok get-secret {'token':0,'secret':2}",
        // Neither of two racing changes to a record is lost.
        "1 4 ok set-team {'entity':1,'team':3}; 2 3 ok set-policies {'entity':1,'policies':[0]}; \
         5 6 ok capabilities {'token':1,'result':<[0,3]|[3]>}",
        "1 2 ok set-subgroups {'group':0,'groups':[2],'result':<'refused'|null>}",
        "1 2 ok merge {'entity':1}; 3 4 ok look-up {'token':1,'result':<[0,1,2]|[]>}",
        "1 2 ok delete-entity {'entity':1}; 3 4 ok login {'result':<2|1>}",
    ] {
        rule("identity", "no order", text);
    }
}

#[test]
fn revocation_ends_the_descendants_that_were_not_orphaned() {
    let tree = "1 2 ok create {'token':1}; 3 4 ok create {'token':2,'parent':1}; \
                5 6 ok create {'token':3,'parent':2}";
    let check = |summary, text| rule("token-trees", summary, &format!("{tree}; {text}"));
    let (revoked, denied) = ("a revoked token was accepted", "a valid token was denied");
    check(
        revoked,
        "7 9 ok revoke-tree {'token':1}; <8|10> 11 ok look-up {'token':3}",
    );
    check(
        revoked,
        "7 10 ok revoke-tree {'token':1}; <8|11> 12 info revoke-orphan {'token':2}; \
         13 14 ok look-up {'token':3}",
    );
    check(
        denied,
        "7 8 <info|ok> revoke-orphan {'token':2}; 9 10 ok revoke-tree {'token':1}; \
         11 12 ok look-up {'token':3,'result':'refused'}",
    );
    check(
        denied,
        "7 8 fail revoke-tree {'token':<2|3>}; 9 10 ok renew {'token':2,'result':'refused'}",
    );
    let interrupted =
        "7 8 info revoke-tree {'token':1}; 9 10 ok look-up {'token':1,'result':'refused'}";
    let check = |summary, text| {
        rule(
            "token-trees",
            summary,
            &format!("{tree}; {interrupted}; {text}"),
        )
    };
    check("after it was denied", "11 12 ok look-up {'token':<2|1>}");
    check("outlived", "<29|31>000000 32000000 ok look-up {'token':3}");
}

#[test]
fn token_lasts_as_long_as_its_renewals_say() {
    let create = "1 2 ok create {'token':1,'lifetime':{'ttl':2,'max_ttl':5}}";
    let check = |summary, text| rule("token-trees", summary, &format!("{create}; {text}"));
    let (expired, denied) = ("an expired token was accepted", "a valid token was denied");
    check(expired, "<19|21>00000 2200000 ok look-up {'token':1}");
    check(
        expired,
        "1000000 1000001 <ok|fail> renew {'token':1}; 2900000 2900001 ok look-up {'token':1}",
    );
    check(
        expired,
        "1000000 1000001 info renew {'token':1}; <59|61>00000 6200000 ok look-up {'token':1}",
    );
    check(
        denied,
        "1000000 1000001 <info|ok> renew {'token':1}; \
         2500000 2500001 ok look-up {'token':1,'result':'refused'}",
    );
}

#[test]
fn only_a_clock_step_that_a_node_may_have_accepted_excuses_an_early_expiry() {
    let text = "3 4 ok create {'token':1,'lifetime':{'ttl':2,'max_ttl':5}}; \
                5 6 ok look-up {'token':1,'result':'refused'}";
    let mut run = recording("token-trees", text);
    run.history.insert(
        0,
        recording("clock", "1 2 info step null").history.remove(0),
    );
    assert_eq!(check(&run).verdict, Verdict::Valid);
    run.history[0].outcome = jepsen::store::Outcome::Ok;
    assert_violation(&run, "a valid token was denied");
}

#[test]
fn write_takes_effect_only_while_its_token_may_write() {
    let check = |summary, text| rule("limited-writes", summary, text);
    check(
        "more than the allowed 1",
        "1 2 ok grant 1; 3 5 ok add 'a'; 4 6 info add 'b'; 7 8 ok list ['a'<|,'b'>]",
    );
    check(
        "had lost access",
        "1 2 ok grant null; 3 5 ok withdraw null; <4|6> 7 info add 'a'; 8 9 ok list ['a']",
    );
    check(
        "a refused write",
        "1 2 ok grant 1; 3 4 fail add 'a' denied; 5 6 ok list [<|'a'>]",
    );
    check(
        "was denied",
        "1 2 ok grant null; 3 5 fail add 'a' denied; <4|6> 7 info withdraw null",
    );
    check(
        "was denied",
        "1 2 ok grant <2|3>; 3 4 info add 'a'; 5 6 fail add 'b' denied",
    );
}

#[test]
fn unsafe_removal_must_not_even_reach_the_log() {
    let check = |text| rule("removals", "costs the quorum", text);
    check("1 2 ok dry-run <'refused'|null>");
    check("1 2 info demote null <timed out|the membership change was not committed in time>");
}

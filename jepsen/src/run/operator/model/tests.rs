use super::*;
use crate::run::operator::step::{Step, parse};

const PAIR: &str = "init A three-nodes; init B; dr-enable A; dr-add B A";

/// Applies steps as if every cluster took a write after each, and every secondary that
/// could stream did so.
fn walk(model: &mut Model, text: &str, response: Response) -> Result<(), Violation> {
    for action in parse(text).unwrap() {
        model.now += 1;
        model.allows(&action).expect(text);
        model.apply(&action, &response)?;
        for cluster in model.clusters.iter_mut().filter(|it| it.serves_clients()) {
            cluster.stored.data.writes.insert(model.now.into());
        }
        for at in 0..3 {
            model.expect_replication(at);
            if let Some(primary) = model.source(at).filter(|_| model.must_stream(at)) {
                model.caught_up(at, primary)?;
            }
        }
    }
    Ok(())
}

fn after(text: &str) -> Model {
    let mut model = Model::default();
    walk(&mut model, text, Response::default()).unwrap();
    model
}

#[test]
fn secondary_may_lose_writes_only_to_a_command_that_discards_them() {
    let ahead = format!("{PAIR}; stop A 3; rotate-key A; recover A 3");
    let mut model = after(&ahead);
    assert!(!model.must_stream(1));
    let violation = model.caught_up(1, 0).unwrap_err();
    assert_eq!(violation.invariant, Invariant::Durability);

    assert!(after(&format!("{ahead}; dr-reindex B")).must_stream(1));
    let restored = after(&format!("{PAIR}; save A; rotate-key A; restore A"));
    let writes = |at: usize| &restored.clusters[at].stored.data.writes;
    assert_eq!(writes(0), writes(1));
    assert!(!writes(1).contains(&6));
}

#[test]
fn second_primary_needs_force() {
    let promoted = format!("{PAIR}; init C; dr-add C A; dr-demote A; dr-promote B");
    let violation = walk(&mut after(&promoted), "dr-promote C", Response::default());
    assert_eq!(violation.unwrap_err().invariant, Invariant::OnePrimary);

    let mut model = after(&promoted);
    let lossless = Response {
        is_lossless: true,
        ..Response::default()
    };
    walk(&mut model, "dr-force-promote C", lossless).unwrap();
    let cluster = &model.clusters[2];
    assert!(!cluster.promised.is_subset(&cluster.stored.data.writes));
}

#[test]
fn only_a_forced_restore_may_bring_retired_shares_back() {
    let data = |restore| {
        let model = after(&format!("init A static; save A; rekey A; {restore} A"));
        let data = &model.clusters[0].stored.data;
        (data.shares.clone(), data.last_retired())
    };
    assert_eq!(data("restore"), (vec![3], Some(1)));
    assert_eq!(data("force-restore"), (vec![3, 1], None));
}

#[test]
fn snapshot_from_before_a_cluster_was_a_secondary_may_bring_its_shares() {
    let copied = "init A; dr-enable A; init B static; save B; dr-add B A; dr-force-promote B";
    let shares = |rest| {
        let model = after(&format!("{copied}; {rest}"));
        model.clusters[1].stored.data.shares.clone()
    };
    assert_eq!(shares("dr-disable B; restore B"), [1, 3]);
    assert_eq!(shares("restore B"), [1]);
}

#[test]
fn stalled_secondary_may_have_either_set_of_shares() {
    let model = after(&format!("{PAIR}; fill-disk B; rekey A"));
    assert_eq!(model.clusters[1].stored.data.shares, [6, 1]);
}

#[test]
fn node_that_missed_a_restore_and_a_rekey_must_be_wiped() {
    let mut model = after("init A three-nodes; init B; save B; stop A 3");
    let seals = Response {
        seals: true,
        ..Response::default()
    };
    walk(&mut model, "force-restore A", seals).unwrap();
    assert!(!model.clusters[0].must_wipe(2));
    walk(&mut model, "rekey A", Response::default()).unwrap();
    assert!(model.clusters[0].must_wipe(2));
}

#[test]
fn unmet_precondition_names_its_setup() {
    for (text, next, setup) in [
        ("init A", "restore A", (Step::Save, 0)),
        ("init A; init B", "dr-add B A", (Step::DrEnable, 0)),
        ("init A; stop A 1", "rekey A", (Step::Start, 0)),
        (
            "init A transit; key-service-down A; kill A",
            "rekey A",
            (Step::KeyServiceUp, 0),
        ),
    ] {
        let unmet = after(text).allows(&next.parse().unwrap()).unwrap_err();
        assert_eq!(unmet.setup, Some(setup), "{text}; {next}");
    }
}

#[test]
fn returning_node_needs_its_previous_shares_only_without_a_peer() {
    let shares = |text| {
        let mut model = after("init A three-nodes");
        model.clusters[0].confirm();
        walk(&mut model, text, Response::default()).unwrap();
        model.clusters[0].shares_for(2)
    };
    assert_eq!(shares("stop A 3; rekey A; start A 3"), [3]);
    let alone = "stop A 3; rekey A; stop A 1; stop A 2; start A 3";
    assert_eq!(shares(alone), [3, 1]);
}

#[test]
fn nodes_that_a_restore_seals_wait_for_the_key_service() {
    let mut model = after("init A transit; save A; init B transit; key-service-down B");
    let seals = Response {
        seals: true,
        ..Response::default()
    };
    walk(&mut model, "force-restore B", seals).unwrap();
    assert!(!model.clusters[1].serves_clients());
    walk(&mut model, "key-service-up B", Response::default()).unwrap();
    assert!(model.clusters[1].serves_clients());
}

/// Cluster A, which has issued a receipt since its snapshot, after restores that name `undone`.
fn after_restore(text: &str, undone: &[&str]) -> Cluster {
    let mut model = after("init A; save A; init B; save B s2");
    let receipt = Receipt {
        name: "key".to_owned(),
        proof: Proof::CrlNumber(1),
    };
    let issued = Response {
        receipts: vec![receipt],
        ..Response::default()
    };
    walk(&mut model, "use-keys A", issued).unwrap();
    let named = Response {
        undone: undone.iter().map(|&name| name.to_owned()).collect(),
        ..Response::default()
    };
    walk(&mut model, text, named).unwrap();
    model.clusters[0].clone()
}

#[test]
fn restore_excuses_only_what_it_names_and_nothing_if_it_preserves() {
    for (text, undone, is_excused) in [
        ("restore A", &["other"][..], false),
        ("restore A", &["key", "lease"], true),
        ("restore A preserve", &["key", "lease"], false),
        ("force-restore A s2", &[], true),
        ("force-restore A s2 preserve", &[], false),
        ("lose A; rebuild A", &[], true),
    ] {
        let cluster = after_restore(text, undone);
        assert_eq!(
            cluster.stored.data.receipts.is_empty(),
            is_excused,
            "{text}"
        );
        assert_eq!(cluster.is_excused("lease"), is_excused, "{text}");
    }
}

#[test]
fn only_a_lossless_promotion_answers_for_the_database() {
    for is_lossless in [false, true] {
        let mut model = after(&format!("{PAIR}; dr-demote A"));
        let response = Response {
            is_lossless,
            ..Response::default()
        };
        walk(&mut model, "dr-force-promote B", response).unwrap();
        assert!(model.is_sole_actor(1));
        assert_eq!(model.clusters[1].is_excused("lease"), !is_lossless);
    }
}

#[test]
fn copy_excuses_the_original_unless_it_is_a_drill() {
    for (text, is_excused) in [
        ("rebuild B drill", false),
        ("copy-volumes B A drill; kill B", false),
        ("rebuild B drill; restore B", false),
        ("rebuild B", true),
        ("copy-volumes B A drill; end-drill B; end-drill B", true),
    ] {
        let mut model = after(&format!("init A; save A; {text}"));
        model.note_actors();
        assert_eq!(model.is_sole_actor(0), !is_excused, "{text}");
        assert_eq!(model.clusters[0].is_excused("lease"), is_excused, "{text}");
    }
}

#[test]
fn older_server_makes_an_ordinary_copy_of_a_drill() {
    let mut model = Model {
        lacks_drills: true,
        ..Model::default()
    };
    walk(
        &mut model,
        "init A; save A; rebuild B drill",
        Response::default(),
    )
    .unwrap();
    assert!(model.clusters[1].acts());
}

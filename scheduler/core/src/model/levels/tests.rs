//! Tests of feature levels: which level a command needs, and when the group rises.

use super::*;
use trainyard_store::v1::{RaiseFeatureLevel, RegisterNode, Sweep};

use crate::model::outcome::RefusalKind;
use crate::state::State;

fn member(id: u32, version: &str, knows: Option<u32>) -> MemberRelease {
    MemberRelease {
        member: format!("members/{id}"),
        version: version.to_owned(),
        knows: knows.map(Level::new),
    }
}

fn raise(level: u32) -> Command {
    let kind = Kind::RaiseFeatureLevel(RaiseFeatureLevel { level });
    command(kind, Timestamp::default())
}

#[test]
fn the_group_rises_to_what_its_oldest_member_knows() {
    let mut members = vec![
        member(1, "0.3.0", Some(3)),
        member(2, "", Some(0)),
        member(3, "0.2.0", Some(2)),
    ];
    assert_eq!(next(Level(1), &members), None);
    members[1] = member(2, "0.3.0", Some(3));
    assert_eq!(next(Level(1), &members), Some(Level(2)));
    assert_eq!(next(Level(2), &members), None);
    members[2].knows = None;
    assert_eq!(
        next(Level(1), &members),
        None,
        "one that is away may be old"
    );
    assert_eq!(next(Level(1), &[]), None);
}

#[test]
fn a_command_above_the_level_is_refused_and_names_the_older_member() {
    let (floor, newest) = (Level::FLOOR, Level::NEWEST);
    let new = member(1, "0.3.0", Some(newest.0));
    let old = [new.clone(), member(2, "0.2.0", Some(floor.0))];
    let away = [new.clone(), member(3, "0.3.0", None)];
    let older = format!(
        "members/2 runs 0.2.0, which supports levels up to {}: upgrade it",
        floor.0
    );
    for (members, words) in [(&old, &*older), (&away, "members/3 is unreachable")] {
        let refusal = admit(&raise(newest.0), floor, members).unwrap_err();
        assert_eq!(refusal.kind, RefusalKind::FeatureLevel);
        assert!(refusal.message.contains(words), "{refusal}");
    }
    let new = [new];
    assert_eq!(admit(&raise(newest.0), floor, &new), Ok(()));
    assert!(admit(&raise(newest.0 + 1), floor, &new).is_err());
    let sweep = command(Kind::Sweep(Sweep { limit: 1 }), Timestamp::default());
    assert_eq!(admit(&sweep, floor, &old), Ok(()));
    let other = Command {
        format: newest.0,
        ..sweep
    };
    assert!(
        admit(&other, floor, &new).is_err(),
        "not before the group has risen"
    );
    assert_eq!(admit(&other, newest, &old), Ok(()));
}

#[test]
fn below_the_floor_only_the_rise_is_admitted_and_it_waits_for_no_dead_member() {
    let members = [
        member(1, "0.3.0", Some(Level::NEWEST.0)),
        member(2, "", None),
    ];
    let sweep = command(Kind::Sweep(Sweep { limit: 1 }), Timestamp::default());
    for level in (1..Level::FLOOR.0).map(Level) {
        assert!(admit(&sweep, level, &members).is_err());
        assert_eq!(admit(&raise(Level::FLOOR.0), level, &members), Ok(()));
        assert!(admit(&raise(Level::NEWEST.0), level, &members).is_err());
    }
}

#[test]
fn a_site_at_the_floor_registers_a_newer_agent_without_its_level() {
    for level in [Level::FLOOR, Level::NEWEST] {
        let mut hello = Hello::default();
        hello.inventory.get_or_insert_default().feature_level = FEATURE_LEVEL;
        assert_eq!(strip_inventory(&mut hello, level), level == Level::FLOOR);
        let register = Kind::RegisterNode(RegisterNode { hello: Some(hello) });
        assert_eq!(level_of(&register), level);
    }
}

#[test]
fn the_level_never_falls_and_is_in_the_snapshot() {
    let mut state = State::default();
    let lowest = state.to_snapshot();
    assert_eq!(state.feature_level(), Level::LOWEST);
    assert!(state.apply(1, &raise(2)).reply.is_ok());
    assert!(state.apply(2, &raise(1)).reply.is_ok());
    assert_eq!(state.feature_level(), Level(2));
    let restored = State::from_snapshot(&state.to_snapshot()).unwrap();
    assert_eq!(restored.feature_level(), Level(2));
    assert_eq!(
        State::from_snapshot(&lowest).unwrap().feature_level(),
        Level(1)
    );
}

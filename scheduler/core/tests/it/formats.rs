//! What an earlier release wrote means the same today: its commands give the same state, byte for
//! byte.
//!
//! Members of two releases apply one log during a rolling upgrade, so a command must never change
//! its meaning. Where this test fails, put the new behaviour behind a feature level of its own (see
//! `levels`) instead of changing the files.

use std::collections::HashSet;
use std::mem::{Discriminant, discriminant};
use std::path::{Path, PathBuf};

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use prost::Message;
use trainyard_core::State;
use trainyard_core::levels::{self, Level, level_of};
use trainyard_store::v1::{Command, RaiseFeatureLevel, Snapshot, command::Kind};

use crate::chaos::{Chaos, Step, prelude};

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/formats")
}

fn read(release: &str, file: &str) -> Vec<u8> {
    let path = folder().join(release).join(file);
    std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

#[test]
fn commands_of_earlier_releases_give_the_same_state() {
    for (level, release) in trainyard_builders::releases::fixtures() {
        let kinds = match level {
            1 => 28,
            3 => 29,
            4..=6 => 31,
            7..=10 => 48,
            11 | 12 => 54,
            13 => 67,
            14 | 15 => 68,
            16..=20 => 69,
            _ => 74,
        };
        same_state(&release, Level::new(level), kinds);
    }
}

/// Random commands seldom lead to a quarantine, so these histories have faulty nodes.
#[test]
fn blame_before_level_20_passes_through_the_same_states() {
    let files: Vec<_> = folder()
        .join("level-19/blame")
        .read_dir()
        .unwrap()
        .collect();
    assert_eq!(files.len(), 27);
    for path in files.into_iter().map(|file| file.unwrap().path()) {
        let bytes = std::fs::read(&path).unwrap();
        let log = lz4_flex::block::decompress_size_prepended(&bytes[8..]).unwrap();
        let (mut commands, mut state, mut hash) = (log.as_slice(), State::default(), 0_u64);
        while !commands.is_empty() {
            state.apply(
                state.index() + 1,
                &Command::decode_length_delimited(&mut commands).unwrap(),
            );
            for byte in state.to_snapshot() {
                hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
            }
        }
        assert_eq!(hash.to_le_bytes(), bytes[..8], "{}", path.display());

        let mut nodes = state.nodes("", usize::MAX);
        let raise = Kind::RaiseFeatureLevel(RaiseFeatureLevel {
            level: Level::FLOOR.number(),
        });
        state.apply(
            state.index() + 1,
            &levels::command(raise, Default::default()),
        );
        for (before, after) in nodes.iter().zip(state.nodes("", usize::MAX)) {
            assert_eq!(before.quarantine, after.quarantine);
        }
        for seconds in [100_000, 200_000] {
            let now = prost_types::Timestamp { seconds, nanos: 0 };
            let plan = trainyard_core::placement::plan(&state, &Default::default(), &now);
            state.apply(
                state.index() + 1,
                &levels::command(Kind::ApplyPlan(plan), now),
            );
        }
        nodes = state.nodes("", usize::MAX);
        assert!(
            nodes
                .iter()
                .all(|node| node.conditions.is_empty() && node.gpu_quarantines.is_empty()),
            "{nodes:?}"
        );
    }
}

/// Applies what a release wrote that knew commands of so many kinds, up to this level.
fn same_state(release: &str, newest: Level, known: usize) {
    let bytes = read(release, "commands");
    let expected = read(release, "state");
    let mut commands = bytes.as_slice();
    let mut state = State::default();
    let mut kinds = Vec::new();
    while !commands.is_empty() {
        let command = Command::decode_length_delimited(&mut commands).unwrap();
        let kind = command
            .kind
            .as_ref()
            .expect("a kind that this release knows");
        assert!(newest.supports(Level::new(command.format)), "{kind:?}");
        // No rule of a later level takes a field of a released one for its own.
        assert_eq!(level_of(kind), Level::FLOOR, "{release}: {kind:?}");
        if !kinds.contains(&discriminant(kind)) {
            kinds.push(discriminant(kind));
        }
        state.apply(state.index() + 1, &command);
    }
    assert_eq!(kinds.len(), known, "commands of every kind that there was");
    let same = state.to_snapshot() == expected;
    let then = State::from_snapshot(&expected).unwrap();
    assert!(
        same && state == then,
        "{release}: now {state:#?}\nthen {then:#?}"
    );
    assert_eq!(then.to_snapshot(), expected);
}

/// Kinds of commands that a history must have accepted, and its least length.
const KINDS: usize = 53;
const SHORTEST: usize = 1_600;
/// Kinds of commands that it must contain, accepted or not.
const ALL_KINDS: usize = 74;
/// From this command on, the history is at the newest level.
const RISES_AT: usize = 200;

/// A history that lacks something after so many commands is started again: the files stay small.
const LONGEST: usize = 2_000;

/// Makes the files for the release that this is: `commands` and `state`. See the README beside
/// them.
#[test]
#[ignore = "writes files of this release; only to be run before a format changes"]
fn write_files_of_this_release() {
    let out = PathBuf::from(std::env::var_os("TRAINYARD_FORMATS_OUT").expect("a folder"));
    let mut runner = TestRunner::deterministic();
    let mut chaos = Chaos::default();
    let mut accepted: Vec<Discriminant<Kind>> = Vec::new();
    let mut first = prelude().into_iter();
    // Every kind, and a state with something of everything in it.
    while accepted.len() < KINDS
        || chaos.log.len() < SHORTEST
        || count_kinds(&chaos.log) < ALL_KINDS
        || !is_full(&chaos.state)
    {
        if chaos.log.len() == LONGEST {
            chaos = Chaos::default();
            accepted.clear();
            first = prelude().into_iter();
        }
        let random = || {
            let step = any::<Step>().new_tree(&mut runner).unwrap().current();
            if chaos.log.len().is_multiple_of(3) {
                step.of_rare_kind()
            } else {
                step
            }
        };
        let step = first.next().unwrap_or_else(random);
        let Some(mut command) = chaos.command(&step) else {
            continue;
        };
        if chaos.log.len() == RISES_AT {
            let level = Level::NEWEST.number();
            let raise = Kind::RaiseFeatureLevel(RaiseFeatureLevel { level });
            command = levels::command(raise, command.time.unwrap());
        }
        let Some(kind) = command.kind.as_ref().map(discriminant) else {
            continue;
        };
        let index = chaos.log.len() as u64 + 1;
        let outcome = chaos.state.apply(index, &command);
        chaos.log.push(command);
        if outcome.reply.is_ok() && !accepted.contains(&kind) {
            accepted.push(kind);
        }
    }
    let mut bytes = Vec::new();
    for command in &chaos.log {
        command.encode_length_delimited(&mut bytes).unwrap();
    }
    std::fs::create_dir_all(&out).unwrap();
    std::fs::write(out.join("commands"), bytes).unwrap();
    std::fs::write(out.join("state"), chaos.state.to_snapshot()).unwrap();
    let (count, level) = (chaos.log.len(), chaos.state.feature_level());
    println!(
        "{count} commands of {} kinds, at {level}",
        count_kinds(&chaos.log)
    );
}

fn count_kinds(log: &[Command]) -> usize {
    let kinds = log.iter().flat_map(|command| &command.kind);
    kinds.map(discriminant).collect::<HashSet<_>>().len()
}

fn is_full(state: &State) -> bool {
    let all = Snapshot::decode(state.to_snapshot().as_slice()).unwrap();
    let lengths = [
        all.clusters.len(),
        all.file_servers.len(),
        all.jobs.len() / 4,
        all.nodes.len() / 3,
        all.requests.len(),
        all.quotas.len(),
        all.node_classes.len(),
        all.usage.len(),
    ];
    lengths.iter().all(|length| *length > 0)
}

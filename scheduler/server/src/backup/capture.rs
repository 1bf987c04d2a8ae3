//! Makes a backup file of this scheduler's state.

use std::io;
use std::path::PathBuf;

use parking_lot::Mutex;
use prost_types::Timestamp;
use trainyard_core::State;
use trainyard_runtime::daemon::atomic_file;
use trainyard_store::v1::BackupHeader;

use super::{file, keys};
use crate::context::Context;
use crate::replica::feature_level;

/// The header and the snapshot. Blocks.
pub(crate) fn encode(
    context: &Context,
    state: &State,
    time: Option<Timestamp>,
) -> (BackupHeader, Vec<u8>) {
    let bytes = state.to_snapshot();
    let header = BackupHeader {
        sealed_site: keys::seal(context, &bytes).unwrap_or_default(),
        cluster_id: context.cluster_id.clone(),
        index: state.index(),
        time,
        release: feature_level::VERSION.to_owned(),
        ..BackupHeader::default()
    };
    (header, bytes)
}

/// Saves a backup in the data directory, named after the current feature level, and returns its
/// path. Every release of that level can restore it. Blocks.
pub(crate) fn save_level(context: &Context) -> io::Result<PathBuf> {
    // The save of a term that has just ended may still be writing the same file.
    static SAVING: Mutex<()> = Mutex::new(());
    let _saving = SAVING.lock();
    let state = context.state().capture();
    let name = format!("level-{}.backup", state.feature_level().number());
    let path = context.config.data_dir.join(name);
    let (header, bytes) = encode(context, &state, Some(context.clock.now()));
    atomic_file::replace_durably(&path, &[file::head(header, &bytes), bytes].concat(), 0o600)?;
    Ok(path)
}

//! Keeps the latest desired view for the next agent, which may start while no scheduler leads.
//!
//! The view contains secrets, so it is saved only in memory: in `/run`, or without root in
//! `XDG_RUNTIME_DIR`. No other user can write to either.

use std::path::{Path, PathBuf};

use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use prost::Message;
use ring::digest::{SHA256, digest};
use trainyard_proto::v1::Desired;
use trainyard_runtime::daemon::atomic_file;
use trainyard_shared::job::secret_values::{hidden_entries, in_environment};

/// The schedulers send a Slurm job's script and environment only until it starts. This copies their
/// credentials from view to view, so that the next agent can still mask them.
pub(super) fn keep_credentials(view: &mut Desired, earlier: &Desired) {
    for assignment in &mut view.assignments {
        let slurm = assignment
            .spec
            .as_mut()
            .and_then(|spec| spec.slurm_settings.as_mut());
        if let Some(slurm) = slurm.filter(|slurm| slurm.environment.is_empty()) {
            let known = earlier
                .assignments
                .iter()
                .find(|known| known.uid == assignment.uid);
            let entries = known
                .into_iter()
                .flat_map(|known| &known.spec)
                .flat_map(hidden_entries);
            let credentials = entries.filter(|entry| in_environment([entry]).next().is_some());
            slurm.environment = credentials.collect();
        }
    }
}

/// The file of one agent.
pub(super) struct SavedView(PathBuf);

impl SavedView {
    /// `None` if the host has no such directory in memory.
    pub(super) fn of(data_dir: &Path) -> Option<Self> {
        let dir = if nix::unistd::geteuid().is_root() {
            PathBuf::from("/run")
        } else {
            std::env::var_os("XDG_RUNTIME_DIR")?.into()
        };
        let hash = digest(&SHA256, data_dir.as_os_str().as_encoded_bytes());
        let name = format!("trainyard-view-{}", hex::encode(&hash.as_ref()[..8]));
        (statfs(&dir).ok()?.filesystem_type() == TMPFS_MAGIC).then(|| Self(dir.join(name)))
    }

    pub(super) fn read(&self) -> Option<Desired> {
        Desired::decode(&*std::fs::read(&self.0).ok()?).ok()
    }

    /// If the view cannot be saved, the next agent waits for a leader.
    pub(super) fn write(&self, view: &Desired) {
        if view.assignments.is_empty()
            || atomic_file::replace(&self.0, &view.encode_to_vec(), 0o600).is_err()
        {
            let _ = std::fs::remove_file(&self.0);
        }
    }
}

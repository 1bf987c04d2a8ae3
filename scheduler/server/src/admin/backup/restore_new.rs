//! `restore --out`: creates a new installation that starts with the state of a backup.
//!
//! As with `init`, the installation gets its own certificate authority and identity, so schedulers,
//! agents and clients of the old installation cannot connect. The normal rules handle outdated
//! state: every node is lost until its agent connects with a new certificate, so running jobs are
//! queued again, and terminating jobs finish. This module must not add rules of its own.

use std::path::{Path, PathBuf};

use prost_types::Timestamp;
use trainyard_core::{State, levels};
use trainyard_proto::v1::NodeState;
use trainyard_replication::seed;
use trainyard_replication::{Member, Options, StartError};
use trainyard_runtime::outln;
use trainyard_runtime::tls::{TlsError, read_key};
use trainyard_store::v1::command::Kind;
use trainyard_store::v1::{LostNode, MarkNodesLost};

use crate::admin::init::{self, InitArgs, InitError};
use crate::backup::file::{self, BackupError};
use crate::secrets::Keyring;

/// Arguments of `restore --out`.
#[derive(Debug)]
pub struct RestoreArgs {
    /// The backup.
    pub file: PathBuf,
    /// The `secrets.pem` of the old group.
    pub secrets_key: Option<PathBuf>,
    /// The new group.
    pub group: InitArgs,
}

/// Why no group was made.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The file cannot be used.
    #[error(transparent)]
    File(#[from] BackupError),
    /// The key of the secrets cannot be used.
    #[error("--secrets-key: {0}")]
    Key(#[from] TlsError),
    /// The new group cannot be made.
    #[error(transparent)]
    Init(#[from] InitError),
}

/// Makes the new group.
pub fn restore(args: &RestoreArgs) -> Result<(), RestoreError> {
    let (header, mut state) = file::read(&args.file)?;
    let old_key = match &args.secrets_key {
        Some(path) => Some((Keyring::read(path)?, read_key(path, "")?)),
        None => None,
    };
    let lost = unopened(&state, old_key.as_ref().map(|(keyring, _)| keyring));
    state.forget_authorities();
    state.skip_job_numbers();
    // A new log starts after index 1.
    let index = state.index().max(1) + 1;
    lose_all_nodes(&mut state, index, header.time.unwrap_or_default());
    let bytes = bytes::Bytes::from(state.to_snapshot());
    init::create(&args.group, None, |out, cluster_id| {
        if let Some((_, text)) = &old_key {
            init::add_secrets_key(&args.group, out, text)?;
        }
        for (id, _) in &args.group.members {
            let options = options(&args.group, out, cluster_id, *id);
            seed(&options, state.index(), bytes.clone()).map_err(data_error(*id))?;
        }
        Ok(())
    })?;
    outln!(
        "the new installation starts with the state of {} at revision {}; jobs that were running then are queued again. Stop the old \
         installation before you start the new one. Also give each node its new certificate first, or wait until its lease expires \
         (lease_ms, 5 minutes by default): until then, nodes of the old installation keep running the same jobs",
        args.file.display(),
        header.index
    );
    outln!(
        "the new installation has a new certificate authority and default settings: every user needs the new ca.pem, even with an API \
         token. `restore --here` keeps the CA and the settings"
    );
    if let Some(first) = lost.first() {
        eprintln!(
            "warning: jobs and clusters whose secrets this installation cannot decrypt will fail ({} in total, including {first}). To \
             keep them, remove {} and restore again with --secrets-key",
            lost.len(),
            args.group.out.display()
        );
    }
    Ok(())
}

/// The resources whose secrets the new installation cannot decrypt.
fn unopened(state: &State, keyring: Option<&Keyring>) -> Vec<String> {
    // The jobs of an array share theirs.
    let mut known = std::collections::HashMap::new();
    let mut opens = |sealed: &[u8]| {
        let opens = || keyring.is_some_and(|keyring| keyring.open(sealed).is_ok());
        *known.entry(sealed.as_ptr()).or_insert_with(opens)
    };
    state
        .all_sealed_secrets()
        .filter(|(_, sealed)| !opens(sealed))
        .map(|(resource, _)| resource.to_owned())
        .collect()
}

pub(super) fn data_error(member: u64) -> impl Fn(StartError) -> InitError {
    move |source| InitError::Data {
        member,
        source: Box::new(source),
    }
}

/// All nodes are lost as of the moment of the backup, so that no one is charged for the time since.
pub(super) fn lose_all_nodes(state: &mut State, index: u64, time: Timestamp) {
    let nodes = state.nodes("", usize::MAX);
    let connected = nodes.iter().filter(|node| node.state() != NodeState::Lost);
    let lost = connected.map(|node| LostNode {
        node: node.name.clone(),
        session_epoch: node.session_epoch,
    });
    let command = Kind::MarkNodesLost(MarkNodesLost {
        nodes: lost.collect(),
    });
    state.apply(index, &levels::command(command, time));
}

fn options(group: &InitArgs, out: &Path, cluster_id: &str, member_id: u64) -> Options {
    let members = group.members.iter().map(|(id, address)| Member {
        id: *id,
        name: format!("members/{id}"),
        address: address.clone(),
    });
    let data_dir = out.join(format!("members/{member_id}/data"));
    Options::new(data_dir, cluster_id, member_id, members.collect())
}

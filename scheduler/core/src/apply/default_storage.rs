//! Keeps the default storage of each workspace valid while its bindings and file servers change.

use trainyard_proto::v1::Workspace;
use trainyard_shared::job::storage::NONE;

use crate::apply::context::Context;
use crate::model::levels::Feature;
use crate::model::outcome::{Change, Refusal};
use crate::state::State;

impl State {
    /// Sets the default of a new or changed workspace. `named`: what the request asks for.
    pub(super) fn set_default_storage(
        &self,
        workspace: &mut Workspace,
        named: Option<&str>,
    ) -> Result<(), Refusal> {
        if !self.has_feature(Feature::DEFAULT_STORAGE) {
            return Ok(());
        }
        let (all, wanted) = (
            self.storages(workspace),
            named.unwrap_or(workspace.default_storage()),
        );
        let before = self
            .workspaces
            .get(&workspace.name)
            .map(|before| self.storages(before));
        let is_kept = match all.iter().find(|(name, _)| name == wanted) {
            // Binding the name to an object store does not make that store the default.
            Some(bucket @ (_, true)) => {
                named.is_some() || before.is_some_and(|before| before.contains(bucket))
            }
            Some(_) => true,
            None if named.is_none() || ["", NONE].contains(&wanted) => wanted == NONE,
            None => {
                let message =
                    format!("must be a bound share, a file server of the workspace, or `{NONE}`");
                return Err(Refusal::invalid_field(
                    &workspace.name,
                    "defaultStorage",
                    message,
                ));
            }
        };
        let first = all
            .iter()
            .find(|(_, is_bucket)| !is_bucket)
            .map_or("", |(name, _)| name);
        let chosen = if is_kept { wanted } else { first }.to_owned();
        // Older clients use the first binding.
        workspace
            .storage_bindings
            .sort_by_key(|binding| binding.share != chosen);
        workspace.default_storage = Some(chosen);
        Ok(())
    }

    /// After a file server was created or deleted, and when the feature level rises. A workspace
    /// from an earlier level keeps its first storage, whatever that is.
    pub(super) fn settle_default_storage(&mut self, context: &mut Context, name: &str) {
        let Some(current) = self.workspaces.get(name) else {
            return;
        };
        let (mut updated, all) = (current.clone(), self.storages(current));
        let inherited = all.first().filter(|_| current.default_storage.is_none());
        let named = inherited.map(|(first, _)| first.as_str());
        if self.set_default_storage(&mut updated, named).is_ok() && updated != *current {
            // A rise of the level only writes down what held before.
            if current.default_storage.is_some() {
                updated.etag = context.etag();
            }
            self.workspaces.insert(name.to_owned(), updated);
            context.changed(Change::Workspace(name.to_owned()));
        }
    }
}

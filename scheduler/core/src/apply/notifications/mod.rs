//! Subscriptions, and the notifications that an entry of the log causes.
//!
//! Events are found by comparing each changed job and node with its version before the entry, so no
//! handler has to report them. A message is queued by the entry that causes it, and leaves its
//! queue by a later entry, so a change of leader loses none. An installation without subscriptions
//! keeps no earlier version and compares nothing.

mod jobs;
mod nodes;

use trainyard_proto::v1::Subscription;
use trainyard_shared::job::notifications::subscriber;
use trainyard_shared::names::last_segment;
use trainyard_store::v1::command::Kind;
use trainyard_store::v1::{Command, CreateSubscription, Delete, SettleNotification};

use crate::apply::context::{Applied, Context, required};
use crate::model::new_jobs;
use crate::model::outcome::{Change, Refusal, Reply};
use crate::state::State;
use crate::state::jobs::JobTable;
use crate::state::nodes::NodeTable;
use crate::state::notifications::summarized_count;

/// Most subscriptions of one user, and of all users.
const MAX_OF_USER: usize = 20;
const MAX_IN_TOTAL: usize = 2_000;

/// Jobs and nodes as they were before an entry.
pub(super) struct Before {
    jobs: JobTable,
    nodes: Option<NodeTable>,
}

impl State {
    /// What [`State::queue_notifications`] compares with. `None` if the command can cause no
    /// notification.
    pub(super) fn before_entry(&self, command: &Command) -> Option<Before> {
        let is_needed =
            self.notifications.is_in_use() || asks_for_notifications(command.kind.as_ref()?);
        is_needed.then(|| Before {
            jobs: self.jobs.capture(),
            nodes: self.node_recipients().next().map(|_| self.nodes.clone()),
        })
    }

    /// Queues the notifications of a command that was accepted.
    pub(super) fn queue_notifications(
        &mut self,
        context: &mut Context,
        command: &Command,
        before: &Before,
    ) {
        match &command.kind {
            Some(Kind::DeleteUser(user)) => {
                for name in self.notifications.names_of(last_segment(&user.name)) {
                    self.unsubscribe(context, &name);
                }
            }
            Some(kind) => self.notifications.jobs_ask |= asks_for_notifications(kind),
            None => {}
        }
        if !self.notifications.is_in_use() {
            return;
        }
        let changes = std::mem::take(&mut context.changes);
        let mut arrays = jobs::FinishedMembers::new();
        for change in &changes {
            match (change, &before.nodes) {
                (Change::Job(name), _) => {
                    self.compare_job(context, name, before.jobs.kept(name), &mut arrays);
                }
                (Change::Node(name), Some(nodes)) => {
                    self.compare_node(context, name, nodes.get(name));
                }
                _ => {}
            }
        }
        for member in arrays.values() {
            self.report_finished_array(context, member);
        }
        let more = std::mem::replace(&mut context.changes, changes);
        context.changes.extend(more);
    }

    pub(super) fn create_subscription(
        &mut self,
        context: &mut Context,
        command: &CreateSubscription,
    ) -> Applied {
        let wanted = required(&command.subscription, "subscription")?;
        let name = &wanted.name;
        let find = |state: &Self, name: &str| Some((state.subscription(name)?.uid, Reply::None));
        if let Some(reply) = self.replay(&command.request_id, name, find) {
            return reply;
        }
        let all = self.notifications.subscriptions();
        if all.contains_key(name) {
            return Err(Refusal::already_exists(name));
        }
        let user = subscriber(name);
        if *name != format!("users/{user}/subscriptions/{}", last_segment(name)) {
            let text = "must have the form users/USER/subscriptions/NAME";
            return Err(Refusal::invalid_field(name, "name", text));
        }
        let of_user = self.notifications.subscriptions_of(user).count();
        if of_user >= MAX_OF_USER || all.len() >= MAX_IN_TOTAL {
            let text = format!(
                "a user can have at most {MAX_OF_USER} subscriptions, and the installation {MAX_IN_TOTAL}; remove one with `trainyard notification delete`"
            );
            return Err(Refusal::precondition(name, text));
        }
        self.requests
            .remember(&command.request_id, name, &wanted.uid);
        self.keep_secrets(name, &command.secrets.as_slice().into());
        self.notifications.subscribe(Subscription {
            creation_time: Some(context.now),
            ..wanted.clone()
        });
        context.changed(Change::TimeLimitWarnings);
        Ok(Reply::None)
    }

    pub(super) fn delete_subscription(
        &mut self,
        context: &mut Context,
        command: &Delete,
    ) -> Applied {
        if !self
            .notifications
            .subscriptions()
            .contains_key(&command.name)
        {
            return Err(Refusal::not_found(&command.name));
        }
        self.unsubscribe(context, &command.name);
        Ok(Reply::None)
    }

    fn unsubscribe(&mut self, context: &mut Context, name: &str) {
        self.notifications.unsubscribe(name);
        self.secrets.remove(name);
        context.changed(Change::Notifications);
    }

    pub(super) fn settle_notification(
        &mut self,
        context: &Context,
        command: &SettleNotification,
    ) -> Applied {
        let (queue, result) = (&command.queue, command.result());
        let message = self.notifications.message(queue, command.sequence);
        // A message that has absorbed others while it was being sent is sent again.
        if message.is_some_and(|message| summarized_count(message) == command.summarized) {
            self.notifications
                .settle(queue, command.sequence, result, context.now);
        }
        Ok(Reply::None)
    }
}

/// Whether the command creates jobs that ask for notifications.
fn asks_for_notifications(kind: &Kind) -> bool {
    let first = new_jobs::specs(kind).next();
    first.is_some_and(|spec| spec.notifications.is_some())
}

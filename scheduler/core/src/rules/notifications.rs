//! Decides which queues get the notification of an event. The leader checks the recipient's role
//! when it sends the message.

use trainyard_proto::v1::{Job, JobNotifications, NotificationEvent as Event, Subscription};
use trainyard_shared::job::notifications::{DEFAULT_EVENTS, subscriber};
use trainyard_store::v1::TimeLimitWarning;

use crate::model::job::{is_node_test, workspace_of};
use crate::state::State;

/// The notifications that a job asks for.
pub(crate) fn wanted(job: &Job) -> Option<&JobNotifications> {
    job.spec.as_ref()?.notifications.as_deref()
}

impl State {
    /// Names of the queues that ask for one of these events of the job. Each name appears once.
    pub(crate) fn job_recipients(&self, job: &Job, events: &[Event]) -> Vec<String> {
        if is_node_test(job) {
            return Vec::new();
        }
        let asks = |it: &Subscription| it.events().any(|event| events.contains(&event));
        let workspace = workspace_of(&job.name);
        let watches = |it: &Subscription| [workspace, "workspaces/-"].contains(&&*it.workspace);
        let wide = self.notifications.wide();
        let mut chosen: Vec<&Subscription> = wide.filter(|it| watches(it) && asks(it)).collect();
        let mut names = Vec::new();
        // The user's name may belong to another person by now.
        if !self.is_orphan(job) {
            let named = wanted(job).filter(|it| {
                if it.events.is_empty() {
                    DEFAULT_EVENTS.iter().any(|event| events.contains(event))
                } else {
                    it.events().any(|event| events.contains(&event))
                }
            });
            let named = named.map_or(&[][..], |it| &it.to);
            chosen.extend(self.notifications.subscriptions_of(&job.user).filter(|it| {
                let is_named = named
                    .iter()
                    .any(|to| it.name.rsplit('/').next() == Some(to));
                is_named || it.workspace.is_empty() && asks(it)
            }));
            // The case of a domain has no meaning.
            let normal = |to: &str| {
                let (name, domain) = to.split_once('@')?;
                Some(format!("{name}@{}", domain.to_ascii_lowercase()))
            };
            for address in named.iter().filter_map(|to| normal(to)) {
                let mut own = chosen.iter().filter(|it| subscriber(&it.name) == job.user);
                if !own.any(|it| normal(&it.destination).as_ref() == Some(&address)) {
                    names.push(format!("users/{}/addresses/{address}", job.user));
                }
            }
        }
        names.extend(chosen.iter().map(|it| it.name.clone()));
        names.sort_unstable();
        names.dedup();
        names
    }

    /// The subscriptions to the problems of nodes.
    pub(crate) fn node_recipients(&self) -> impl Iterator<Item = &Subscription> {
        let wide = self.notifications.wide();
        wide.filter(|it| it.events().any(|event| event == Event::Node))
    }

    /// Whether this warning, or a later one for the same attempt and limit, was already given.
    pub(crate) fn was_warned(&self, warning: &TimeLimitWarning) -> bool {
        let last = self.notifications.warnings.get(&warning.job);
        last.is_some_and(|it| {
            (it.epoch, it.limit_s) == (warning.epoch, warning.limit_s)
                && it.percent >= warning.percent
        })
    }
}

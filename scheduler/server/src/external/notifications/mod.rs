//! Sends notifications by webhook and email, and keeps the state of the deliveries that are
//! failing.
//!
//! The core queues the messages, and `leader::loops::notifications` takes them from their queues. A
//! webhook's URL and signing key must never reach a log, an error or a response to another user.
//!
//! | Failed delivery | Result |
//! |---|---|
//! | The destination is down: no response within 10 seconds, a redirect, HTTP 408, 429 or 502 to 504, or SMTP 421, 454 or 530 to 538 | The queue waits, and the message is retried after 1 second. The pause doubles up to 5 minutes, and follows a `Retry-After` in seconds up to that limit. A successful `notification test` ends the pause |
//! | The destination rejects the message: HTTP 400, 413 or 422, or SMTP 550 to 553 | Later messages are sent. The message is dropped after three attempts |
//! | Any other HTTP 4xx or SMTP 5xx | Later messages are sent. The message is retried, and dropped once the destination has refused it three times while accepting others |
//! | Any other HTTP 5xx or SMTP 4xx | Later messages are sent, and the message is retried |

pub(crate) mod content;
mod email;
pub(crate) mod failure;
pub(crate) mod rate;
pub(crate) mod retries;
mod summary;
mod webhook;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use prost_types::Timestamp;
use tokio::sync::Notify;
use trainyard_core::State;
use trainyard_proto::v1::NotificationChannel as Channel;
use trainyard_runtime::daemon::prometheus::Page;
use trainyard_runtime::daemon::proxy::Connector;
use trainyard_runtime::daemon::trust::read_ca;
use trainyard_shared::text::{plural, time};

use crate::config::NotificationsConfig;
use crate::external::http_client::HttpClient;
use crate::secrets::Keyring;
use content::Content;
use email::Mailer;
use failure::Failure;
use rate::Rates;

/// How long one attempt to deliver a message may take.
const DEADLINE: Duration = Duration::from_secs(10);
/// For how many seconds `trainyard status` reports a dropped message.
const DROP_SHOWN_S: i64 = 86_400;
/// Most failing destinations that `trainyard status` names.
const MAX_NAMED: usize = 5;

/// Where the messages of a queue go. It has no `Debug`, because it holds secrets.
pub(crate) enum Destination {
    Webhook { url: String, key: String },
    Slack { url: String },
    Email(String),
}

impl Destination {
    /// The destination of a queue or a subscription.
    pub(crate) fn of(state: &State, keyring: &Keyring, queue: &str) -> Result<Self, Failure> {
        if let [_, _, "addresses", address] = queue.split('/').collect::<Vec<_>>()[..] {
            return Ok(Self::Email(address.to_owned()));
        }
        let subscription = state.subscription(queue);
        let subscription =
            subscription.ok_or_else(|| Failure::new("the subscription was deleted"))?;
        if subscription.channel() == Channel::Email {
            return Ok(Self::Email(subscription.destination));
        }
        let opened = keyring.open(state.sealed_secrets(queue).unwrap_or_default());
        let mut values = opened.map_err(Failure::new)?.variables.into_iter();
        let (url, key) = (values.next().unwrap_or_default(), values.next());
        Ok(match key {
            Some(key) => Self::Webhook { url, key },
            None => Self::Slack { url },
        })
    }
}

/// Delivers notifications, and tracks the deliveries that are failing.
#[derive(Default)]
pub struct Notifier {
    config: NotificationsConfig,
    http: Option<HttpClient>,
    mailer: Option<Mailer>,
    /// The last error of each queue that has a message which is being retried.
    failing: Mutex<BTreeMap<String, String>>,
    /// The users whose test message is on its way.
    testing: Mutex<BTreeSet<String>>,
    rates: Mutex<Rates>,
    /// A test message was delivered, so a destination that was down works again.
    recovered: Notify,
}

impl std::fmt::Debug for Notifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Notifier").finish_non_exhaustive()
    }
}

/// Runs a function when it is dropped.
pub(crate) struct OnDrop<F: FnMut()>(pub(crate) F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}

impl Notifier {
    /// Reads the files that the settings name. Without settings, it does nothing.
    ///
    /// # Errors
    /// The setting that cannot be used, and why.
    pub fn new(config: &NotificationsConfig) -> Result<Self, String> {
        let of_ca = |why: String| format!("notifications.ca: {why}");
        let roots = config.ca.as_deref().map(read_ca).transpose();
        let roots = roots.map_err(of_ca)?.unwrap_or_default();
        let route = Connector::new(config.proxy.as_ref(), &config.no_proxy);
        let http =
            (!config.allowed_webhooks.is_empty()).then(|| HttpClient::new(&roots, route, DEADLINE));
        Ok(Self {
            config: config.clone(),
            http: http.transpose().map_err(of_ca)?,
            mailer: Mailer::new(config, &roots, DEADLINE)?,
            ..Self::default()
        })
    }

    /// Tries once to deliver a message. The destination must still be allowed.
    pub(crate) async fn send(
        &self,
        destination: &Destination,
        content: &Content,
        now: &Timestamp,
    ) -> Result<(), Failure> {
        let (url, key) = match destination {
            Destination::Webhook { url, key } => (url, Some(key.as_str())),
            Destination::Slack { url } => (url, None),
            Destination::Email(address) => {
                self.config.allow_email(address).map_err(Failure::new)?;
                let mailer = self.mailer.as_ref();
                let mailer = mailer.ok_or_else(|| Failure::new("no mail server is configured"))?;
                return mailer.send(address, content).await;
            }
        };
        let url = self.config.allow_webhook(url).map_err(Failure::new)?;
        let http = self.http.as_ref();
        let http = http.ok_or_else(|| Failure::new("no webhooks are allowed"))?;
        webhook::send(http, &url, key, content, now).await
    }

    /// The messages that each user has caused in the last hour.
    pub(crate) fn rates(&self) -> MutexGuard<'_, Rates> {
        self.rates.lock()
    }

    /// Reserves the user's one test at a time, until the result is dropped. `None` if another test
    /// is running.
    pub(crate) fn start_test<'a>(&'a self, user: &'a str) -> Option<OnDrop<impl FnMut() + 'a>> {
        let is_free = self.testing.lock().insert(user.to_owned());
        is_free.then(|| {
            OnDrop(move || {
                self.testing.lock().remove(user);
            })
        })
    }

    /// Records why a queue is being retried, or with `None` that it no longer is.
    pub(crate) fn set_error(&self, queue: &str, error: Option<&str>) {
        let mut failing = self.failing.lock();
        match error {
            Some(error) => failing.insert(queue.to_owned(), error.to_owned()),
            None => failing.remove(queue),
        };
    }

    /// Records that a test message has reached the destination of a queue.
    pub(crate) fn recover(&self, queue: &str) {
        self.set_error(queue, None);
        self.recovered.notify_waiters();
    }

    /// Waits until a test message has reached the destination of a failing queue.
    pub(crate) async fn recovery_of(&self, queue: &str) {
        loop {
            let recovered = self.recovered.notified();
            if self.error(queue).is_none() {
                return;
            }
            recovered.await;
        }
    }

    /// Why a queue is being retried.
    pub(crate) fn error(&self, queue: &str) -> Option<String> {
        self.failing.lock().get(queue).cloned()
    }

    /// The leader's warnings for `trainyard status`.
    pub(crate) fn warnings(&self, state: &State, now: &Timestamp) -> Vec<String> {
        let failing = self.failing.lock();
        let named = failing.iter().take(MAX_NAMED).map(|(queue, error)| {
            format!("notifications for {queue} are not being delivered, and are retried: {error}")
        });
        let mut warnings: Vec<String> = named.collect();
        if failing.len() > MAX_NAMED {
            let more = plural::count((failing.len() - MAX_NAMED) as u64, "more destination");
            warnings.push(format!("notifications for {more} are not being delivered: see `trainyard notification list --all`"));
        }
        let (totals, _) = state.notification_totals();
        if let Some(last) = totals
            .drop_time
            .filter(|it| now.seconds - it.seconds < DROP_SHOWN_S)
        {
            warnings.push(format!(
                "notifications were dropped, most recently at {} ({} in total): see `trainyard notification list --all`",
                time::readable(&last),
                totals.dropped
            ));
        }
        warnings
    }

    /// The leader's metrics.
    pub(crate) fn write_metrics(&self, page: &mut Page, state: &State) {
        let (totals, pending) = state.notification_totals();
        page.gauge(
            "trainyard_notifications_pending",
            "Notifications that are waiting for delivery.",
        )
        .is(pending);
        page.gauge(
            "trainyard_notification_destinations_failing",
            "Destinations whose last delivery failed and is being retried.",
        )
        .is(self.failing.lock().len());
        // The count continues after a change of leader.
        page.counter(
            "trainyard_notifications_delivered_total",
            "Notifications that were delivered.",
        )
        .is(totals.delivered);
        // The count continues after a change of leader.
        page.counter(
            "trainyard_notifications_dropped_total",
            "Notifications that were dropped: there was no room for a summary, they were too old, or the destination rejected them.",
        )
        .is(totals.dropped);
    }
}

//! `NotificationService`, and the check of the recipients that a new job names.

use std::sync::Arc;
use std::time::Instant;

use ring::rand::{SecureRandom as _, SystemRandom};
use tonic::{Request, Response, Status};
use trainyard_core::access::Need;
use trainyard_grpc::notification_service_server::NotificationService;
use trainyard_proto::v1::{
    CreateSubscriptionRequest, CreateSubscriptionResponse, DeleteSubscriptionRequest, JobSpec,
    ListSubscriptionsRequest, ListSubscriptionsResponse, NotificationChannel as Channel,
    NotificationEvent as Event, Role, Subscription, TestSubscriptionRequest,
    TestSubscriptionResponse,
};
use trainyard_shared::job::notifications::{DEFAULT_EVENTS, subscriber, subscription_name};
use trainyard_shared::names::{UserName, WorkspaceName, last_segment};
use trainyard_shared::text::plural;
use trainyard_store::v1::{self as store, Notification, SecretValues, command::Kind};

use super::fields::{check_request_id, child, name, required};
use super::resource;
use crate::auth;
use crate::context::{Context, new_uid};
use crate::external::notifications::Destination;
use crate::external::notifications::content::Content;
use crate::external::notifications::rate::{Counter, TESTS_PER_HOUR};
use crate::rpc::status;

/// Implements `NotificationService`.
#[derive(Debug, Clone)]
pub struct Subscriptions(pub Arc<Context>);

#[tonic::async_trait]
impl NotificationService for Subscriptions {
    async fn create_subscription(
        &self,
        request: Request<CreateSubscriptionRequest>,
    ) -> Result<Response<CreateSubscriptionResponse>, Status> {
        let (context, request) = (&self.0, request.into_inner());
        let user: UserName = name("parent", &request.parent)?;
        let name = child(
            "subscription_id",
            subscription_name(&user, &request.subscription_id),
        )?;
        check_request_id(&request.request_id)?;
        let wanted = required("subscription", request.subscription)?;
        let events = checked_events(context, &user, &wanted)?;
        let (destination, secrets) = checked_destination(context, &wanted)?;
        let command = store::CreateSubscription {
            subscription: Some(Subscription {
                name: name.clone(),
                uid: new_uid(),
                channel: wanted.channel,
                destination,
                events,
                workspace: wanted.workspace,
                origin: auth::origin(context, Some(user.id())),
                ..Subscription::default()
            }),
            request_id: request.request_id,
            secrets,
        };
        context.propose(Kind::CreateSubscription(command)).await?;
        // A repeated request gets the key of the first one.
        let state = context.state();
        let signing_key = match Destination::of(&state, &context.secrets, &name) {
            Ok(Destination::Webhook { key, .. }) => key,
            _ => String::new(),
        };
        let subscription = state
            .subscription(&name)
            .ok_or_else(|| status::not_found(&name))?;
        Ok(Response::new(CreateSubscriptionResponse {
            subscription: Some(subscription),
            signing_key,
        }))
    }

    async fn list_subscriptions(
        &self,
        request: Request<ListSubscriptionsRequest>,
    ) -> Result<Response<ListSubscriptionsResponse>, Status> {
        self.0.catch_up(request.metadata()).await?;
        let parent = request.into_inner().parent;
        if parent != "users/-" {
            name::<UserName>("parent", &parent)?;
        }
        let mut subscriptions = self.0.state().subscriptions(subscriber(&parent));
        for it in &mut subscriptions {
            let source = (self.0.state()).check_subscription_source(it, &auth::present(&self.0));
            let error = source.err().map(|lapsed| lapsed.0);
            it.last_error = error
                .or_else(|| self.0.notifier.error(&it.name))
                .unwrap_or_default();
        }
        Ok(Response::new(ListSubscriptionsResponse { subscriptions }))
    }

    async fn delete_subscription(
        &self,
        request: Request<DeleteSubscriptionRequest>,
    ) -> Result<Response<()>, Status> {
        let command = resource::deletion(checked_name(request.into_inner().name)?, String::new());
        self.0.propose(Kind::DeleteSubscription(command)).await?;
        Ok(Response::new(()))
    }

    async fn test_subscription(
        &self,
        request: Request<TestSubscriptionRequest>,
    ) -> Result<Response<TestSubscriptionResponse>, Status> {
        let (context, notifier) = (&self.0, &self.0.notifier);
        context.catch_up(request.metadata()).await?;
        let name = checked_name(request.into_inner().name)?;
        if context.state().subscription(&name).is_none() {
            return Err(status::not_found(&name));
        }
        let Some(_turn) = notifier.start_test(subscriber(&name)) else {
            let text = "another test message of this user is being sent; wait for its result";
            return Err(status::precondition("TEST_RUNNING", &name, text));
        };
        let user = subscriber(&name);
        let taken = (notifier.rates()).take(user, Counter::Tests, TESTS_PER_HOUR, Instant::now());
        taken.map_err(|wait| {
            let text = format!(
                "{user} has sent {TESTS_PER_HOUR} test messages in the last hour, which is the maximum; try again in {}",
                plural::count(wait.as_secs() / 60 + 1, "minute")
            );
            status::precondition("TOO_MANY_TESTS", &name, text)
        })?;
        let now = context.clock.now();
        let message = Notification {
            time: Some(now),
            user: subscriber(&name).to_owned(),
            ..Notification::default()
        };
        let destination = Destination::of(&context.state(), &context.secrets, &name);
        let sent = match destination {
            Ok(to) => {
                notifier
                    .send(&to, &Content::new(&name, message, ""), &now)
                    .await
            }
            Err(failure) => Err(failure),
        };
        if sent.is_ok() {
            notifier.recover(&name);
        }
        let error = sent.err().map_or_else(String::new, |it| it.reason);
        Ok(Response::new(TestSubscriptionResponse { error }))
    }
}

fn checked_name(text: String) -> Result<String, Status> {
    let form = || status::invalid_field("name", "must have the form users/USER/subscriptions/NAME");
    let (user, id) = text.split_once("/subscriptions/").ok_or_else(form)?;
    child("name", subscription_name(&name("name", user)?, id))
}

/// The events in order, if the user may be told of them.
fn checked_events(
    context: &Context,
    user: &UserName,
    wanted: &Subscription,
) -> Result<Vec<i32>, Status> {
    let require = |need, resource| auth::authorize(context, user.id(), need, resource);
    require(Need::AnyRole, "")?;
    let mut events = wanted.events.clone();
    events.sort_unstable();
    events.dedup();
    if events
        .iter()
        .any(|it| matches!(Event::try_from(*it), Ok(Event::Unspecified) | Err(_)))
    {
        return Err(status::invalid_field(
            "subscription.events",
            "contains an unknown event",
        ));
    }
    if events.contains(&Event::Node.into()) {
        require(Need::Role(Role::Operator), "")?;
    }
    match wanted.workspace.as_str() {
        "" => {}
        _ if events.is_empty() => {
            let text = "a subscription to a workspace needs at least one event";
            return Err(status::invalid_field("subscription.events", text));
        }
        "workspaces/-" => require(Need::Role(Role::Reader), "")?,
        workspace => {
            name::<WorkspaceName>("subscription.workspace", workspace)?;
            require(Need::Role(Role::Reader), workspace)?;
            if context.state().workspace(workspace).is_none() {
                return Err(status::not_found(workspace));
            }
        }
    }
    Ok(events)
}

/// The destination as it is shown, and the encrypted URL and signing key of a webhook.
fn checked_destination(
    context: &Context,
    wanted: &Subscription,
) -> Result<(String, Vec<u8>), Status> {
    let config = &context.config.notifications;
    let invalid = |why| status::invalid_field("subscription.destination", why);
    let key = match wanted.channel() {
        Channel::Unspecified => {
            return Err(status::invalid_field(
                "subscription.channel",
                "must be webhook, slack or email",
            ));
        }
        Channel::Email => {
            config.allow_email(&wanted.destination).map_err(invalid)?;
            return Ok((wanted.destination.clone(), Vec::new()));
        }
        Channel::Slack => None,
        Channel::Webhook => {
            let mut key = [0; 32];
            let filled = SystemRandom::new().fill(&mut key);
            filled
                .map_err(|_| status::internal("the operating system returned no random bytes"))?;
            Some(hex::encode(key))
        }
    };
    let url = config.allow_webhook(&wanted.destination).map_err(invalid)?;
    let values = SecretValues {
        variables: std::iter::once(url.to_string()).chain(key).collect(),
        ..SecretValues::default()
    };
    Ok((
        url.origin().ascii_serialization(),
        context.secrets.seal_or_refuse(&values)?,
    ))
}

/// Fills in the default events and recipients of a new job, and refuses recipients that cannot be
/// reached.
pub(super) fn complete(context: &Context, user: &str, spec: &mut JobSpec) -> Result<(), Status> {
    let Some(wanted) = &mut spec.notifications else {
        return Ok(());
    };
    let config = &context.config.notifications;
    let invalid = |why: String| status::invalid_field("notifications.to", why);
    let own = context.state().subscriptions(user);
    if wanted.events.is_empty() {
        wanted.events = DEFAULT_EVENTS.map(i32::from).to_vec();
    }
    if wanted.to.is_empty() {
        let personal = own.iter().filter(|it| it.workspace.is_empty());
        let personal = personal.filter(|it| it.events().all(|event| event != Event::Node));
        wanted.to = personal
            .map(|it| last_segment(&it.name).to_owned())
            .collect();
    }
    if wanted.to.is_empty() {
        let address = match &config.default_email_domain {
            Some(domain) if !user.contains('@') => format!("{user}@{domain}"),
            _ => user.to_owned(),
        };
        config.allow_email(&address).map_err(|_| {
            invalid(format!(
                "{user} has no default destination; name one with --notify-to, or create one with `trainyard notification create`"
            ))
        })?;
        wanted.to.push(address);
    }
    for to in &mut wanted.to {
        // `--mail-user` takes user names. In other jobs, an unknown name is more likely a
        // misspelled subscription.
        if let Some(domain) = &config.default_email_domain
            && (spec.slurm_settings.is_some() || to == user)
            && !to.contains('@')
            && own.iter().all(|it| last_segment(&it.name) != to)
        {
            *to = format!("{to}@{domain}");
        }
        if to.contains('@') {
            config.allow_email(to).map_err(invalid)?;
        } else if own.iter().all(|it| last_segment(&it.name) != to) {
            return Err(invalid(format!(
                "{user} has no subscription {to}; `trainyard notification list` shows the existing names"
            )));
        }
    }
    Ok(())
}

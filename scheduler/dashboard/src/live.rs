//! Notifies an open page that its resources have changed. The page then fetches itself again, so
//! there is only one way to render it.
//!
//! A stream holds one watch and buffers at most one event. Notifications are rate-limited, however
//! many changes there are.

use std::time::Duration;

use axum::extract::Query;
use axum::response::Html;
use axum::response::sse::{Event, KeepAlive, Sse};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use trainyard_http::Calls;
use trainyard_proto::v1::{WatchEvent, WatchEventType, WatchRequest};
use trainyard_runtime::daemon::spawn;

use crate::auth::visitor::Visitor;

/// Bounds of the interval between notifications, in seconds.
const PAUSE: (u64, u64) = (2, 60);
/// The browser's reconnection delay.
const RETRY: Duration = Duration::from_secs(2);

/// A server-sent event stream.
pub(crate) type Events =
    Sse<axum::response::sse::KeepAliveStream<ReceiverStream<Result<Event, !>>>>;

/// Wraps a channel as a server-sent event stream with keep-alives.
pub(crate) fn events(events: mpsc::Receiver<Result<Event, !>>) -> Events {
    Sse::new(ReceiverStream::new(events))
        .keep_alive(KeepAlive::new().interval(Duration::from_secs(15)))
}

/// A page's notification stream. `on` gives resource name prefixes, and `every` the minimum seconds
/// between notifications.
pub(crate) async fn stream(visitor: Visitor, Query(query): Query<Vec<(String, String)>>) -> Events {
    let every = query.iter().find(|(key, _)| key == "every");
    let every = every.and_then(|(_, seconds)| seconds.parse().ok());
    let pause = Duration::from_secs(every.unwrap_or(PAUSE.0).clamp(PAUSE.0, PAUSE.1));
    let prefixes = query.into_iter().filter(|(key, _)| key == "on");
    let prefixes = prefixes.map(|(_, prefix)| prefix).collect();
    let (sender, receiver) = mpsc::channel(1);
    spawn::spawn(async move {
        let gone = sender.clone();
        tokio::select! {
            () = gone.closed() => {}
            // The browser comes back, to this member or another.
            _ = tell(visitor.calls(), prefixes, pause, sender) => {}
        }
    });
    events(receiver)
}

/// The banner about missing schedulers, which every open page polls. It needs no leader.
pub(crate) async fn schedulers(visitor: Visitor) -> Html<String> {
    Html(crate::view::schedulers::banner(&visitor).into_string())
}

async fn tell(
    calls: Calls,
    prefixes: Vec<String>,
    pause: Duration,
    page: mpsc::Sender<Result<Event, !>>,
) -> Result<(), Status> {
    let mut client = calls.watches();
    let mut name = "begin";
    loop {
        let request = WatchRequest {
            prefixes: prefixes.clone(),
            ..WatchRequest::default()
        };
        let mut changes = client.watch(request).await?.into_inner();
        // Wait until the watch is established, so that it reports every change after the page's
        // next fetch.
        changes.message().await?;
        // A browser drops an event that has no data.
        let event = Event::default().event(name).data(name).retry(RETRY);
        if page.send(Ok(event)).await.is_err() {
            return Ok(());
        }
        tokio::time::sleep(pause).await;
        while changes
            .message()
            .await?
            .is_some_and(|event| is_silence(&event))
        {}
        name = "change";
    }
}

fn is_silence(event: &WatchEvent) -> bool {
    event.r#type() == WatchEventType::Progress
}

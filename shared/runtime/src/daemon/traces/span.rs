//! Builds spans. Their texts and lists are limited in size, which limits the memory of the export
//! queue.

use std::ops::Deref;
use std::time::{SystemTime, UNIX_EPOCH};

use opentelemetry_proto::tonic::common::v1::{AnyValue, ArrayValue, KeyValue, any_value};
use opentelemetry_proto::tonic::trace::v1::span::{Event, Link, SpanKind};
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{self as otlp, Status};
use prost_types::Timestamp;

use super::ids::{Context, SpanId, TraceId};

/// In bytes.
const TEXT_MAX: usize = 1_024;
/// In items.
const LIST_MAX: usize = 128;

/// A time in nanoseconds since 1970.
#[must_use]
pub fn nanos(time: &Timestamp) -> u64 {
    let seconds = u64::try_from(time.seconds).unwrap_or_default();
    let nanos = u64::try_from(time.nanos).unwrap_or_default();
    seconds.saturating_mul(1_000_000_000).saturating_add(nanos)
}

/// The host's time in nanoseconds since 1970.
#[must_use]
pub fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    u64::try_from(since.unwrap_or_default().as_nanos()).unwrap_or(u64::MAX)
}

/// A span of a trace. It reads as OTLP's message.
#[derive(Debug, Clone, PartialEq)]
pub struct Span(pub(super) otlp::Span);

/// The value of an attribute.
#[derive(Debug)]
pub struct Value(any_value::Value);

impl Deref for Span {
    type Target = otlp::Span;

    fn deref(&self) -> &otlp::Span {
        &self.0
    }
}

impl Span {
    /// `start` and `end` are in nanoseconds since 1970. A span without a parent is the root.
    #[must_use]
    pub fn new(
        trace: TraceId,
        id: SpanId,
        parent: Option<SpanId>,
        name: impl Into<String>,
        (start, end): (u64, u64),
    ) -> Self {
        Self(otlp::Span {
            trace_id: trace.to_bytes(),
            span_id: id.to_bytes(),
            parent_span_id: parent.map(SpanId::to_bytes).unwrap_or_default(),
            name: name.into(),
            kind: SpanKind::Internal.into(),
            start_time_unix_nano: start,
            // The times may come from two hosts, or from a clock that was set back.
            end_time_unix_nano: end.max(start),
            ..otlp::Span::default()
        })
    }

    /// Adds an attribute, unless its value is an empty string.
    #[must_use]
    pub fn with(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.0.attributes.extend(attribute(key, value));
        self
    }

    /// Adds an event at `time`, in nanoseconds since 1970.
    #[must_use]
    pub fn with_event(mut self, time: u64, name: &str) -> Self {
        self.0.events.push(Event {
            time_unix_nano: time,
            name: cut(name.to_owned()),
            ..Event::default()
        });
        self
    }

    /// Adds a link to a span of another trace.
    #[must_use]
    pub fn linked(mut self, trace: TraceId, span: SpanId) -> Self {
        self.0.links.push(Link {
            trace_id: trace.to_bytes(),
            span_id: span.to_bytes(),
            ..Link::default()
        });
        self
    }

    /// Makes this a server span, and a child of the caller's span if there is one.
    #[must_use]
    pub fn answering(mut self, parent: Option<Context>) -> Self {
        self.0.kind = SpanKind::Server.into();
        if let Some(parent) = parent {
            self.0.trace_id = parent.trace.to_bytes();
            self.0.parent_span_id = parent.span.to_bytes();
        }
        self
    }

    /// Marks the span as failed, with a stable error code and a message.
    #[must_use]
    pub fn failed(mut self, code: &str, message: &str) -> Self {
        self.0.status = Some(Status {
            message: cut(message.to_owned()),
            code: StatusCode::Error.into(),
        });
        self.with("error.type", code)
    }
}

/// An attribute, unless its text is empty.
pub(super) fn attribute(key: &str, value: impl Into<Value>) -> Option<KeyValue> {
    let Value(value) = value.into();
    let is_empty = matches!(&value, any_value::Value::StringValue(text) if text.is_empty());
    (!is_empty).then(|| KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue { value: Some(value) }),
        ..KeyValue::default()
    })
}

fn cut(mut text: String) -> String {
    if text.len() > TEXT_MAX {
        text.truncate(text.floor_char_boundary(TEXT_MAX));
        text.push('…');
    }
    text
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self(any_value::Value::StringValue(cut(text.to_owned())))
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self(any_value::Value::StringValue(cut(text)))
    }
}

impl From<bool> for Value {
    fn from(value: bool) -> Self {
        Self(any_value::Value::BoolValue(value))
    }
}

impl From<i32> for Value {
    fn from(value: i32) -> Self {
        Self(any_value::Value::IntValue(value.into()))
    }
}

impl From<u32> for Value {
    fn from(value: u32) -> Self {
        Self(any_value::Value::IntValue(value.into()))
    }
}

impl From<usize> for Value {
    fn from(value: usize) -> Self {
        Self(any_value::Value::IntValue(
            i64::try_from(value).unwrap_or(i64::MAX),
        ))
    }
}

impl From<Vec<&str>> for Value {
    fn from(texts: Vec<&str>) -> Self {
        let texts = texts.into_iter().take(LIST_MAX);
        let values = texts.map(|text| AnyValue {
            value: Some(Self::from(text).0),
        });
        Self(any_value::Value::ArrayValue(ArrayValue {
            values: values.collect(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_span_has_no_negative_duration_and_no_long_text() {
        let (trace, id) = (TraceId::of("job"), SpanId::of_job("job"));
        let span = Span::new(trace, id, None, "job", (5, 3))
            .with("nothing", "")
            .failed("JobFailed", &"ü".repeat(TEXT_MAX));
        assert_eq!(span.end_time_unix_nano, 5);
        let keys: Vec<&str> = span.attributes.iter().map(|a| a.key.as_str()).collect();
        assert_eq!(keys, ["error.type"]);
        assert!(span.0.status.unwrap().message.len() <= TEXT_MAX + 3);
    }
}

//! OpenTelemetry traces of jobs: deterministic IDs, and export to a collector.
//!
//! A job's trace ID is the job's UUID, and span IDs are derived from facts that schedulers and
//! agents already have. The daemons therefore exchange no trace context, and a new leader continues
//! the same trace. Nothing ever waits for the collector: see [`Traces`]. The daemons decide which
//! spans to create.

#[cfg(any(test, feature = "collector"))]
#[path = "tests/collector.rs"]
pub mod collector;
mod export;
mod ids;
mod settings;
mod span;
mod transport;

pub use export::Traces;
pub use ids::{Context, Ratio, SpanId, TRACEPARENT, TraceId};
pub use settings::{Headers, Settings, Table};
pub use span::{Span, Value, nanos, now};

//! Traces of jobs for a collector of OpenTelemetry: ids that every daemon derives alike, and the way to the collector.
//!
//! The trace of a job has the job's UUID, and its spans have ids that are made of what schedulers and agents know of the job anyway. So they
//! tell each other nothing, and whoever comes to lead goes on with the same trace. Nobody ever waits for a collector: see [`Traces`]. What a
//! span is about is for the daemons to decide.

#[cfg(any(test, feature = "collector"))]
pub mod collector;
mod export;
mod ids;
pub mod otlp;
mod settings;
mod span;
mod transport;

pub use export::Traces;
pub use ids::{Context, Ratio, SpanId, TRACEPARENT, TraceId};
pub use settings::{Headers, Settings, Table};
pub use span::{nanos, now};

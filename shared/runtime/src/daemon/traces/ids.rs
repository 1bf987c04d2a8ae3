//! Trace and span IDs, which every daemon derives from the job in the same way, and the context
//! that programs pass on as `traceparent`.

use std::fmt;

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Deserializer, de};

/// The metadata key that carries a [`Context`]. In upper case, it is the environment variable.
pub const TRACEPARENT: &str = "traceparent";
/// How many low bits of a trace ID are random, according to W3C.
const RANDOM_BITS: u32 = 56;

/// Id of a trace. Never 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TraceId(u128);

impl TraceId {
    /// The trace ID of a job or job array, which has the digits of its UUID.
    #[must_use]
    pub fn of(uid: &str) -> Self {
        let digits: String = uid.chars().filter(|c| *c != '-').collect();
        let id = match u128::from_str_radix(&digits, 16) {
            Ok(id) if digits.len() == 32 => id,
            _ => u128::from_be_bytes(hash(&[uid])),
        };
        Self(id.max(1))
    }

    /// Big-endian, as OTLP requires.
    #[must_use]
    pub fn to_bytes(self) -> Vec<u8> {
        self.0.to_be_bytes().to_vec()
    }
}

impl fmt::Display for TraceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// Id of a span. Never 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SpanId(u64);

impl SpanId {
    /// Derives a span ID from a UUID and the names that identify the span.
    #[must_use]
    pub fn of(uid: &str, part: &[&str]) -> Self {
        let all: Vec<&str> = [uid].into_iter().chain(part.iter().copied()).collect();
        let first = (u128::from_be_bytes(hash(&all)) >> 64) as u64;
        Self(first.max(1))
    }

    /// The root: the job from its submission to its end.
    #[must_use]
    pub fn of_job(uid: &str) -> Self {
        Self::of(uid, &["job"])
    }

    /// The call that created a job or array.
    #[must_use]
    pub fn of_submission(uid: &str) -> Self {
        Self::of(uid, &["submission"])
    }

    /// An attempt of a job, on all its nodes.
    #[must_use]
    pub fn of_attempt(uid: &str, number: u32) -> Self {
        Self::of(uid, &["attempt", &number.to_string()])
    }

    /// Big-endian, as OTLP requires.
    #[must_use]
    pub fn to_bytes(self) -> Vec<u8> {
        self.0.to_be_bytes().to_vec()
    }
}

impl fmt::Display for SpanId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The first half of the SHA-256 of the NUL-terminated texts.
fn hash(texts: &[&str]) -> [u8; 16] {
    let mut all = Vec::new();
    for text in texts {
        all.extend_from_slice(text.as_bytes());
        all.push(0);
    }
    let mut first = [0; 16];
    first.copy_from_slice(&digest(&SHA256, &all).as_ref()[..16]);
    first
}

/// A reference to a parent span: W3C's `traceparent`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Context {
    /// The trace that child spans join.
    pub trace: TraceId,
    /// The parent of those spans.
    pub span: SpanId,
    /// Whether the trace is exported.
    pub is_sampled: bool,
}

impl Context {
    /// Parses a `traceparent`. An invalid one gives `None`, because it must not fail the request.
    #[must_use]
    pub fn read(text: &str) -> Option<Self> {
        let mut parts = text.trim().split('-');
        let version = hex(parts.next(), 2)?;
        let trace = u128::from_str_radix(hex(parts.next(), 32)?, 16).ok()?;
        let span = u64::from_str_radix(hex(parts.next(), 16)?, 16).ok()?;
        let flags = u8::from_str_radix(hex(parts.next(), 2)?, 16).ok()?;
        // Later versions may have more fields.
        let is_whole = version != "ff" && (version != "00" || parts.next().is_none());
        (is_whole && trace != 0 && span != 0).then_some(Self {
            trace: TraceId(trace),
            span: SpanId(span),
            is_sampled: flags & 1 == 1,
        })
    }
}

impl fmt::Display for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flags = u8::from(self.is_sampled);
        write!(f, "00-{}-{}-{flags:02x}", self.trace, self.span)
    }
}

/// Accepts exactly `digits` lower-case hexadecimal digits.
fn hex(part: Option<&str>, digits: usize) -> Option<&str> {
    let is_hex = |c: char| c.is_ascii_digit() || ('a'..='f').contains(&c);
    part.filter(|part| part.len() == digits && part.chars().all(is_hex))
}

/// The fraction of traces that are exported. Sampling depends only on the trace ID, so all daemons
/// agree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ratio(u64);

impl Default for Ratio {
    fn default() -> Self {
        Self(1 << RANDOM_BITS)
    }
}

impl Ratio {
    /// From a number between 0 and 1.
    #[must_use]
    pub fn new(ratio: f64) -> Option<Self> {
        let all = (1_u64 << RANDOM_BITS) as f64;
        // The value is in range, so the cast drops only the fraction.
        (0.0..=1.0)
            .contains(&ratio)
            .then_some(Self((ratio * all) as u64))
    }

    /// Whether this trace is sampled.
    #[must_use]
    pub fn includes(self, trace: TraceId) -> bool {
        let all = 1_u128 << RANDOM_BITS;
        (trace.0 & (all - 1)) >= all - u128::from(self.0)
    }
}

impl<'de> Deserialize<'de> for Ratio {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let ratio = f64::deserialize(deserializer)?;
        Self::new(ratio).ok_or_else(|| {
            de::Error::custom(format!(
                "{ratio} is not a valid ratio; write the fraction of traces to send, from 0 to 1, such as 0.1"
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UID: &str = "3f2b8a1c-9d4e-4f60-8a7b-1c2d3e4f5a6b";

    #[test]
    fn a_trace_has_the_uuid_of_its_job_and_each_part_a_span_of_its_own() {
        let trace = TraceId::of(UID).to_string();
        assert_eq!(trace, "3f2b8a1c9d4e4f608a7b1c2d3e4f5a6b");
        assert_ne!(TraceId::of("no UUID"), TraceId::of("another"));
        let spans = [
            SpanId::of_job(UID),
            SpanId::of_submission(UID),
            SpanId::of_attempt(UID, 1),
            SpanId::of_attempt(UID, 11),
            SpanId::of(UID, &["attempt", "1", "1"]),
            SpanId::of_job("another"),
        ];
        let distinct: std::collections::BTreeSet<_> = spans.iter().collect();
        assert_eq!(distinct.len(), spans.len());
        // Different releases must derive the same IDs.
        assert_eq!(SpanId::of_job(UID).to_string(), "f3f354a4819b5988");
    }

    #[test]
    fn a_valid_traceparent_is_parsed_and_an_invalid_one_ignored() {
        let text = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        let context = Context::read(text).unwrap();
        assert_eq!(
            (context.to_string().as_str(), context.is_sampled),
            (text, true)
        );
        let silent = Context::read(&text.replace("-01", "-00")).unwrap();
        assert!(!silent.is_sampled);
        assert!(Context::read(&format!("{}-more", text.replacen("00-", "01-", 1))).is_some());
        for wrong in [
            "",
            "00",
            "ff-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
            "00-0AF7651916CD43DD8448EB211C80319C-b7ad6b7169203331-01",
            "00-00000000000000000000000000000000-b7ad6b7169203331-01",
            "00-0af7651916cd43dd8448eb211c80319c-0000000000000000-01",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-more",
            "00-+af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
            "00-ü-b7ad6b7169203331-01",
        ] {
            assert_eq!(Context::read(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn a_ratio_samples_its_fraction_and_a_larger_ratio_a_superset() {
        let traces: Vec<TraceId> = (0..10_000)
            .map(|n| TraceId::of(&format!("job {n}")))
            .collect();
        let taken = |ratio: f64| {
            let ratio = Ratio::new(ratio).unwrap();
            let taken = traces.iter().filter(|trace| ratio.includes(**trace));
            taken.copied().collect::<std::collections::BTreeSet<_>>()
        };
        assert_eq!((taken(0.0).len(), taken(1.0).len()), (0, traces.len()));
        let (tenth, half) = (taken(0.1), taken(0.5));
        assert!((900..1_100).contains(&tenth.len()), "{}", tenth.len());
        assert!(tenth.is_subset(&half));
        for wrong in [-0.1, 1.1, f64::NAN] {
            assert_eq!(Ratio::new(wrong), None);
        }
    }
}

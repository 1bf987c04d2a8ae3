//! Explains a failed TLS handshake in one sentence, and logs such failures with a rate limit.

use std::io;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use rustls_pki_types::UnixTime;
use tokio_rustls::rustls::{AlertDescription, CertificateError, Error};
use trainyard_shared::text::time::readable_seconds;

use crate::causes::causes;

/// Refusals that are logged in each interval. The others are counted.
const LOGGED: u32 = 20;
const INTERVAL: Duration = Duration::from_secs(60);

/// The start of the current interval, and its number of refusals.
static RECENT: Mutex<Option<(Instant, u32)>> = Mutex::new(None);

/// What to do about clocks that differ.
const CLOCK: &str = "or the clock of one of the two hosts is wrong: compare them with `date -u`";

/// Explains a TLS error whose own message suggests no fix. Also searches the causes of `error`.
#[must_use]
pub fn explain(error: &(dyn std::error::Error + 'static)) -> Option<String> {
    sentence(cause(error)?)
}

/// Like [`explain`], but only for a certificate that has expired or is not yet valid.
#[must_use]
pub fn explain_time(error: &(dyn std::error::Error + 'static)) -> Option<String> {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    let cause = cause(error)?;
    let is_meant = matches!(
        cause,
        Error::InvalidCertificate(
            Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. }
        )
    );
    is_meant.then(|| sentence(cause)).flatten()
}

fn cause<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a Error> {
    causes(error).find_map(|cause| {
        let of_io = cause.downcast_ref::<io::Error>();
        let inner = || of_io?.get_ref()?.downcast_ref::<Error>();
        cause.downcast_ref::<Error>().or_else(inner)
    })
}

fn sentence(error: &Error) -> Option<String> {
    Some(match error {
        Error::InvalidCertificate(why) => match why {
            CertificateError::ExpiredContext { time, not_after } => format!(
                "the peer's certificate expired at {}, and the time on this host is {}: the peer needs a new certificate, {CLOCK}",
                at(not_after),
                at(time)
            ),
            CertificateError::NotValidYetContext { time, not_before } => format!(
                "the peer's certificate is not valid before {}, and the time on this host is {}: {}",
                at(not_before),
                at(time),
                CLOCK.trim_start_matches("or ")
            ),
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                "the peer's certificate is from another certificate authority: it belongs to another installation, or was issued \
                 before the CA was replaced"
                    .to_owned()
            }
            _ => return None,
        },
        Error::AlertReceived(AlertDescription::CertificateExpired) => format!(
            "the peer reports that this host's certificate is expired or not yet valid: this host needs a new certificate, {CLOCK}"
        ),
        Error::AlertReceived(AlertDescription::UnknownCA) => {
            "the peer does not trust the certificate authority of this host's certificate: they belong to different installations".to_owned()
        }
        _ => return None,
    })
}

fn at(time: &UnixTime) -> String {
    let seconds = i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
    readable_seconds(seconds)
}

/// Logs a failed incoming handshake. `name` is the holder of the rejected certificate.
pub(super) fn log(from: Option<IpAddr>, name: Option<&str>, error: &io::Error) {
    // Port probes only close the connection, and are not logged.
    if error.kind() != io::ErrorKind::InvalidData {
        return;
    }
    let Some(kept_back) = turn(Instant::now()) else {
        return;
    };
    let from = from.map_or_else(String::new, |from| from.to_string());
    let why = explain(error).unwrap_or_else(|| error.to_string());
    let name = name.unwrap_or_default();
    tracing::warn!(from, name, "a TLS connection was refused: {why}");
    if kept_back > 0 {
        tracing::warn!("further TLS connections refused shortly before: {kept_back}");
    }
}

/// `None` if the rate limit is reached. Otherwise the number of suppressed messages to report.
fn turn(now: Instant) -> Option<u32> {
    let mut recent = RECENT.lock().unwrap_or_else(PoisonError::into_inner);
    let (begun, count) = recent.unwrap_or((now, 0));
    if now.duration_since(begun) >= INTERVAL {
        *recent = Some((now, 1));
        return Some(count.saturating_sub(LOGGED));
    }
    *recent = Some((begun, count.saturating_add(1)));
    (count < LOGGED).then_some(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logging_of_refusals_is_rate_limited() {
        let now = Instant::now();
        let logged = (0..1_000).filter_map(|_| turn(now)).count();
        assert_eq!(logged, 20);
        assert_eq!(turn(now + INTERVAL), Some(980));
        assert_eq!(turn(now + INTERVAL), Some(0));
    }

    #[test]
    fn a_wrong_clock_is_named_as_a_cause() {
        let time = UnixTime::since_unix_epoch(Duration::from_secs(7_200));
        let not_before = UnixTime::since_unix_epoch(Duration::from_secs(10_800));
        let early = CertificateError::NotValidYetContext { time, not_before };
        let early = io::Error::new(io::ErrorKind::InvalidData, Error::InvalidCertificate(early));
        let text = explain(&early).unwrap();
        assert!(
            text.contains("1970-01-01 02:00:00 UTC: the clock of one"),
            "{text}"
        );
    }
}

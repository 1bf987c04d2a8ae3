//! Limits the rate of sign-in requests, for each source address and in total.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Requests are counted in periods of this length.
const PERIOD: Duration = Duration::from_secs(10);
/// Enough for sixty users behind one address who wait in the device flow at the same time.
const PER_ADDRESS: u32 = 150;
/// Also bounds the number of addresses that are remembered.
const TOTAL: u32 = 3_000;

/// Counts sign-in requests for each source address and in total.
#[derive(Debug, Default)]
pub struct RateLimit(Mutex<Period>);

#[derive(Debug, Default)]
struct Period {
    end: Option<Instant>,
    total: u32,
    counts: HashMap<Option<IpAddr>, u32>,
}

impl RateLimit {
    /// Counts a request from this address.
    ///
    /// # Errors
    /// The time until requests are accepted again.
    pub fn admit(&self, from: Option<IpAddr>, now: Instant) -> Result<(), Duration> {
        let mut guard = self.0.lock();
        if guard.end.is_none_or(|end| end <= now) {
            *guard = Period::default();
        }
        let Period { end, total, counts } = &mut *guard;
        let left = end.get_or_insert(now + PERIOD).duration_since(now);
        if *total >= TOTAL {
            return Err(left);
        }
        let count = counts.entry(from.map(network)).or_default();
        if *count >= PER_ADDRESS {
            return Err(left);
        }
        *count += 1;
        *total += 1;
        Ok(())
    }
}

/// An IPv6 host can use every address of its /64.
fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() >> 64 << 64).into(),
        v4 @ IpAddr::V4(_) => v4,
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn one_network_does_not_use_up_the_requests_of_others() {
        let (limit, now) = (RateLimit::default(), Instant::now());
        let flood = (0..2 * TOTAL).map(|n| Ipv6Addr::from_bits((1 << 100) | u128::from(n)));
        let admitted = flood.filter(|it| limit.admit(Some((*it).into()), now).is_ok());
        assert_eq!(admitted.count(), PER_ADDRESS as usize);
        let many = (0..2 * TOTAL).map(Ipv4Addr::from_bits);
        let admitted = many.filter(|it| limit.admit(Some((*it).into()), now).is_ok());
        assert_eq!(admitted.count(), (TOTAL - PER_ADDRESS) as usize);
        assert_eq!(limit.admit(None, now), Err(PERIOD));
        assert_eq!(limit.admit(None, now + PERIOD), Ok(()));
    }
}

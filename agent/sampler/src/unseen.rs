//! Finds out whether a loop in the user's code can advance although its variables look the same.

use std::collections::BTreeSet;
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use trainyard_shared::job::samples::Unseen;
use trainyard_shared::job::stall::is_user_frame;

use crate::objects::Objects;
use crate::reach::Reach;

/// Starts of the names of types whose contents are not hashed in full.
const ARRAYS: [&str; 6] = [
    "numpy.ndarr",
    "Tensor\0",
    "Parameter\0",
    "DataFrame\0",
    "array.array",
    "bytearray\0",
];
/// A number is a time if it is within this many seconds of a clock.
const DAY: f64 = 86_400.0;

/// `frames`: those of the thread that runs the loop.
pub(crate) fn among(objects: Objects, reach: &Reach, frames: &[String]) -> Option<Unseen> {
    let read = |clock| Some(Duration::from(clock_gettime(clock).ok()?).as_secs_f64());
    let clocks = [ClockId::CLOCK_REALTIME, ClockId::CLOCK_MONOTONIC].map(read);
    let of_value = |value: &u64| {
        if objects.has_type(*value, &ARRAYS) {
            return Some(Unseen::Array);
        }
        if objects.has_type(*value, &["datetime.da"]) {
            return Some(Unseen::Time);
        }
        let number = objects
            .float(*value)
            .filter(|number| number.fract() != 0.0)?;
        // The monotonic clock starts at boot.
        let is_near = |now: &f64| number > now / 2.0 && (number - now).abs() < DAY;
        let now = clocks.into_iter().flatten().find(is_near)?;
        Some(if number > now {
            Unseen::Deadline
        } else {
            Unseen::Time
        })
    };
    // Only the global variables of the script are read.
    let own = frames.iter().filter(|frame| is_user_frame(frame));
    let files: BTreeSet<_> = own
        .filter_map(|frame| frame.rsplit(['(', ':']).nth(1))
        .collect();
    let hidden = (reach.is_partial || files.len() > 1).then_some(Unseen::Hidden);
    reach.objects.iter().filter_map(of_value).max().or(hidden)
}

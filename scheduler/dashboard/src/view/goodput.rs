//! How GPU-hours were spent, as a bar and in words.

use maud::{Markup, html};
use trainyard_proto::v1::Goodput;

use crate::view::text::amount;
use crate::view::widgets::bar;

/// The parts of goodput: the name that `trainyard usage report` uses, the label, and the colour.
pub(crate) const PARTS: [(&str, &str, &str); 7] = [
    ("productive", "Productive", "good"),
    ("idle", "Idle", "warn"),
    ("startup", "Start-up", "free"),
    ("lost", "Lost", "broken"),
    ("stalled", "Stalled", "stalled"),
    ("unmeasured", "Not measured", "away"),
    ("unknown", "Unknown if saved", "used"),
];

/// The GPU-hours of each of [`PARTS`].
pub(crate) fn parts(goodput: &Goodput) -> [f64; 7] {
    [
        goodput.productive_gpu_hours,
        goodput.idle_gpu_hours,
        goodput.startup_gpu_hours,
        goodput.lost_gpu_hours,
        goodput.stalled_gpu_hours,
        goodput.unmeasured_gpu_hours,
        goodput.unknown_gpu_hours,
    ]
}

/// A bar whose full width stands for `whole` GPU-hours.
pub(crate) fn hours_bar(hours: [f64; 7], whole: f64) -> Markup {
    let scaled = |hours: f64| (hours / whole.max(f64::MIN_POSITIVE) * 1e4) as u64;
    let colours = PARTS.iter().map(|(_, _, colour)| *colour);
    let mut shares: Vec<(&str, u64)> = colours.zip(hours.map(scaled)).collect();
    shares.push(("none", scaled(whole - hours.iter().sum::<f64>())));
    bar(&shares)
}

/// The bar with its legend.
pub(crate) fn split(hours: [f64; 7]) -> Markup {
    let total: f64 = hours.iter().sum();
    html! {
        (hours_bar(hours, total))
        ul.legend { @for ((_, label, colour), hours) in PARTS.iter().zip(hours) {
            @if hours > 0.0 {
                li class=(colour) { (label) " " strong { @if total < 10.0 { (format!("{hours:.3}")) } @else { (amount(hours)) } } " " span.quiet { (format!("({:.0} %)", 100.0 * hours / total)) } }
            }
        } }
    }
}

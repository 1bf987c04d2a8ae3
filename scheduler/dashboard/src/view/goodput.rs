//! How GPU-hours were spent, as a bar and in words.

use maud::{Html, html};

use trainyard_shared::job::goodput::{Part, PerPart};

use crate::view::text::amount;
use crate::view::widgets::bar;

/// The label and the colour of a part.
pub(crate) fn style(part: Part) -> (&'static str, &'static str) {
    match part {
        Part::Productive => ("Productive", "good"),
        Part::Idle => ("Idle", "warn"),
        Part::Startup => ("Start-up", "free"),
        Part::Lost => ("Lost", "broken"),
        Part::Stalled => ("Stalled", "stalled"),
        Part::Unmeasured => ("Not measured", "away"),
        Part::Unknown => ("Unknown if saved", "used"),
    }
}

/// A bar whose full width stands for `whole` GPU-hours.
pub(crate) fn hours_bar(hours: PerPart<f64>, whole: f64) -> Html {
    let scaled = |hours: f64| (hours / whole.max(f64::MIN_POSITIVE) * 1e4) as u64;
    let colours = Part::ALL.into_iter().map(|part| style(part).1);
    let mut shares: Vec<(&str, u64)> = colours.zip(hours.map(scaled)).collect();
    shares.push(("none", scaled(whole - hours.iter().sum::<f64>())));
    bar(&shares)
}

/// The bar with its legend.
pub(crate) fn split(hours: PerPart<f64>) -> Html {
    let total: f64 = hours.iter().sum();
    html! {
        (hours_bar(hours, total))
        ul.legend { @for ((label, colour), hours) in Part::ALL.into_iter().map(style).zip(hours) {
            @if hours > 0.0 {
                li class=(colour) { (label) " " strong { @if total < 10.0 { (format!("{hours:.3}")) } @else { (amount(hours)) } } " " span.quiet { (format!("({:.0} %)", 100.0 * hours / total)) } }
            }
        } }
    }
}

//! Line charts and scatter plots, rendered as SVG on the server so that they need no script. Each line has its own colour and dash
//! pattern, so readers need not distinguish colours.

use maud::{Markup, html};
use trainyard_shared::job::log_metrics::short;

/// Lines that can be told apart.
pub(crate) const LINES: usize = 8;
/// Size of the plane, in units of the drawing.
const WIDTH: f64 = 1_000.0;
const HEIGHT: f64 = 200.0;
/// Above and below the plane, so that lines at its edge are whole.
const EDGE: f64 = 6.0;
/// Marks of an axis, about.
const MARKS: f64 = 4.0;

/// From one value to another.
#[derive(Debug, Clone, Copy)]
struct Range {
    from: f64,
    to: f64,
}

impl Range {
    /// `None` without values.
    fn of(values: impl Iterator<Item = f64>) -> Option<Self> {
        values.fold(None, |range, value| {
            let Range { from, to } = range.unwrap_or(Self {
                from: value,
                to: value,
            });
            Some(Self {
                from: from.min(value),
                to: to.max(value),
            })
        })
    }

    /// Where a value lies, from 0 to 1. With one value alone that is in the middle.
    fn share(self, value: f64) -> f64 {
        let share = (value / 2.0 - self.from / 2.0) / (self.to / 2.0 - self.from / 2.0);
        if share.is_finite() { share } else { 0.5 }
    }

    /// Round numbers in it, each with its place.
    fn marks(self) -> Vec<(f64, String)> {
        let wanted = (self.to - self.from) / MARKS;
        let size = 10_f64.powf(wanted.log10().floor());
        let step = [1.0, 2.0, 5.0, 10.0].map(|times| times * size);
        let step = step.into_iter().find(|step| *step >= wanted);
        let Some(step) = step.filter(|step| step.is_normal()) else {
            return vec![(self.share(self.from), short(self.from))];
        };
        let first = (self.from / step).ceil();
        let marks = (0..10).map(|number| (first + f64::from(number)) * step);
        let marks = marks.take_while(|mark| *mark <= self.to + step / 1e6);
        // Without a minus before a zero.
        marks
            .map(|mark| (self.share(mark), short(mark + 0.0)))
            .collect()
    }

    /// The same for exponents of ten.
    fn decades(self) -> Vec<(f64, String)> {
        let marks = (0..10).map(|number| self.from.ceil() + f64::from(number));
        let marks = marks.take_while(|mark| *mark <= self.to);
        marks
            .map(|mark| (self.share(mark), short(10_f64.powf(mark))))
            .collect()
    }
}

/// Draws lines with their labels. `along` names what goes from left to right; empty: the place in a log.
pub(crate) fn chart(class: &str, lines: &[(&str, &[(f64, f64)])], along: &str) -> Markup {
    let is_finite = |(x, y): &&(f64, f64)| x.is_finite() && y.is_finite();
    let points = || {
        lines
            .iter()
            .flat_map(|(_, points)| points.iter().filter(is_finite))
    };
    let across = Range::of(points().map(|(x, _)| *x));
    let Some((across, up)) = across.zip(Range::of(points().map(|(_, y)| *y))) else {
        return html! { p.quiet { "No data yet." } };
    };
    let place = |(x, y): &(f64, f64)| {
        let (x, y) = (WIDTH * across.share(*x), HEIGHT * (1.0 - up.share(*y)));
        format!("{x:.1},{y:.1}")
    };
    let path = |points: &[(f64, f64)]| {
        let mut places: Vec<String> = points.iter().filter(is_finite).map(place).collect();
        // One point alone makes no line.
        places.extend((places.len() == 1).then(|| places.concat()));
        places.join(" ")
    };
    let marks = if along.is_empty() {
        Vec::new()
    } else {
        across.marks()
    };
    html! {
        figure class=(format!("chart {class}")) {
            (plane(&up.marks(), &marks, html! {
                @for (number, (label, points)) in lines.iter().enumerate() {
                    polyline class=(line(number)) points=(path(points)) { title { (label) } }
                }
            }))
            figcaption {
                @if along.is_empty() { span { "start of the log" } span { "end" } }
                @else { span { (along) " " (short(across.from)) } span { (short(across.to)) } }
            }
        }
    }
}

/// Draws points with their labels, such as the results of jobs by one of their parameters.
pub(crate) fn cloud(points: &[(f64, f64, String)], along: &str) -> Markup {
    // Learning rates go over decades.
    let is_wide = |range: Range| range.from > 0.0 && range.to / range.from > 50.0;
    let Some(plain) = Range::of(points.iter().map(|(x, _, _)| *x)) else {
        return html! {};
    };
    let is_log = is_wide(plain);
    let scaled = |x: f64| if is_log { x.log10() } else { x };
    let across = Range {
        from: scaled(plain.from),
        to: scaled(plain.to),
    };
    let Some(up) = Range::of(points.iter().map(|(_, y, _)| *y)) else {
        return html! {};
    };
    let marks = if is_log {
        across.decades()
    } else {
        across.marks()
    };
    html! {
        figure.chart {
            (plane(&up.marks(), &marks, html! {
                @for (x, y, label) in points {
                    @let (x, y) = (WIDTH * across.share(scaled(*x)), HEIGHT * (1.0 - up.share(*y)));
                    path.dot d=(format!("M{x:.1} {y:.1}h.01")) { title { (label) } }
                }
            }))
            figcaption { span { (along) " " (short(plain.from)) } span { (short(plain.to)) } }
        }
    }
}

/// The axes with their lines, and what is drawn between them.
fn plane(up: &[(f64, String)], across: &[(f64, String)], drawn: Markup) -> Markup {
    let lines = up
        .iter()
        .map(|(share, _)| format!("M0 {:.1}H{WIDTH}", HEIGHT * (1.0 - share)));
    let columns = across
        .iter()
        .map(|(share, _)| format!("M{:.1} 0V{HEIGHT}", WIDTH * share));
    let grid: String = lines.chain(columns).collect();
    // As high as the plane with its edge, so that a number stands beside its line.
    let beside = |share: f64| {
        format!(
            "{:.1}%",
            100.0 * (HEIGHT * (1.0 - share) + EDGE) / (HEIGHT + 2.0 * EDGE)
        )
    };
    html! {
        svg.up aria-hidden="true" { @for (share, text) in up { text x="100%" y=(beside(*share)) { (text) } } }
        svg.plane viewBox=(format!("0 {} {WIDTH} {}", -EDGE, HEIGHT + 2.0 * EDGE)) preserveAspectRatio="none" aria-hidden="true" {
            path.grid d=(grid) {}
            (drawn)
        }
        // The ends stand below.
        svg.across aria-hidden="true" {
            @for (share, text) in across.iter().filter(|(share, _)| (0.2..0.85).contains(share)) {
                text x=(format!("{:.1}%", 100.0 * share)) y="50%" { (text) }
            }
        }
    }
}

/// Class of the line with this number, from 0.
fn line(number: usize) -> String {
    format!("line l{}", number % LINES + 1)
}

/// A short piece of a line, to stand beside its label.
pub(crate) fn sample(number: usize) -> Markup {
    html! {
        svg.sample viewBox="0 0 28 8" width="28" height="8" aria-hidden="true" { path class=(line(number)) d="M1 4H27" {} }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_fill_the_plane_and_odd_values_break_nothing() {
        let falling = [(1.0, 3.0), (2.0, 2.0), (3.0, 1.0)];
        let drawn = chart("", &[("a<b", &falling)], "epoch").into_string();
        assert!(
            drawn.contains("0.0,0.0 500.0,100.0 1000.0,200.0"),
            "{drawn}"
        );
        assert!(
            drawn.contains("epoch 1") && drawn.contains("a&lt;b"),
            "{drawn}"
        );
        for odd in [
            &[(0.0, f64::MAX), (1.0, f64::MIN)][..],
            &[(7.0, 7.0)],
            &[(0.0, 1.0), (1.0, f64::NAN), (2.0, f64::INFINITY)],
            &[(0.0, 1.0), (0.0, 1.0)],
        ] {
            let drawn = chart("", &[("", odd)], "").into_string();
            assert!(!drawn.contains("NaN") && !drawn.contains("inf"), "{drawn}");
        }
        assert!(chart("", &[], "").into_string().contains("No data"));
    }

    #[test]
    fn axes_have_round_numbers() {
        let said = |from, to| -> Vec<String> {
            let marks = Range { from, to }.marks();
            marks.into_iter().map(|(_, text)| text).collect()
        };
        assert_eq!(said(0.0575, 2.3), ["1", "2"]);
        assert_eq!(said(-0.2, 0.21), ["-0.2", "0", "0.2"]);
        assert_eq!(said(1.0, 40.0), ["10", "20", "30", "40"]);
        assert_eq!(said(7.0, 7.0), ["7"]);
        let decades = Range {
            from: -3.5,
            to: -1.0,
        }
        .decades();
        let decades: Vec<&str> = decades.iter().map(|(_, text)| text.as_str()).collect();
        assert_eq!(decades, ["0.001", "0.01", "0.1"]);
    }

    #[test]
    fn a_cloud_has_a_point_for_each_job() {
        let points = [(0.0001, 1.0, "a<b".to_owned()), (0.1, 3.0, "c".to_owned())];
        let drawn = cloud(&points, "LR").into_string();
        assert_eq!(drawn.matches("class=\"dot\"").count(), 2, "{drawn}");
        assert!(
            drawn.contains("a&lt;b") && drawn.contains("LR 1.000e-4"),
            "{drawn}"
        );
        assert!(cloud(&[], "LR").into_string().is_empty());
    }
}

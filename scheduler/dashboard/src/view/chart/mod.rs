//! The chart of all pages: lines, stacked bars or points, rendered as SVG so that it is readable
//! without a script.
//!
//! The figure also carries its data as JSON, from which `assets/chart.js` adds values under the
//! pointer, zoom, log scale and smoothing.

mod scale;

use maud::{Html, html};
use serde_json::{Value, json};

use scale::{DAY, Range, Tick};

/// Series that have a colour of their own.
pub(crate) const LINES: usize = 8;
/// Size of the plane in SVG units.
const WIDTH: f64 = 1_000.0;
const HEIGHT: f64 = 200.0;

/// How values are drawn.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    #[default]
    Lines,
    /// Each x is the start of a bar.
    StackedBars,
    /// A scatter plot without a legend. The x-axis is logarithmic if the values span decades.
    Points,
}

/// What x means.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) enum Axis<'a> {
    /// Unix seconds, shown in the reader's time zone.
    #[default]
    Time,
    /// Unix seconds, shown as dates in UTC.
    Days,
    /// A number with this name.
    Number(&'a str),
    /// An index into these names.
    Categories(&'a [&'a str]),
}

/// What y means.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Unit<'a> {
    /// Any range. The reader can choose a log scale and smoothing.
    #[default]
    Metric,
    /// From zero, with the noun that follows a value.
    Count(&'a str),
    /// From 0 to 100.
    Percent,
    Bytes,
}

/// One line, one layer of bars, or one group of points.
#[derive(Debug, Clone, Default)]
pub(crate) struct Series {
    label: String,
    points: Vec<(f64, f64)>,
    link: Option<String>,
    tone: Option<&'static str>,
    is_filled: bool,
}

impl Series {
    /// `points` are sorted by x. A y that is not finite is a gap.
    pub(crate) fn new(label: impl Into<String>, mut points: Vec<(f64, f64)>) -> Self {
        points.retain(|(x, _)| x.is_finite());
        Self {
            label: label.into(),
            points,
            ..Self::default()
        }
    }

    /// The page that a click leads to.
    pub(crate) fn link(self, address: impl Into<String>) -> Self {
        Self {
            link: Some(address.into()),
            ..self
        }
    }

    /// A colour with a meaning: `used`, `free`, `good`, `warn`, `broken` or `away`.
    pub(crate) fn tone(self, tone: &'static str) -> Self {
        Self {
            tone: Some(tone),
            ..self
        }
    }

    /// Shades the area below the line.
    pub(crate) fn filled(self) -> Self {
        Self {
            is_filled: true,
            ..self
        }
    }

    fn class(&self, number: usize) -> String {
        self.tone
            .map_or_else(|| palette(number), |tone| format!("tone-{tone}"))
    }
}

/// A chart to draw.
#[derive(Debug, Default)]
pub(crate) struct Chart<'a> {
    /// Unique on the page and stable, so that the reader's settings survive an update.
    pub(crate) id: &'a str,
    /// For screen readers.
    pub(crate) title: &'a str,
    pub(crate) kind: Kind,
    pub(crate) x: Axis<'a>,
    pub(crate) unit: Unit<'a>,
    pub(crate) series: Vec<Series>,
    pub(crate) is_large: bool,
    /// The range of x. Default: that of the data.
    pub(crate) span: Option<(f64, f64)>,
}

/// Maps values to the plane.
struct Plane {
    across: Range,
    up: Range,
    /// `across` is a range of exponents.
    is_log: bool,
    /// Width of a bar in units of x.
    bar: f64,
}

impl Plane {
    fn x(&self, x: f64) -> f64 {
        WIDTH * self.across.share(if self.is_log { x.log10() } else { x })
    }

    fn y(&self, y: f64) -> f64 {
        HEIGHT * (1.0 - self.up.share(y))
    }

    /// A line with gaps, or the area below it. A lone point becomes a dot.
    fn path(&self, points: &[(f64, f64)], is_area: bool) -> String {
        let runs = points.split(|(_, y)| !y.is_finite()).filter_map(|run| {
            let (first, last) = (self.x(run.first()?.0), self.x(run.last()?.0));
            let places = run
                .iter()
                .map(|(x, y)| format!("{:.1} {:.1}", self.x(*x), self.y(*y)));
            let line = places.collect::<Vec<_>>().join("L");
            Some(if is_area {
                format!("M{first:.1} {HEIGHT}L{line}L{last:.1} {HEIGHT}Z")
            } else {
                format!("M{line}h.01")
            })
        });
        runs.collect()
    }

    fn bars(&self, series: &Series, below: &[Series]) -> String {
        let bars = series
            .points
            .iter()
            .filter(|(_, y)| y.is_finite())
            .map(|(x, y)| {
                let base = stacked(below, *x);
                let (left, right) = (self.x(x + 0.1 * self.bar), self.x(x + 0.9 * self.bar));
                format!(
                    "M{left:.1} {:.1}H{right:.1}V{:.1}H{left:.1}Z",
                    self.y(base),
                    self.y(base + y)
                )
            });
        bars.collect()
    }
}

/// The height of the bars at `x`.
fn stacked(series: &[Series], x: f64) -> f64 {
    let values = series.iter().filter_map(|series| {
        let at = series
            .points
            .binary_search_by(|(own, _)| own.total_cmp(&x))
            .ok()?;
        series.points.get(at).map(|(_, y)| *y)
    });
    values.filter(|y| y.is_finite()).sum()
}

impl Chart<'_> {
    /// The figure, or a remark if there are no values.
    pub(crate) fn draw(mut self) -> Html {
        let suffix = self.suffix();
        let Some(plane) = self.plane() else {
            return html! { p.quiet.chart-empty { "No data yet." } };
        };
        let on_axis = matches!(self.unit, Unit::Percent | Unit::Bytes);
        let (up, across) = (plane.up.ticks(), self.ticks(&plane));
        let grid = up
            .iter()
            .map(|(share, _)| format!("M0 {:.1}H{WIDTH}", HEIGHT * (1.0 - share)));
        let percent = |share: f64| format!("{:.2}%", 100.0 * share);
        html! {
            figure.chart.large[self.is_large] id=(format!("chart-{}", self.id)) aria-label=(self.title) data-chart=(self.data(&plane, &suffix).to_string()) {
                svg.up aria-hidden="true" {
                    @for (share, label) in &up { text x="100%" y=(percent(1.0 - share)) { (label) @if on_axis { " " (suffix) } } }
                }
                div.plot {
                    svg.plane viewBox=(format!("0 0 {WIDTH} {HEIGHT}")) preserveAspectRatio="none" aria-hidden="true" {
                        path.grid d=(grid.collect::<String>()) {}
                        @for (number, series) in self.series.iter().enumerate() { (self.marks(&plane, number, series)) }
                    }
                }
                svg.across aria-hidden="true" { @for (share, label) in &across { text x=(percent(*share)) y="60%" { (label) } } }
                figcaption {
                    @if self.kind != Kind::Points && (self.series.len() > 1 || self.series.iter().any(|it| it.link.is_some())) {
                        ul.chart-legend {
                            @for (number, series) in self.series.iter().enumerate() {
                                li class=(series.class(number)) { i.swatch {} span { (series.label) } }
                            }
                        }
                    }
                    @if let Axis::Number(name) = self.x { span.axis-name { (name) } }
                }
            }
        }
    }

    /// What follows a value. Bytes are converted to the unit that suits the largest value.
    fn suffix(&mut self) -> String {
        match self.unit {
            Unit::Metric => String::new(),
            Unit::Count(noun) => noun.to_owned(),
            Unit::Percent => "%".to_owned(),
            Unit::Bytes => {
                let peak = Range::of(self.points().map(|(_, y)| y)).map_or(0.0, |it| it.to);
                let mut units = [(1e12, "TB"), (1e9, "GB")].into_iter();
                let (size, name) = units.find(|(size, _)| peak >= *size).unwrap_or((1e6, "MB"));
                for (_, y) in self.series.iter_mut().flat_map(|it| &mut it.points) {
                    *y /= size;
                }
                name.to_owned()
            }
        }
    }

    fn points(&self) -> impl Iterator<Item = (f64, f64)> {
        self.series.iter().flat_map(|it| &it.points).copied()
    }

    fn plane(&self) -> Option<Plane> {
        let mut across = Range::of(self.points().map(|(x, _)| x))?;
        let mut up = Range::of(self.points().map(|(x, y)| match self.kind {
            Kind::StackedBars => stacked(&self.series, x),
            _ => y,
        }))?;
        if self.unit != Unit::Metric {
            let least = if self.unit == Unit::Percent {
                100.0
            } else {
                1.0
            };
            up = Range {
                from: 0.0,
                to: up.to.max(least),
            };
        }
        let is_log =
            self.kind == Kind::Points && across.from > 0.0 && across.to / across.from > 20.0;
        if is_log {
            across = Range {
                from: across.from.log10(),
                to: across.to.log10(),
            };
        }
        let pairs = self
            .series
            .iter()
            .flat_map(|it| it.points.iter().zip(it.points.iter().skip(1)));
        let distances = pairs.map(|(a, b)| b.0 - a.0).filter(|it| *it > 0.0);
        let bar = match self.x {
            Axis::Days => distances.fold(f64::INFINITY, f64::min),
            _ => distances.reduce(f64::min).unwrap_or(1.0),
        };
        let bar = if bar.is_finite() { bar } else { DAY };
        match self.kind {
            Kind::Lines => {}
            Kind::StackedBars => across.to += bar,
            Kind::Points => {
                let part = if matches!(self.x, Axis::Categories(_)) {
                    4.0
                } else {
                    25.0
                };
                let margin = across.to / part - across.from / part;
                across = Range {
                    from: (across.from - margin).max(f64::MIN),
                    to: (across.to + margin).min(f64::MAX),
                };
            }
        }
        let across = self.span.map_or(across, |(from, to)| Range { from, to });
        Some(Plane {
            across,
            up: up.rounded(),
            is_log,
            bar,
        })
    }

    fn ticks(&self, plane: &Plane) -> Vec<Tick> {
        match self.x {
            Axis::Time => plane.across.times(1.0),
            Axis::Days => plane.across.times(DAY),
            Axis::Number(_) if plane.is_log => plane.across.decades(),
            Axis::Number(_) => plane.across.ticks(),
            Axis::Categories(names) => {
                let tick = |(index, name): (u32, &&str)| {
                    (plane.across.share(index.into()), (*name).to_owned())
                };
                (0..).zip(names).map(tick).collect()
            }
        }
    }

    fn marks(&self, plane: &Plane, number: usize, series: &Series) -> Html {
        let path = |is_area| plane.path(&series.points, is_area);
        html! {
            g class=(series.class(number)) {
                title { (series.label) }
                @match self.kind {
                    Kind::Lines => {
                        @if series.is_filled { path.area d=(path(true)) {} }
                        path.line d=(path(false)) {}
                    }
                    Kind::StackedBars => { path.bars d=(plane.bars(series, self.series.get(..number).unwrap_or_default())) {} }
                    Kind::Points => {
                        a href=[&series.link] tabindex="-1" {
                            @for point in &series.points { path.dot d=(plane.path(&[*point], false)) {} }
                        }
                    }
                }
            }
        }
    }

    /// What the script needs to draw the chart again. JSON has `null` for a gap.
    fn data(&self, plane: &Plane, suffix: &str) -> Value {
        let series = self.series.iter().enumerate().map(|(number, it)| {
            json!({ "label": it.label, "points": it.points, "link": it.link, "tone": it.class(number), "filled": it.is_filled })
        });
        let (axis, names) = match self.x {
            Axis::Time => ("time", Vec::new()),
            Axis::Days => ("days", Vec::new()),
            Axis::Number(name) => ("number", vec![name]),
            Axis::Categories(names) => ("categories", names.to_vec()),
        };
        json!({
            "kind": match self.kind { Kind::Lines => "lines", Kind::StackedBars => "bars", Kind::Points => "points" },
            "axis": axis,
            "names": names,
            "span": [plane.across.from, plane.across.to],
            "logX": plane.is_log,
            "bar": plane.bar,
            "unit": match self.unit { Unit::Metric => "metric", Unit::Count(_) => "count", Unit::Percent => "percent", Unit::Bytes => "bytes" },
            "suffix": suffix,
            "series": series.collect::<Vec<_>>(),
        })
    }
}

fn palette(number: usize) -> String {
    format!("tone-{}", number % LINES + 1)
}

/// The colour of the series with this number, to stand beside its label.
pub(crate) fn sample(number: usize) -> Html {
    html! { i class=(format!("swatch {}", palette(number))) {} }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drawn(kind: Kind, unit: Unit<'_>, series: Vec<Series>) -> String {
        let x = Axis::Number("<i>");
        Chart {
            id: "\"",
            kind,
            x,
            unit,
            series,
            ..Chart::default()
        }
        .draw()
        .into_string()
    }

    #[test]
    fn a_line_has_gaps_and_labels_stay_text() {
        let points = vec![(1.0, 3.0), (2.0, 2.0), (2.5, f64::NAN), (3.0, 1.0)];
        let series = vec![Series::new("a\"<b>", points).link("/ui")];
        let text = drawn(Kind::Lines, Unit::Metric, series);
        assert!(
            text.contains("\"M0.0 0.0L500.0 100.0h.01M1000.0 200.0h.01\""),
            "{text}"
        );
        assert!(
            text.contains("[2.5,null]") && text.contains("a&quot;&lt;b&gt;"),
            "{text}"
        );
        assert!(!text.contains("<b>") && !text.contains("<i>"), "{text}");
    }

    #[test]
    fn odd_values_break_nothing() {
        for kind in [Kind::Lines, Kind::StackedBars, Kind::Points] {
            for odd in [
                vec![(0.0, f64::MAX), (1.0, f64::MIN)],
                vec![(f64::MIN, 1.0), (f64::MAX, 5e-324)],
                vec![(7.0, 7.0)],
                vec![(0.0, 1.0), (f64::NAN, 1.0), (2.0, f64::INFINITY)],
            ] {
                let text = drawn(kind, Unit::Metric, vec![Series::new("", odd)]);
                assert!(!text.contains("NaN") && !text.contains("inf"), "{text}");
            }
            assert!(drawn(kind, Unit::Bytes, Vec::new()).contains("No data"));
        }
    }

    #[test]
    fn bars_are_stacked_and_bytes_get_a_unit() {
        let layer = |gb: f64| Series::new("", vec![(0.0, gb * 1e9)]);
        let text = drawn(Kind::StackedBars, Unit::Bytes, vec![layer(1.0), layer(3.0)]);
        assert!(
            text.contains("M100.0 200.0H900.0V150.0") && text.contains("M100.0 150.0H900.0V0.0"),
            "{text}"
        );
        assert!(text.contains(">4 GB<"), "{text}");
    }

    #[test]
    fn points_that_span_decades_get_a_log_axis_and_lead_to_their_pages() {
        let point = |x: f64| Series::new("", vec![(x, x)]).link(format!("/ui/{x}"));
        let text = drawn(Kind::Points, Unit::Metric, vec![point(0.0001), point(0.1)]);
        assert!(
            text.contains(">0.001<") && text.contains("href=\"/ui/0.1\""),
            "{text}"
        );
    }
}

//! Ranges of values and the ticks of their axes. Pure. `assets/chart.js` computes the same ticks
//! after a zoom.

use trainyard_shared::text::time;

/// Most intervals between the ticks of an axis.
const INTERVALS: f64 = 5.0;
/// Seconds between the ticks of a time axis.
const TIME_STEPS: [f64; 12] = [
    1.0,
    10.0,
    60.0,
    300.0,
    900.0,
    3_600.0,
    21_600.0,
    DAY,
    172_800.0,
    604_800.0,
    2_592_000.0,
    31_536_000.0,
];
pub(super) const DAY: f64 = 86_400.0;

/// A position on an axis, from 0 to 1, and its label.
pub(super) type Tick = (f64, String);

/// A closed interval.
#[derive(Debug, Clone, Copy)]
pub(super) struct Range {
    pub(super) from: f64,
    pub(super) to: f64,
}

impl Range {
    /// The range of the finite values; `None` if there are none.
    pub(super) fn of(values: impl Iterator<Item = f64>) -> Option<Self> {
        let ranges = values
            .filter(|it| it.is_finite())
            .map(|it| Self { from: it, to: it });
        ranges.reduce(|a, b| Self {
            from: a.from.min(b.from),
            to: a.to.max(b.to),
        })
    }

    /// The position of a value, from 0 to 1. The only value of a range is in the middle.
    pub(super) fn share(self, value: f64) -> f64 {
        // Halves, because the difference of two finite numbers can overflow.
        let share = (value / 2.0 - self.from / 2.0) / (self.to / 2.0 - self.from / 2.0);
        if share.is_finite() { share } else { 0.5 }
    }

    fn step(self) -> Option<f64> {
        let wanted = (self.to - self.from) / INTERVALS;
        let size = 10_f64.powf(wanted.log10().floor());
        let mut steps = [1.0, 2.0, 5.0, 10.0].into_iter().map(|times| times * size);
        steps
            .find(|step| *step >= wanted * 0.999)
            .filter(|step| step.is_normal())
    }

    /// Widened to round numbers.
    pub(super) fn rounded(self) -> Self {
        let Some(step) = self.step() else {
            return self;
        };
        let ends = [
            (self.from / step + 1e-9).floor(),
            (self.to / step - 1e-9).ceil(),
        ];
        match ends.map(|steps| steps * step) {
            [from, to] if from.is_finite() && to.is_finite() => Self { from, to },
            _ => self,
        }
    }

    fn every(self, step: f64, label: impl Fn(f64) -> String) -> Vec<Tick> {
        let first = (self.from / step - 1e-9).ceil();
        let values = (0..12).map(|number| (first + f64::from(number)) * step);
        let values = values.take_while(|value| *value <= self.to + step / 1e6);
        values
            .map(|value| (self.share(value), label(value)))
            .collect()
    }

    /// Ticks at round numbers.
    pub(super) fn ticks(self) -> Vec<Tick> {
        match self.step() {
            Some(step) => self.every(step, |value| label(value, step)),
            None => vec![(0.5, trainyard_shared::job::log_metrics::short(self.from))],
        }
    }

    /// Ticks at powers of ten, for a range of exponents.
    pub(super) fn decades(self) -> Vec<Tick> {
        let step = ((self.to - self.from) / INTERVALS).ceil().max(1.0);
        self.every(step, |exponent| {
            label(10_f64.powf(exponent), 10_f64.powf(exponent))
        })
    }

    /// Ticks in UTC, at least `shortest` seconds apart, for a range of Unix times.
    pub(super) fn times(self, shortest: f64) -> Vec<Tick> {
        let wanted = ((self.to - self.from) / (INTERVALS + 2.0)).max(shortest);
        let step = TIME_STEPS
            .into_iter()
            .find(|step| *step >= wanted)
            .unwrap_or(wanted);
        let shown = match step {
            DAY.. => 5..10,
            60.0.. => 11..16,
            _ => 11..19,
        };
        self.every(step, |seconds| {
            let text = time::format(&time::from_seconds(seconds as i64));
            text.get(shown.clone()).unwrap_or_default().to_owned()
        })
    }
}

/// A tick's value with the digits that tell it from its neighbours.
fn label(value: f64, step: f64) -> String {
    let exponent = (step.log10() + 1e-9).floor();
    match exponent as i32 {
        _ if value.abs() < step / 2.0 => "0".to_owned(),
        -5..3 => format!("{value:.0$}", (-exponent).max(0.0) as usize),
        3..6 => format!("{:.0}k", value / 1e3),
        6..9 => format!("{:.0}M", value / 1e6),
        _ => {
            let digits = (value.abs().log10() + 1e-9).floor() - exponent;
            format!("{value:.0$e}", digits.clamp(0.0, 8.0) as usize)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(ticks: Vec<Tick>) -> String {
        let labels: Vec<String> = ticks.into_iter().map(|(_, label)| label).collect();
        labels.join(" ")
    }

    #[test]
    fn ticks_are_round_distinct_and_in_one_format() {
        for (from, to, expected) in [
            (0.0575, 2.3, "0 0.5 1.0 1.5 2.0 2.5"),
            (-0.2, 0.21, "-0.2 -0.1 0 0.1 0.2 0.3"),
            (
                0.009_91,
                0.01,
                "0.00990 0.00992 0.00994 0.00996 0.00998 0.01000",
            ),
            (1.0, 40_000.0, "0 10k 20k 30k 40k"),
            (1e-7, 3e-7, "1.0e-7 1.5e-7 2.0e-7 2.5e-7 3.0e-7"),
            (7.0, 7.0, "7"),
        ] {
            assert_eq!(labels(Range { from, to }.rounded().ticks()), expected);
        }
        assert_eq!(
            labels(
                Range {
                    from: -4.5,
                    to: -1.0
                }
                .decades()
            ),
            "0.0001 0.001 0.01 0.1"
        );
        let day = Range { from: 0.0, to: DAY };
        assert_eq!(labels(day.times(1.0)), "00:00 06:00 12:00 18:00 00:00");
        assert_eq!(labels(day.times(DAY)), "01-01 01-02");
    }
}

//! Builds, coarsens and adds up usage curves. A curve has a bounded number of steps, and a step
//! without a sample stays empty.

use std::collections::BTreeMap;

use trainyard_proto::v1::{UsageCurve, UsagePoint};

/// Most steps of a curve.
pub const MAX_POINTS: u32 = 48;
/// Latest time in a curve: more than thirty years.
const LATEST_S: f64 = 1e9;

/// Whether a curve from another process is within the bounds that the other functions assume.
#[must_use]
pub fn is_valid(curve: &UsageCurve) -> bool {
    let is_amount = |value: f32| (0.0..1e15).contains(&value);
    let is_valid = |point: &UsagePoint| {
        let amounts = [
            point.sampled_seconds,
            point.gpu_percent.unwrap_or(0.0),
            point.gpu_memory_mib,
            point.cpus,
            point.memory_mib,
            point.idle_gpu_seconds,
            point.measured_gpu_seconds,
        ];
        amounts.into_iter().all(is_amount)
            && point.idle_gpu_seconds <= point.measured_gpu_seconds
            && f64::from(point.offset_seconds) < curve.end_seconds
    };
    (1.0..=LATEST_S).contains(&f64::from(curve.step_seconds))
        && (0.0..=LATEST_S).contains(&curve.end_seconds)
        && curve.points.len() <= MAX_POINTS as usize
        && curve.points.is_sorted_by_key(|point| point.offset_seconds)
        && curve.points.iter().all(is_valid)
}

/// Each point with the start and the end of its step.
pub fn spans(curve: &UsageCurve) -> impl Iterator<Item = (f64, f64, &UsagePoint)> {
    curve.points.iter().map(|point| {
        let from = f64::from(point.offset_seconds);
        let to = from + f64::from(curve.step_seconds);
        (from, to.min(curve.end_seconds), point)
    })
}

/// Adds a sample that covers the time between `from` and `to`. The curve keeps at most `most`
/// steps.
pub fn add(curve: &mut UsageCurve, from: f64, to: f64, sample: &UsagePoint, most: u32) {
    let to = to.min(LATEST_S);
    let step = step_for(curve.step_seconds, to, most);
    if step != curve.step_seconds {
        *curve = resampled(curve, step, 0.0);
    }
    spread(curve, from.max(0.0), to, sample);
}

/// The same curve in at most `most` steps.
#[must_use]
pub fn coarsened(curve: &UsageCurve, most: u32) -> UsageCurve {
    match step_for(curve.step_seconds, curve.end_seconds, most) {
        step if step == curve.step_seconds => curve.clone(),
        step => resampled(curve, step, 0.0),
    }
}

/// The total of the curves of several nodes, each with the seconds by which it started late. `None`
/// if they have no points.
#[must_use]
pub fn total(curves: &[(&UsageCurve, f64)]) -> Option<UsageCurve> {
    let ends = curves.iter().map(|(curve, late)| curve.end_seconds + late);
    let end_seconds = ends.fold(0.0, f64::max).min(LATEST_S);
    let longest = curves.iter().map(|(curve, _)| curve.step_seconds).max()?;
    let step_seconds = step_for(longest, end_seconds, MAX_POINTS);
    let mut points: BTreeMap<u32, UsagePoint> = BTreeMap::new();
    for (curve, late) in curves {
        for point in resampled(curve, step_seconds, *late).points {
            let sum = points.entry(point.offset_seconds).or_default();
            sum.offset_seconds = point.offset_seconds;
            sum.sampled_seconds = sum.sampled_seconds.max(point.sampled_seconds);
            sum.cpus += point.cpus;
            sum.memory_mib += point.memory_mib;
            add_gpus(sum, &point, 1.0);
        }
    }
    (!points.is_empty()).then(|| UsageCurve {
        step_seconds,
        points: points.into_values().collect(),
        end_seconds,
    })
}

/// Doubles a step until `most` of them reach `end`.
fn step_for(step: u32, end: f64, most: u32) -> u32 {
    let mut step = step.max(1);
    while f64::from(step) * f64::from(most.max(1)) < end.min(LATEST_S) {
        step *= 2;
    }
    step
}

fn resampled(curve: &UsageCurve, step_seconds: u32, late: f64) -> UsageCurve {
    let mut new = UsageCurve {
        step_seconds,
        ..UsageCurve::default()
    };
    for (from, to, point) in spans(curve) {
        spread(&mut new, from + late, (to + late).min(LATEST_S), point);
    }
    new
}

/// Divides a sample among the steps that it covers.
fn spread(curve: &mut UsageCurve, from: f64, to: f64, sample: &UsagePoint) {
    let step = f64::from(curve.step_seconds);
    let mut start = from;
    while start < to {
        let offset = (start / step).floor() * step;
        let end = to.min(offset + step);
        let offset_seconds = offset as u32;
        let points = &mut curve.points;
        let found = points.binary_search_by_key(&offset_seconds, |it| it.offset_seconds);
        let (Ok(place) | Err(place)) = found;
        if found.is_err() {
            let empty = UsagePoint {
                offset_seconds,
                ..UsagePoint::default()
            };
            points.insert(place, empty);
        }
        let (point, share) = (&mut points[place], ((end - start) / (to - from)) as f32);
        let (old, new) = (point.sampled_seconds, sample.sampled_seconds * share);
        point.cpus = mean((point.cpus, old), (sample.cpus, new));
        point.memory_mib = mean((point.memory_mib, old), (sample.memory_mib, new));
        point.sampled_seconds += new;
        add_gpus(point, sample, share);
        curve.end_seconds = curve.end_seconds.max(end);
        start = end;
    }
}

fn add_gpus(point: &mut UsagePoint, more: &UsagePoint, share: f32) {
    let Some(percent) = more.gpu_percent else {
        return;
    };
    let (old, new) = (
        point.measured_gpu_seconds,
        more.measured_gpu_seconds * share,
    );
    let before = point.gpu_percent.unwrap_or(0.0);
    point.gpu_percent = Some(mean((before, old), (percent, new)));
    point.gpu_memory_mib = mean((point.gpu_memory_mib, old), (more.gpu_memory_mib, new));
    point.measured_gpu_seconds += new;
    point.idle_gpu_seconds += more.idle_gpu_seconds * share;
}

/// The mean of two values with weights.
fn mean((a, of_a): (f32, f32), (b, of_b): (f32, f32)) -> f32 {
    if of_a > 0.0 {
        a + (b - a) * (of_b / (of_a + of_b))
    } else {
        b
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One GPU and two CPUs, sampled every ten seconds.
    fn sampled(seconds: u32, percent: impl Fn(u32) -> Option<f32>) -> UsageCurve {
        let mut curve = UsageCurve {
            step_seconds: 10,
            ..UsageCurve::default()
        };
        for from in (0..seconds).step_by(10) {
            let Some(percent) = percent(from) else {
                continue;
            };
            let sample = UsagePoint {
                sampled_seconds: 10.0,
                gpu_percent: Some(percent),
                cpus: 2.0,
                measured_gpu_seconds: 10.0,
                idle_gpu_seconds: if percent == 0.0 { 10.0 } else { 0.0 },
                ..UsagePoint::default()
            };
            let from = f64::from(from);
            add(&mut curve, from, from + 10.0, &sample, MAX_POINTS);
        }
        curve
    }

    #[test]
    fn a_week_stays_small_and_keeps_its_sums_and_its_gap() {
        const DAY: u32 = 86_400;
        let curve = sampled(7 * DAY, |at| match at / DAY {
            0..3 => Some(80.0),
            3 => None,
            _ => Some(0.0),
        });
        assert!(is_valid(&curve));
        assert!(prost::Message::encoded_len(&curve) < 2_000);
        for curve in [&curve, &coarsened(&curve, 4)] {
            let idle: f32 = curve.points.iter().map(|it| it.idle_gpu_seconds).sum();
            assert_eq!(idle, 259_200.0);
        }
        assert_eq!(curve.points[0].gpu_percent, Some(80.0));
        let noon = 3.5 * f64::from(DAY);
        assert!(spans(&curve).all(|(from, to, _)| !(from..to).contains(&noon)));
    }

    #[test]
    fn nodes_add_their_cpus_and_average_their_gpus() {
        let (busy, idle) = (sampled(40, |_| Some(100.0)), sampled(20, |_| Some(0.0)));
        let sum = total(&[(&busy, 0.0), (&idle, 20.0)]).unwrap();
        let values = sum.points.iter().map(|it| (it.cpus, it.gpu_percent));
        let (alone, both) = ((2.0, Some(100.0)), (4.0, Some(50.0)));
        assert_eq!(values.collect::<Vec<_>>(), [alone, alone, both, both]);
        assert_eq!(total(&[]), None);
    }

    #[test]
    fn a_damaged_curve_is_not_valid() {
        let damages: [fn(&mut UsageCurve); 4] = [
            |it| it.step_seconds = 0,
            |it| it.end_seconds = f64::INFINITY,
            |it| it.points[0].cpus = f32::NAN,
            |it| it.points = vec![it.points[0]; 49],
        ];
        for damage in damages {
            let mut curve = sampled(40, |_| Some(1.0));
            damage(&mut curve);
            assert!(!is_valid(&curve), "{curve:?}");
        }
    }
}

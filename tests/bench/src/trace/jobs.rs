//! Reads the jobs of a trace from a file, one per line, and scales them to a given load of the
//! simulated cluster.
//!
//! Values that a trace does not have (experiments, time limits) are generated from the seed for
//! each job, so they are the same under every policy.

use std::collections::HashMap;
use std::fs;
use std::path::Path;

use jiff::civil::DateTime;

use crate::error::{BenchError, Context, Result};

/// `maxWallClockTime` of a job that names none, in seconds: longer ones must name it, or the
/// schedulers would end them.
const DEFAULT_LIMIT_S: f64 = 7.0 * 86_400.0;
/// Shortest limit that people write down, in seconds.
const SHORTEST_LIMIT_S: f64 = 600.0;
/// Percent of the jobs whose limit is a round number that says nothing of the run time. With this
/// share the logarithms of limit and run time correlate by 0.75 on the jobs of the KTH trace, where
/// the real limits do by 0.74.
const BLANKET_PERCENT: u32 = 16;
/// Those limits, in hours.
const BLANKET_HOURS: [f64; 4] = [4.0, 12.0, 24.0, 72.0];
/// Percent of the jobs that get no limit where neither the trace nor the flag says.
const UNLIMITED_PERCENT: u32 = 30;
/// Jobs of one size that a team makes with no longer pauses than this are one experiment, in
/// seconds of the trace.
const PAUSE_S: f64 = 60.0;

/// A line of a trace.
#[derive(Debug, Clone, PartialEq)]
struct Line {
    at_s: f64,
    duration_s: f64,
    gpus: u32,
    team: String,
    /// The limit that the user really gave, in seconds.
    limit_s: Option<f64>,
}

/// A job to replay.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct TraceJob {
    /// When it is created, in milliseconds from the first one.
    pub(crate) arrives_ms: u64,
    /// How long it runs, in milliseconds.
    pub(crate) runs_ms: u64,
    /// Nodes of the gang.
    pub(crate) nodes: u32,
    /// GPUs of each of them.
    pub(crate) gpus_per_node: u32,
    /// Who creates it.
    pub(crate) team: String,
    /// Id of its experiment.
    pub(crate) experiment: String,
    /// Whether it is the first one of that.
    pub(crate) begins_experiment: bool,
    /// The time limit that its user gave, in seconds.
    pub(crate) limit_s: Option<u64>,
    /// Position of the first job of its submission: its team's jobs less than a minute apart.
    pub(crate) submission: usize,
    /// A number below 100 that decides whether the job asks for a trial, if it is that first one.
    pub(crate) lot: u32,
}

impl TraceJob {
    /// GPUs in all.
    pub(crate) fn gpus(&self) -> u32 {
        self.nodes * self.gpus_per_node
    }
}

/// How a trace becomes jobs of the simulated cluster.
#[derive(Debug, Clone)]
pub(crate) struct Shape {
    pub(crate) nodes: u32,
    pub(crate) gpus_per_node: u32,
    /// GPU-time that the jobs need, as a share of what the cluster has while they arrive.
    pub(crate) load: f64,
    /// Take a stretch of so many jobs.
    pub(crate) jobs: Option<usize>,
    /// The position of its first job. Default: chosen by the seed.
    pub(crate) skip: Option<usize>,
    /// Largest factor between a run time and the limit that its user gives.
    pub(crate) limit_factor: f64,
    /// Percent of the jobs without a limit.
    pub(crate) unlimited_percent: Option<u32>,
    pub(crate) seed: u64,
}

/// What becomes of a trace.
#[derive(Debug, Clone)]
pub(crate) struct Workload {
    /// In order of arrival.
    pub(crate) jobs: Vec<TraceJob>,
    /// Jobs that are larger than the cluster.
    pub(crate) left_out: usize,
    /// Time between two arrivals, as a multiple of that in the trace.
    pub(crate) stretch: f64,
    /// Whether the time limits are those of the trace.
    pub(crate) has_real_limits: bool,
}

/// Reads a trace and sets it to a load.
pub(crate) fn read(path: &Path, shape: &Shape) -> Result<Workload> {
    let text = fs::read_to_string(path).cannot(format_args!("read {}", path.display()))?;
    let lines =
        parse(&text).map_err(|error| BenchError::new(format!("{}: {error}", path.display())))?;
    workload(lines, shape)
}

fn parse(text: &str) -> Result<Vec<Line>> {
    let mut rows = text.trim_start_matches('\u{feff}').lines().enumerate();
    let head: Vec<String> = fields(rows.next().map_or("", |(_, head)| head))
        .map(str::to_lowercase)
        .collect();
    let column = |name: &str| {
        let place = head.iter().position(|field| field == name);
        place.ok_or_else(|| BenchError::new(format!("line 1 names no column {name}; a trace has timestamp, duration, num_gpus, gpu_time, cluster")))
    };
    let columns = [
        column("timestamp")?,
        column("duration")?,
        column("num_gpus")?,
        column("cluster")?,
        column("limit").unwrap_or(usize::MAX),
    ];
    let mut lines = Vec::new();
    for (number, row) in rows.filter(|(_, row)| !row.trim().is_empty()) {
        let line = line(row, columns)
            .map_err(|error| BenchError::new(format!("line {} {error}", number + 1)))?;
        lines.push(line);
    }
    Ok(lines)
}

fn fields(row: &str) -> impl Iterator<Item = &str> {
    row.split(',')
        .map(|field| field.trim().trim_matches('"').trim())
}

fn line(row: &str, columns: [usize; 5]) -> Result<Line> {
    let all: Vec<&str> = fields(row).collect();
    let [at, duration, gpus, team, limit] =
        columns.map(|column| all.get(column).copied().unwrap_or(""));
    let bad = |what: &str, text: &str| BenchError::new(format!("has {text:?} as {what}"));
    let at_s =
        seconds(at).ok_or_else(|| bad("timestamp; write 2017-10-09 07:01:55, or seconds", at))?;
    let positive = |number: &f64| number.is_finite() && *number >= 0.0;
    let duration_s = duration.parse().ok().filter(positive);
    let gpus_wanted = gpus
        .parse()
        .ok()
        .filter(positive)
        .filter(|n: &f64| n.fract() == 0.0 && *n <= 1e6);
    Ok(Line {
        at_s,
        duration_s: duration_s.ok_or_else(|| bad("duration; write seconds", duration))?,
        gpus: gpus_wanted.ok_or_else(|| bad("num_gpus; write a whole number", gpus))? as u32,
        team: team.to_owned(),
        limit_s: match limit {
            "" => None,
            // Logs of batch systems write -1 or 0 for a limit that is not known.
            text => Some(
                text.parse()
                    .map_err(|_| bad("limit; write seconds, or nothing", text))?,
            )
            .filter(|limit: &f64| limit.is_finite() && *limit > 0.0),
        },
    })
}

/// Seconds since 1970 of a date and time, or of a number.
fn seconds(text: &str) -> Option<f64> {
    if let Ok(number) = text.parse::<f64>() {
        return number.is_finite().then_some(number);
    }
    let since = text
        .parse::<DateTime>()
        .ok()?
        .duration_since(jiff::civil::date(1970, 1, 1).at(0, 0, 0, 0));
    Some(since.as_secs_f64())
}

fn workload(mut lines: Vec<Line>, shape: &Shape) -> Result<Workload> {
    let all = lines.len();
    // Jobs without a GPU are no matter of GPUs.
    lines.retain(|line| line.gpus > 0 && line.gpus.div_ceil(shape.gpus_per_node) <= shape.nodes);
    let has_real_limits = lines.iter().any(|line| line.limit_s.is_some());
    let left_out = all - lines.len();
    lines.sort_by(|a, b| a.at_s.total_cmp(&b.at_s));
    let mut random = fastrand::Rng::with_seed(shape.seed);
    let count = shape.jobs.unwrap_or(usize::MAX).min(lines.len());
    let drawn = (count < lines.len()).then(|| random.usize(..=lines.len() - count));
    lines.drain(..shape.skip.or(drawn).unwrap_or(0).min(lines.len()));
    lines.truncate(count);
    let (Some(first), Some(last)) = (lines.first().map(|l| l.at_s), lines.last().map(|l| l.at_s))
    else {
        return Err(BenchError::new(
            "the trace has no job that fits the cluster",
        ));
    };
    // Of each team: the number of its experiment, and its latest job.
    let mut experiments: HashMap<String, (u32, f64, u32)> = HashMap::new();
    let mut submissions: HashMap<String, usize> = HashMap::new();
    let mut jobs: Vec<TraceJob> = Vec::with_capacity(lines.len());
    for line in lines {
        let nodes = line.gpus.div_ceil(shape.gpus_per_node);
        let known = experiments.get(&line.team).copied();
        let goes_on =
            |(_, at_s, gpus): &(u32, f64, u32)| line.at_s - at_s <= PAUSE_S && line.gpus == *gpus;
        let begins = !known.as_ref().is_some_and(goes_on);
        let number = known.map_or(0, |(number, ..)| number) + u32::from(begins);
        experiments.insert(line.team.clone(), (number, line.at_s, line.gpus));
        let submission = submissions.entry(line.team.clone()).or_default();
        if known.is_none_or(|(_, at_s, _)| line.at_s - at_s >= PAUSE_S) {
            *submission = jobs.len();
        }
        let limit_s = limit(&line, has_real_limits, shape, &mut random);
        let allowed_s = limit_s.map_or(DEFAULT_LIMIT_S, |limit| limit as f64);
        jobs.push(TraceJob {
            arrives_ms: ((line.at_s - first) * 1e3) as u64,
            // Nothing runs for less than a second, or past its limit.
            runs_ms: (line.duration_s.min(allowed_s).max(1.0) * 1e3) as u64,
            nodes,
            gpus_per_node: line.gpus.div_ceil(nodes),
            experiment: format!("{}-{number}", id(&line.team)),
            begins_experiment: begins,
            limit_s,
            submission: *submission,
            lot: random.u32(..100),
            team: line.team,
        });
    }
    let needed: f64 = jobs
        .iter()
        .map(|job| f64::from(job.gpus()) * job.runs_ms as f64)
        .sum();
    let capacity = f64::from(shape.nodes) * f64::from(shape.gpus_per_node);
    let span_ms = (last - first) * 1e3;
    let stretch = if span_ms > 0.0 {
        needed / (shape.load * capacity * span_ms)
    } else {
        1.0
    };
    for job in &mut jobs {
        job.arrives_ms = (job.arrives_ms as f64 * stretch) as u64;
    }
    Ok(Workload {
        jobs,
        left_out,
        stretch,
        has_real_limits,
    })
}

/// The limit that a user gives: the trace's own, or else a rough one that is never too short.
fn limit(line: &Line, is_real: bool, shape: &Shape, random: &mut fastrand::Rng) -> Option<u64> {
    let percent = shape
        .unlimited_percent
        .unwrap_or(if is_real { 0 } else { UNLIMITED_PERCENT });
    let (without, factor, is_blanket, blanket) = (
        random.u32(..100) < percent,
        random.f64() * shape.limit_factor.ln(),
        random.u32(..100) < BLANKET_PERCENT,
        random.choice(BLANKET_HOURS).unwrap_or_default() * 3_600.0,
    );
    let duration_s = line.duration_s;
    if without && (duration_s < DEFAULT_LIMIT_S || percent == 100) {
        return None;
    }
    if is_real {
        return line.limit_s.map(|limit| limit.ceil().min(1e9) as u64);
    }
    // A factor of 1 asks for exact limits.
    if is_blanket && blanket > duration_s && shape.limit_factor > 1.0 {
        return Some(blanket as u64);
    }
    // To the next ten minutes, as people write it.
    let wanted = (duration_s * factor.exp()).max(SHORTEST_LIMIT_S);
    Some((wanted / SHORTEST_LIMIT_S).ceil() as u64 * SHORTEST_LIMIT_S as u64)
}

/// A team's name as a part of a resource id.
fn id(team: &str) -> String {
    let letters = team.chars().filter(char::is_ascii_alphanumeric);
    format!("t{}", letters.take(32).collect::<String>().to_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "timestamp,duration,num_gpus,gpu_time,cluster\n";

    fn shape() -> Shape {
        Shape {
            nodes: 2,
            gpus_per_node: 8,
            load: 0.5,
            jobs: None,
            skip: None,
            limit_factor: 10.0,
            unlimited_percent: Some(50),
            seed: 1,
        }
    }

    #[test]
    fn a_trace_is_read_as_programs_and_people_write_it() {
        let text = "\u{feff}\"Cluster\", duration ,num_gpus,timestamp\r\na,66.0,1,2017-10-09 07:01:55\r\n\r\nb,7,12.0,1507532516\r\n";
        let lines = parse(text).unwrap();
        assert_eq!(lines.len(), 2);
        assert_eq!(
            (lines[0].duration_s, lines[0].gpus, lines[0].team.as_str()),
            (66.0, 1, "a")
        );
        assert_eq!(lines[1].at_s - lines[0].at_s, 1.0);
    }

    #[test]
    fn a_bad_line_is_one_sentence_with_its_number() {
        for (row, words) in [
            ("yesterday,1,1,1,a", "line 3 has \"yesterday\" as timestamp"),
            ("1,-1,1,1,a", "line 3 has \"-1\" as duration"),
            ("1,1,1.5,1,a", "line 3 has \"1.5\" as num_gpus"),
            ("1", "line 3 has \"\" as duration"),
        ] {
            let error = parse(&format!("{HEAD}1,1,1,1,a\n{row}\n"))
                .unwrap_err()
                .to_string();
            assert!(error.starts_with(words), "{error}");
        }
        assert!(
            parse("")
                .unwrap_err()
                .to_string()
                .contains("no column timestamp")
        );
        assert!(workload(Vec::new(), &shape()).is_err());
    }

    #[test]
    fn arrivals_are_stretched_to_the_load_and_gangs_take_whole_nodes() {
        let lines = parse(&format!("{HEAD}100,50,12,0,a\n0,100,8,0,a\n50,1,17,0,b\n")).unwrap();
        let work = workload(lines, &shape()).unwrap();
        assert_eq!(work.left_out, 1, "three nodes are more than there are");
        let [first, second] = &work.jobs[..] else {
            panic!("{work:?}")
        };
        assert_eq!(
            (
                first.nodes,
                first.gpus_per_node,
                second.nodes,
                second.gpus_per_node
            ),
            (1, 8, 2, 6)
        );
        // 1,400 GPU-seconds are half of what 16 GPUs have in 175 seconds.
        assert_eq!((first.arrives_ms, second.arrives_ms), (0, 175_000));
    }

    #[test]
    fn a_submission_is_a_teams_jobs_less_than_a_minute_apart() {
        let lines = parse(&format!(
            "{HEAD}0,9,1,0,a\n10,9,1,0,b\n59,9,2,0,a\n100,9,1,0,a\n160,9,1,0,a\n"
        ));
        let jobs = workload(lines.unwrap(), &shape()).unwrap().jobs;
        assert_eq!(
            Vec::from_iter(jobs.iter().map(|job| job.submission)),
            [0, 1, 0, 0, 4]
        );
    }

    #[test]
    fn limits_of_the_trace_are_used_and_a_run_without_limits_has_none() {
        let text = "timestamp,duration,num_gpus,cluster,limit\n0,50,1,a,60\n1,90,1,a,60\n2,50,1,a,-1\n3,700000,1,a,800000\n";
        let jobs = |unlimited_percent| {
            let shape = Shape {
                unlimited_percent,
                ..shape()
            };
            let jobs = workload(parse(text).unwrap(), &shape).unwrap().jobs;
            jobs.iter()
                .map(|job| (job.limit_s, job.runs_ms / 1_000))
                .collect::<Vec<_>>()
        };
        assert_eq!(
            jobs(None),
            [
                (Some(60), 50),
                (Some(60), 60),
                (None, 50),
                (Some(800_000), 700_000)
            ]
        );
        assert_eq!(
            jobs(Some(100)),
            [(None, 50), (None, 90), (None, 50), (None, 604_800)]
        );
    }

    #[test]
    fn limits_are_rough_and_never_too_short() {
        let mut random = fastrand::Rng::with_seed(7);
        let mut without = 0;
        for seconds in 1..2_000 {
            let duration = f64::from(seconds) * 600.0;
            let line = parse(&format!("{HEAD}0,{duration},1,0,a"))
                .unwrap()
                .remove(0);
            match limit(&line, false, &shape(), &mut random) {
                Some(limit) => {
                    assert!(
                        limit as f64 > duration
                            && ((limit as f64) < duration * 10.0 + 1_300.0
                                || BLANKET_HOURS.contains(&(limit as f64 / 3_600.0)))
                    )
                }
                None => {
                    without += 1;
                    assert!(duration < DEFAULT_LIMIT_S);
                }
            }
        }
        assert!((400..600).contains(&without), "{without}");
    }
}

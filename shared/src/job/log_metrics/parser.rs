//! Decides which of the numbers in a line can be metrics. Pure.
//!
//! A missing metric is better than a wrong one. The more a notation also occurs in other output, the more evidence it needs from its
//! name or from the rest of its line.

use std::collections::{BTreeMap, BTreeSet};

use super::names::{COUNTERS, Class, classify, is_among, normalized};
use super::pairs::{Form, NAME_MAX, Pair, pairs, plain, split_of};

/// A line with this many settings, and with this many numbers in all, is a configuration even if it has a name such as `iou`.
const CONFIGURATION: (usize, usize) = (6, 13);

/// Most numbers below one heading.
const SECTION_MAX: usize = 256;

/// Where lines come from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Source {
    /// A task's standard output.
    #[default]
    Stdout,
    /// A task's standard error, which also has the warnings of libraries.
    Stderr,
    /// A file that has only metrics: every number counts.
    MetricsFile,
}

/// How sure it is that a number is a metric, in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Evidence {
    /// Its name is that of a setting. It is a metric only if its value changes.
    Setting,
    /// It is a metric if its value changes, or if the job prints no result at all.
    Weak,
    /// It was printed beside or after a result, or written to a file of metrics.
    Context,
    /// Its name is that of a result.
    Result,
}

/// One value of a possible metric.
#[derive(Debug, Clone, PartialEq)]
pub struct Reading {
    /// The name.
    pub name: String,
    /// The value, which may be NaN or infinite.
    pub value: f64,
    /// How sure it is that this is a metric.
    pub evidence: Evidence,
    /// It is the mean over the first batches of an epoch, which must not count as a best value.
    pub is_partial: bool,
}

impl Reading {
    /// A scalar of a TensorBoard event file. `None`: it is a time, a rate or a placeholder, or its tag is too long.
    #[must_use]
    pub fn of_scalar(tag: &str, value: f64) -> Option<Self> {
        let evidence = match classify(tag, true) {
            Class::Timing | Class::Noise => return None,
            Class::Result => Evidence::Result,
            _ => Evidence::Context,
        };
        let printable = |c: char| if c.is_ascii_graphic() { c } else { '_' };
        (1..=NAME_MAX).contains(&tag.len()).then(|| Self {
            name: tag.chars().map(printable).collect(),
            value,
            evidence,
            is_partial: false,
        })
    }
}

/// Reads the lines of one file, in order.
#[derive(Debug, Clone, Default)]
pub struct Parser {
    source: Source,
    has_seen_result: bool,
    section: Option<Section>,
}

/// The lines after a heading such as `Validation:`.
#[derive(Debug, Clone)]
struct Section {
    split: &'static str,
    names: Vec<String>,
    is_indented: bool,
}

/// What a line as a whole says about its numbers.
struct Line {
    has_result: bool,
    /// It has a result, a counter or a progress bar.
    shows_progress: bool,
}

impl Parser {
    /// For the start of a file.
    #[must_use]
    pub fn new(source: Source) -> Self {
        Self {
            source,
            ..Self::default()
        }
    }

    /// The readings in a line, which ends at a line feed or a carriage return.
    pub fn line(&mut self, line: &str) -> Vec<Reading> {
        if !may_have_readings(line.as_bytes()) {
            return Vec::new();
        }
        let text = plain(line);
        let mut found = pairs(&text);
        self.follow_section(&text, &mut found);
        let found = found.into_iter();
        let found = found.map(|pair| (classify(&pair.name, pair.has_fraction), pair));
        let found: Vec<(Class, Pair)> = found.collect();
        let count = |wanted| found.iter().filter(|(class, _)| *class == wanted).count();
        let has_result = count(Class::Result) > 0;
        let is_bar = text.contains("it/s") || text.contains("s/it");
        let line = Line {
            has_result,
            shows_progress: has_result || is_bar || count(Class::Counter) > 0,
        };
        let settings = count(Class::Setting) + count(Class::LearningRate);
        let is_long = settings >= CONFIGURATION.0 && found.len() >= CONFIGURATION.1;
        let is_configuration = is_long && count(Class::Counter) == 0
            || settings >= 2 && !line.shows_progress
            || !has_result && is_environment(&text)
            // A command that `set -x` prints.
            || text.starts_with("+ ");
        if is_configuration && self.source != Source::MetricsFile {
            return Vec::new();
        }
        let is_partial = is_unfinished_epoch(&text);
        let readings = found.into_iter().filter_map(|(class, pair)| {
            Some(Reading {
                evidence: self.evidence(class, &pair, &line)?,
                value: pair.value,
                name: name_with_split(class, pair),
                is_partial,
            })
        });
        let mut readings: Vec<Reading> = readings.collect();
        // A name with two values in one line stands for two things.
        let (mut first, mut ambiguous) = (BTreeMap::new(), BTreeSet::new());
        for reading in &readings {
            let bits = reading.value.to_bits();
            if *first.entry(&reading.name).or_insert(bits) != bits {
                ambiguous.insert(reading.name.clone());
            }
        }
        readings.retain(|reading| !ambiguous.contains(&reading.name));
        self.has_seen_result |= has_result;
        readings
    }

    /// Gives the pairs below a heading its split. The section ends with its indentation, at a counter, or when a name repeats.
    fn follow_section(&mut self, line: &str, found: &mut [Pair]) {
        if found.is_empty() {
            let heading = line.trim_end().strip_suffix(':').unwrap_or_default();
            let split = heading.split([' ', ':']).rev().take(3).find_map(split_of);
            self.section = split.flatten().map(|split| Section {
                split,
                names: Vec::new(),
                is_indented: false,
            });
            return;
        }
        let is_indented = line.starts_with(' ');
        self.section = self.section.take().filter(|section| {
            let is_new = |it: &Pair| {
                !section.names.contains(&it.name) && !COUNTERS.contains(&it.name.as_str())
            };
            let has_room = section.names.len() + found.len() <= SECTION_MAX;
            has_room && (is_indented || !section.is_indented) && found.iter().all(is_new)
        });
        if let Some(section) = &mut self.section {
            section.is_indented = is_indented;
            for pair in found {
                pair.split = pair.split.or(Some(section.split));
                section.names.push(pair.name.clone());
            }
        }
    }

    /// `None`: the number is not a metric.
    fn evidence(&self, class: Class, pair: &Pair, line: &Line) -> Option<Evidence> {
        if class == Class::Result {
            return Some(Evidence::Result);
        }
        if self.source == Source::MetricsFile {
            return Some(Evidence::Context);
        }
        let is_plausible = match pair.form {
            Form::Explicit | Form::Dictionary => {
                line.shows_progress || self.source == Source::Stdout || pair.has_fraction
            }
            Form::Loose => line.shows_progress && !pair.is_percentage,
            Form::Bare => line.has_result,
        };
        let is_deliberate = pair.form == Form::Explicit && self.source == Source::Stdout;
        let is_loose = pair.form == Form::Loose;
        Some(match class {
            _ if !is_plausible => return None,
            Class::Noise => return None,
            // Frameworks print these unasked. A benchmark prints `time=1.5` as its result.
            Class::Timing if is_deliberate => Evidence::Weak,
            Class::Timing => return None,
            Class::Setting => Evidence::Setting,
            _ if line.has_result => Evidence::Context,
            Class::LearningRate | Class::Counter => Evidence::Setting,
            _ if is_loose => Evidence::Setting,
            _ if self.has_seen_result && pair.has_fraction => Evidence::Context,
            _ => Evidence::Weak,
        })
    }
}

/// A quick test for text of any length. If it fails, no line of the text has a reading.
#[must_use]
pub fn may_have_readings(text: &[u8]) -> bool {
    let has = |bytes: &[u8]| bytes.iter().any(|byte| text.contains(byte));
    // The letters are for `loss nan` and `loss inf`.
    has(b"=:.") || has(b"nN") && has(b" ")
}

/// Keeps `loss` on a line about validation apart from the training loss.
fn name_with_split(class: Class, pair: Pair) -> String {
    let Some(split) = pair.split.filter(|_| class == Class::Result) else {
        return pair.name;
    };
    let names_split = |word| is_among(word, "train training val valid validation test eval");
    match normalized(&pair.name).split('_').any(names_split) {
        true => pair.name,
        false => format!("{split}_{}", pair.name),
    }
}

/// Whether the line looks like the output of `env` or `export`.
fn is_environment(line: &str) -> bool {
    let line = line.trim_start_matches("declare -x ");
    let name = line.trim_start_matches("export ").split_once('=');
    let is_upper = |it: u8| it.is_ascii_uppercase() || it.is_ascii_digit() || it == b'_';
    name.is_some_and(|(name, _)| name.bytes().all(is_upper))
}

/// Whether the line is a progress bar of Keras before the last batch: ` 7/13 ━━━ 0s 11ms/step - loss: 0.69`.
fn is_unfinished_epoch(line: &str) -> bool {
    let first = line.split_whitespace().next().unwrap_or_default();
    let is_keras = line.contains("s/step - ") || line.contains(" - ETA: ");
    let batches = first.split_once('/').filter(|_| is_keras);
    batches.is_some_and(|(done, all)| done != all && all.parse::<u64>().is_ok())
}

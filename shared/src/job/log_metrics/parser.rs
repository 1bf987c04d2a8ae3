//! Decides which of the numbers in a line can be metrics. Pure.
//!
//! A missing metric is better than a wrong one. The more a notation also occurs in other output,
//! the more evidence it needs from its name or from the rest of its line.
//!
//! A result is a number whose name has a word such as `loss` or `accuracy`.
//!
//! | Number | Is a metric |
//! |---|---|
//! | A result, such as a final `test_acc=0.9` | Always |
//! | A setting, such as `seed`, `batch_size` or `loss_scale` | Only if its value changes |
//! | Another `NAME=VALUE` or dictionary field | If its value changes, if it is on a line with a result, or if it has a fraction and follows a result. Also when the job finishes without printing any result. |
//! | Another `NAME: VALUE` | If it is on a line with a result, or if it changes on lines with a step or an epoch |
//! | A time or a rate | Only as `time=1.5` or in a JSON line on stdout, without a unit, and only if it changes or the job prints no result |
//! | A version, a progress percentage, the output of `env`, a line of settings, an argument as in `Namespace(lr=0.1)`, a nested field | Never |

use std::collections::{BTreeMap, BTreeSet};

use super::names::{
    COUNTERS, Class, HELD_OUT, classify, has_word, is_among, is_gradient_norm, is_loss, normalized,
};
use super::pairs::{Form, Pair, pairs, plain, split_of};
use super::passes::Pass;
use super::rounds;
use super::tables::Tables;

/// A line with this many settings, and with this many numbers in all, is a configuration even if it
/// has a name such as `iou`.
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
    /// The metric's name.
    pub name: String,
    /// The value, which may be NaN or infinite.
    pub value: f64,
    /// How sure it is that this is a metric.
    pub evidence: Evidence,
    /// The part of a pass over the data that this value covers. Below 1, it is a running mean or
    /// the value of one batch.
    pub covered: f64,
    /// The value is NaN because the job printed a loss of 0 beside a gradient norm that is not
    /// finite.
    pub is_inferred: bool,
}

impl Reading {
    /// A scalar of a TensorBoard event file. `None`: it is a time, a rate or a placeholder.
    #[must_use]
    pub fn of_scalar(tag: &str, value: f64) -> Option<Self> {
        let evidence = match classify(tag, true) {
            Class::Timing | Class::Noise => return None,
            Class::Result => Evidence::Result,
            _ => Evidence::Context,
        };
        let printable = |c: char| if c.is_ascii_graphic() { c } else { '_' };
        (!tag.is_empty()).then(|| Self {
            name: tag.chars().map(printable).collect(),
            value,
            evidence,
            covered: 1.0,
            is_inferred: false,
        })
    }

    /// Whether the value is from a pass that has not finished.
    #[must_use]
    pub fn is_partial(&self) -> bool {
        self.covered < 1.0
    }
}

/// Reads the lines of one file, in order.
#[derive(Debug, Clone, Default)]
pub struct Parser {
    source: Source,
    has_seen_result: bool,
    section: Option<Section>,
    tables: Tables,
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
        let text = plain(&line.replace('\t', "  "));
        let found = self.numbers(&text);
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
        let pass = Pass::of(&text).filter(|_| self.source != Source::MetricsFile);
        let is_held_out = |name: &str| has_word(&normalized(name), HELD_OUT);
        let shows_training = pass.is_some_and(|pass| {
            let mut results = found.iter().filter(|(class, _)| *class == Class::Result);
            !pass.is_evaluation
                && (pass.is_training || results.any(|(_, pair)| !is_held_out(&pair.name)))
        });
        let readings = found.into_iter().filter_map(|(class, pair)| {
            let evidence = self.evidence(class, &pair, &line)?;
            // One batch that is not finite spoils the mean for the rest of the pass.
            let mean = pair.mean.filter(|mean| pass.is_some() && mean.is_finite());
            let value = mean
                .filter(|_| pair.value.is_finite())
                .unwrap_or(pair.value);
            let name = name_with_split(class, pair);
            // A line about training repeats the results of the last complete validation.
            let is_mean = matches!(class, Class::Result | Class::Unknown)
                && !(shows_training && is_held_out(&name));
            Some(Reading {
                name,
                value,
                evidence,
                covered: pass.filter(|_| is_mean).map_or(1.0, |pass| pass.done),
                is_inferred: false,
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
        reveal_nan(&mut readings);
        self.has_seen_result |= has_result;
        readings
    }

    /// Whether a line can have a loss without the word: the rows of a table do.
    #[must_use]
    pub fn is_in_table(&self) -> bool {
        self.tables.has_header()
    }

    /// The named numbers of a line, in whichever notation it uses.
    fn numbers(&mut self, text: &str) -> Vec<(Class, Pair)> {
        if let Some(results) = rounds::results(text) {
            return results
                .into_iter()
                .map(|pair| (Class::Result, pair))
                .collect();
        }
        let found = self.tables.line(text).unwrap_or_else(|| {
            let mut found = pairs(text, self.source == Source::MetricsFile);
            self.follow_section(text, &mut found);
            found
        });
        let classified = |pair: Pair| (classify(&pair.name, pair.has_fraction), pair);
        found.into_iter().map(classified).collect()
    }

    /// Gives the pairs below a heading its split. The section ends with its indentation, at a
    /// counter, or when a name repeats.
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
    // The letters are for `loss nan`, `loss inf` and the header of a table.
    has(b"=:.|") || has(b"nNsScC") && has(b" \t,")
}

/// Whether a loss of 0 beside this number stands for NaN. transformers leaves the steps with a NaN
/// loss out of the mean that it prints.
pub(super) fn hides_nan(name: &str, value: f64) -> bool {
    !value.is_finite() && is_gradient_norm(name)
}

/// Replaces the losses with NaN if all are 0 and the gradient norm is not finite. One part of a
/// loss may well be 0.
fn reveal_nan(readings: &mut [Reading]) {
    if !readings
        .iter()
        .any(|reading| hides_nan(&reading.name, reading.value))
    {
        return;
    }
    let losses = readings.iter_mut().filter(|reading| is_loss(&reading.name));
    let losses: Vec<&mut Reading> = losses.collect();
    if losses.iter().all(|loss| loss.value == 0.0) {
        for loss in losses {
            (loss.value, loss.is_inferred) = (f64::NAN, true);
        }
    }
}

/// Keeps `loss` on a line about validation apart from the training loss.
fn name_with_split(class: Class, pair: Pair) -> String {
    let Some(split) = pair.split.filter(|_| class == Class::Result) else {
        return pair.name;
    };
    let names_split = |word| is_among(word, "train training val valid validation test eval");
    if normalized(&pair.name).split('_').any(names_split) {
        pair.name
    } else {
        format!("{split}_{}", pair.name)
    }
}

/// Whether the line looks like the output of `env` or `export`.
fn is_environment(line: &str) -> bool {
    let line = line.trim_start_matches("declare -x ");
    let name = line.trim_start_matches("export ").split_once('=');
    let is_upper = |it: u8| it.is_ascii_uppercase() || it.is_ascii_digit() || it == b'_';
    name.is_some_and(|(name, _)| name.bytes().all(is_upper))
}

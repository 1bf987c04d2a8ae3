//! Finds metrics that scripts print repeatedly, such as `loss=0.12` or `{"loss": 0.12}`, in a log line and in a job's stored summary.
//! Agents, the CLI and the dashboard all use this parser. Pure.

use serde_json::Value;
use trainyard_proto::v1::{Job, PrintedMetric};

/// Longest name.
const NAME_MAX: usize = 48;
/// Parts of names of which less is better.
const LESS_IS_BETTER: [&str; 8] = [
    "loss",
    "err",
    "perplexity",
    "ppl",
    "mae",
    "mse",
    "time",
    "latency",
];

/// Hands over name and value of each number in a line.
pub fn numbers(line: &str, mut found: impl FnMut(&str, f64)) {
    let mut note = |name: &str, value: f64| {
        // One that is no number would differ from itself.
        if value.is_finite() && is_name(name) {
            found(name, value);
        }
    };
    let line = line.trim();
    if line.starts_with('{') {
        if let Ok(Value::Object(fields)) = serde_json::from_str(line) {
            for (name, value) in fields {
                if let Some(value) = value.as_f64() {
                    note(&name, value);
                }
            }
        }
        return;
    }
    if !line.contains('=') {
        return;
    }
    let words = line.split(|c: char| c.is_whitespace() || matches!(c, ',' | ';' | '|'));
    for (name, value) in words.filter_map(|word| word.split_once('=')) {
        let value = value.trim_end_matches([']', ')', '}', '%']);
        if let Ok(value) = value.parse() {
            note(name.trim_start_matches(['[', '(', '{']), value);
        }
    }
}

fn is_name(name: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.' | '/');
    name.len() <= NAME_MAX
        && name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && name.chars().all(allowed)
}

/// What the latest run that printed any has printed, that of its first node first.
#[must_use]
pub fn metrics(job: &Job) -> Vec<&PrintedMetric> {
    let mut found: Vec<&PrintedMetric> = Vec::new();
    for attempt in job.attempts.iter().rev() {
        let statuses = attempt.nodes.iter().filter_map(|node| node.status.as_ref());
        for metric in statuses.flat_map(|status| &status.metrics) {
            if !found.iter().any(|known| known.name == metric.name) {
                found.push(metric);
            }
        }
        if !found.is_empty() {
            break;
        }
    }
    found
}

/// Whether a lower value of a metric with this name is better.
#[must_use]
pub fn is_less_better(name: &str) -> bool {
    let lower = name.to_ascii_lowercase();
    LESS_IS_BETTER.iter().any(|part| lower.contains(part))
}

/// The value with the digits that matter.
#[must_use]
pub fn short(value: f64) -> String {
    let size = value.abs();
    if value == 0.0 || value.fract() == 0.0 && size < 1e9 || (0.001..1e9).contains(&size) {
        let text = format!("{value:.4}");
        return text.trim_end_matches('0').trim_end_matches('.').to_owned();
    }
    format!("{value:.3e}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_found_in_pairs_and_in_json() {
        for (line, expected) in [
            (
                "epoch=1 loss=0.5, accuracy=80%",
                "epoch 1 loss 0.5 accuracy 80",
            ),
            ("100%|###| 10/10 [00:01<00:00, loss=0.25]", "loss 0.25"),
            (
                "{\"loss\": 0.3, \"note\": \"x\", \"deep\": {\"a\": 1}}",
                "loss 0.3",
            ),
            ("--lr=0.1 url=http://x?a=1 x=nan y = 3", ""),
        ] {
            let mut found = Vec::new();
            numbers(line, |name, value| found.push(format!("{name} {value}")));
            assert_eq!(found.join(" "), expected, "{line}");
        }
    }

    #[test]
    fn numbers_keep_the_digits_that_matter() {
        for (value, text) in [
            (0.0, "0"),
            (100.0, "100"),
            (94.7123, "94.7123"),
            (0.1 + 0.2, "0.3"),
            (0.000_012_34, "1.234e-5"),
        ] {
            assert_eq!(short(value), text);
        }
    }
}

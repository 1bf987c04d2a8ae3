//! The result of checking a job: errors and warnings at their lines, what the job would hold, and
//! when it would start.

use maud::{Html, html};
use trainyard_proto::v1::JobPreview;
use trainyard_shared::limits::UNLIMITED_TIME_S;

use super::draft::{Place, Remark};
use crate::view::text::{amount, count, cut, ids, length, now, sentence};
use crate::view::widgets::estimate;

/// Lines that are shown before and after a line with a remark.
const AROUND: usize = 2;
/// Longest line that is shown whole.
const WIDTH: usize = 300;

/// Everything that a check has found.
#[derive(Debug, Default)]
pub(super) struct Verdict {
    pub(super) errors: Vec<Remark>,
    /// The warnings of the file's reader.
    pub(super) warnings: Vec<Remark>,
    /// The outlook of a valid job.
    pub(super) outlook: Option<Outlook>,
}

#[derive(Debug, Default)]
pub(super) struct Outlook {
    /// Absent if the leader cannot make previews yet.
    pub(super) preview: Option<JobPreview>,
    /// The schedulers' reasons why the job cannot start.
    pub(super) obstacles: Vec<String>,
    pub(super) nodes: u32,
    pub(super) takes_whole_nodes: bool,
    /// The size of an array.
    pub(super) jobs: Option<u32>,
    /// The experiment that would be created.
    pub(super) new_experiment: Option<String>,
}

impl Verdict {
    /// The remarks with their classes, errors first.
    fn remarks(&self) -> impl Iterator<Item = (&Remark, &'static str)> {
        let errors = self.errors.iter().map(|it| (it, "problem"));
        errors.chain(self.warnings.iter().map(|it| (it, "remark")))
    }

    /// Whether the visitor must see something before the job is submitted.
    pub(super) fn has_warnings(&self) -> bool {
        !self.warnings.is_empty() || self.outlook.iter().any(|it| !it.obstacles.is_empty())
    }

    /// The remarks about a field of the form.
    pub(super) fn at(&self, field: &str) -> Vec<&str> {
        let remarks = self.remarks().map(|(remark, _)| remark);
        let own = remarks.filter(|it| matches!(it.place, Place::Field(name) if name == field));
        own.map(|it| it.text.as_str()).collect()
    }

    /// `file` is the text that the lines refer to.
    pub(super) fn draw(&self, file: &str) -> Html {
        if self.errors.is_empty() && self.outlook.is_none() {
            return html! {};
        }
        let obstacles = self.outlook.as_ref().map_or(&[][..], |it| &it.obstacles);
        let warnings = (self.warnings.len() + obstacles.len()) as u64;
        html! {
            section.card.job-check role=(if self.errors.is_empty() { "status" } else { "alert" }) {
                @if !self.errors.is_empty() { h2 { (count(self.errors.len() as u64, "error")) ". Nothing was submitted." } }
                @else if warnings > 0 { h2 { (count(warnings, "warning")) ". Nothing was submitted." } }
                @else { p.good { "The job is valid. It was not submitted." } }
                ul {
                    @for (remark, class) in self.remarks() {
                        @match remark.place {
                            Place::Job => li class=(class) { (sentence(&remark.text)) },
                            Place::Field(name) => li class=(class) { a href=(format!("#{name}")) { (sentence(&remark.text)) } },
                            Place::Line(_) => {},
                        }
                    }
                    @for obstacle in obstacles { li.remark { (sentence(obstacle)) } }
                }
                (self.listing(file))
                @if let Some(outlook) = &self.outlook { (outlook.draw()) }
            }
        }
    }

    /// The lines with remarks, and the lines around them.
    fn listing(&self, file: &str) -> Html {
        let lines: Vec<&str> = file.lines().collect();
        // An error at the end of the file, or in an empty file, can be after the last line.
        let last = lines.len().max(1);
        let located = self
            .remarks()
            .filter_map(|(remark, class)| match remark.place {
                Place::Line(line) => Some((line.clamp(1, last), remark, class)),
                Place::Job | Place::Field(_) => None,
            });
        let located: Vec<_> = located.collect();
        let is_near = |number: &usize| {
            located
                .iter()
                .any(|(line, ..)| line.abs_diff(*number) <= AROUND)
        };
        html! {
            @if !located.is_empty() {
                ol.listing {
                    @for number in (1..=last).filter(is_near) {
                        @let own: Vec<_> = located.iter().filter(|(line, ..)| *line == number).collect();
                        li value=(number) class=[(!own.is_empty()).then_some("wrong")] {
                            code { (cut(lines.get(number - 1).unwrap_or(&""), WIDTH)) }
                            @for (_, remark, class) in own {
                                p class=(class) { a href="#text" data-line=(number) { "Line " (number) } ": " (remark.text) }
                            }
                        }
                    }
                }
            }
        }
    }
}

impl Outlook {
    fn draw(&self) -> Html {
        html! {
            dl #outlook.facts {
                @if let Some(experiment) = &self.new_experiment { dt { "Experiment" } dd { (experiment) " will be created" } }
                @if let Some(jobs) = self.jobs { dt { "Array" } dd { (count(jobs.into(), "job")) ". The figures below are for its first job." } }
                @if let Some(preview) = &self.preview {
                    @let limit = preview.time_limit.map_or(0, |limit| limit.seconds.unsigned_abs());
                    dt { "Size" }
                    dd {
                        @if self.takes_whole_nodes {
                            strong { (count(self.nodes.into(), "whole node")) }
                            @if preview.gpus > 0 { " with all " (count(preview.gpus, "GPU")) }
                            ", because the number of GPUs is not set"
                        } @else { (count(preview.gpus, "GPU")) " on " (count(self.nodes.into(), "node")) }
                    }
                    dt { "Time limit" }
                    dd {
                        @if limit >= UNLIMITED_TIME_S.unsigned_abs() { "unlimited" } @else { (length(limit)) }
                        @if preview.gpus > 0 && limit < UNLIMITED_TIME_S.unsigned_abs() { ", so up to " (amount(preview.gpus as f64 * limit as f64 / 3_600.0)) " GPU-hours" }
                    }
                    dt { "Start" } dd { (self.start(preview)) }
                }
            }
        }
    }

    fn start(&self, preview: &JobPreview) -> Html {
        html! {
            @if preview.starts_now { "The job would start now in " (ids(&preview.cluster)) "." }
            @else if self.obstacles.iter().any(|it| !it.contains(" but counts as ")) { "The job cannot start as it is." }
            @else if !preview.blocker.is_empty() { "The job would wait: " (sentence(&preview.blocker)) }
            @else {
                @match &preview.estimated_start {
                    Some(start) => { "The job would start " (estimate(start, &now())) },
                    None => "The job would wait for nodes",
                }
                " in " (ids(&preview.cluster))
                @if preview.jobs_ahead > 0 { ", behind " (count(preview.jobs_ahead, "waiting job")) }
                "."
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remark_is_shown_below_its_line_and_text_stays_text() {
        let at = |line, text: &str| {
            vec![Remark {
                place: Place::Line(line),
                text: text.to_owned(),
            }]
        };
        let verdict = Verdict {
            errors: at(4, "no <b>"),
            ..Verdict::default()
        };
        let page = verdict.draw("a\nb\nc\n<i>d\ne\nf\ng\nh").into_string();
        assert!(
            page.contains("&lt;i&gt;d") && page.contains("no &lt;b&gt;"),
            "{page}"
        );
        assert!(
            page.contains("value=\"2\"") && page.contains("value=\"6\""),
            "{page}"
        );
        assert!(!page.contains("value=\"7\""), "{page}");
        let verdict = Verdict {
            errors: at(3, "unexpected end"),
            ..Verdict::default()
        };
        assert!(verdict.draw("").into_string().contains("unexpected end"));
    }
}

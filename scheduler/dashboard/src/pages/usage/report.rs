//! What the Usage page and its CSV file report on: a period of whole days in UTC, and a workspace
//! or all of the visitor's.

use std::collections::BTreeMap;

use prost_types::Timestamp;
use tonic::Status;
use trainyard_proto::v1::{Goodput, ReportUsageRequest, UsageGrouping};
use trainyard_shared::job::goodput::{Part, PerPart, parts};
use trainyard_shared::names::WorkspaceName;
use trainyard_shared::text::escape::csv_cell;
use trainyard_shared::text::time;

use crate::auth::visitor::Visitor;
use crate::view::text::address;

pub(super) const DAY_S: i64 = 86_400;
/// Most workspaces whose reports are added up for a user who cannot read the whole site.
pub(super) const WORKSPACES: usize = 50;

/// The fields of the form, as they were entered or as they default.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Selection {
    pub(super) from: String,
    /// The last day, which is included.
    pub(super) to: String,
    /// An ID, or empty.
    pub(super) workspace: String,
}

/// A field that cannot be read, and how to fix it.
pub(super) type Mistake = (&'static str, &'static str);

/// The totals of a user, a workspace, a day or another group.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Row {
    pub(crate) name: String,
    pub(crate) gpu_hours: f64,
    pub(crate) node_hours: f64,
    pub(crate) attempts: u64,
    /// GPU-hours by how they were spent.
    pub(crate) parts: PerPart<f64>,
}

impl Row {
    /// Adds the numbers of another row.
    pub(crate) fn add(&mut self, other: &Self) {
        self.gpu_hours += other.gpu_hours;
        self.node_hours += other.node_hours;
        self.attempts += other.attempts;
        for (sum, part) in self.parts.iter_mut().zip(other.parts) {
            *sum += part;
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Report {
    /// Days and months in order, other groups largest first.
    pub(crate) rows: Vec<Row>,
    /// Records before this time were deleted.
    pub(crate) complete_since: Option<Timestamp>,
}

/// `2026-11-05`.
pub(super) fn date(seconds: i64) -> String {
    let text = time::format(&time::from_seconds(seconds));
    text.chars().take("2026-11-05".len()).collect()
}

/// The start of the month that contains this second.
pub(crate) fn month_start(seconds: i64) -> i64 {
    time::month_of(seconds).map_or(seconds, |month| month.start)
}

impl Selection {
    /// The default is the current month. `days=N` selects the last N days, and `days=0` everything.
    pub(super) fn of(query: &BTreeMap<String, String>, now: &Timestamp) -> Self {
        let value = |name: &str| {
            query
                .get(name)
                .map(|it| it.trim())
                .filter(|it| !it.is_empty())
        };
        let start = match value("days").and_then(|days| days.parse::<u16>().ok()) {
            None => month_start(now.seconds),
            Some(0) => 0,
            Some(days) => now.seconds - (i64::from(days) - 1) * DAY_S,
        };
        Self {
            from: value("from").map_or_else(|| date(start), str::to_owned),
            to: value("to").map_or_else(|| date(now.seconds), str::to_owned),
            workspace: value("workspace").unwrap_or_default().to_owned(),
        }
    }

    /// The start and the exclusive end, in seconds.
    pub(super) fn check(&self) -> Result<(i64, i64), Mistake> {
        let day = |field, text: &str| {
            let time = time::parse(text)
                .ok()
                .filter(|it| it.seconds >= 0 && date(it.seconds) == text);
            time.map(|it| it.seconds)
                .ok_or((field, "Write a date such as 2026-11-05."))
        };
        let (from, to) = (day("from", &self.from)?, day("to", &self.to)?);
        if to < from {
            return Err(("to", "The last day must not be before the first day."));
        }
        let name = format!("workspaces/{}", self.workspace);
        if !self.workspace.is_empty() && name.parse::<WorkspaceName>().is_err() {
            return Err(("workspace", "Choose a workspace from the list."));
        }
        Ok((from, to + DAY_S))
    }

    /// The URL of this selection below `path`. `by` may be empty.
    pub(super) fn address(&self, path: &str, by: &str) -> String {
        let pairs = [
            ("from", &*self.from),
            ("to", &self.to),
            ("workspace", &self.workspace),
            ("by", by),
        ];
        address(path, &pairs)
    }
}

/// The report of a workspace (an ID) or, if that is empty, of all that the visitor can read.
pub(crate) async fn read(
    visitor: &Visitor,
    workspace: &str,
    (from, to): (i64, i64),
    grouping: UsageGrouping,
) -> Result<Report, Status> {
    let named = format!("workspaces/{workspace}");
    let parents = match workspace {
        "" => visitor.rights().workspaces().unwrap_or_else(|| vec![""]),
        _ => vec![named.as_str()],
    };
    let mut client = visitor.calls().usage();
    let mut sums: BTreeMap<String, Row> = BTreeMap::new();
    let mut complete_since = None;
    for parent in parents.into_iter().take(WORKSPACES) {
        let request = ReportUsageRequest {
            start_time: Some(time::from_seconds(from)),
            end_time: Some(time::from_seconds(to)),
            group_by: grouping.into(),
            parent: parent.to_owned(),
        };
        let report = client.report_usage(request).await?.into_inner();
        complete_since = report.complete_since.filter(|it| it.seconds > from);
        for row in report.rows {
            let unmeasured = Goodput {
                unmeasured_gpu_hours: row.gpu_hours,
                ..Goodput::default()
            };
            sums.entry(row.name).or_default().add(&Row {
                name: String::new(),
                gpu_hours: row.gpu_hours,
                node_hours: row.node_hours,
                attempts: row.attempts,
                parts: parts(&row.goodput.unwrap_or(unmeasured)),
            });
        }
    }
    let rows = sums.into_iter().map(|(name, row)| Row { name, ..row });
    let mut rows: Vec<Row> = rows.collect();
    if !matches!(grouping, UsageGrouping::Day | UsageGrouping::Month) {
        rows.sort_by(|a, b| {
            b.gpu_hours
                .total_cmp(&a.gpu_hours)
                .then(b.node_hours.total_cmp(&a.node_hours))
        });
    }
    Ok(Report {
        rows,
        complete_since,
    })
}

/// The columns of `trainyard usage report --csv`. A name that a spreadsheet would run as a formula
/// is quoted as text.
pub(super) fn csv(rows: &[Row]) -> String {
    let columns = Part::ALL.map(|part| format!("{}_gpu_hours", part.name()));
    let mut lines = vec![format!(
        "name,gpu_hours,node_hours,attempts,{}",
        columns.join(",")
    )];
    let number = |value: f64| {
        let text = format!("{value:.3}");
        text.trim_end_matches('0').trim_end_matches('.').to_owned()
    };
    for row in rows {
        let totals = [
            csv_cell(&row.name),
            number(row.gpu_hours),
            number(row.node_hours),
            row.attempts.to_string(),
        ];
        lines.push(format!(
            "{},{}",
            totals.join(","),
            row.parts.map(number).join(",")
        ));
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selection(pairs: &[(&str, &str)]) -> Selection {
        let query = pairs
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        Selection::of(
            &query.collect(),
            &time::parse("2026-11-05T10:00:00Z").unwrap(),
        )
    }

    #[test]
    fn the_default_is_this_month_and_the_last_day_is_included() {
        let (from, to) = selection(&[]).check().unwrap();
        assert_eq!([date(from), date(to)], ["2026-11-01", "2026-11-06"]);
        assert_eq!(selection(&[("days", "7")]).from, "2026-10-30");
        for (field, value) in [
            ("from", "2026-02-30"),
            ("to", "2026-10-31"),
            ("to", "soon"),
            ("workspace", "a/b"),
        ] {
            assert_eq!(selection(&[(field, value)]).check().unwrap_err().0, field);
        }
    }

    #[test]
    fn a_name_never_becomes_a_formula() {
        let row = Row {
            name: "=1+1,x".to_owned(),
            gpu_hours: 1.5,
            ..Row::default()
        };
        assert_eq!(
            csv(&[row]).lines().nth(1),
            Some("\"'=1+1,x\",1.5,0,0,0,0,0,0,0,0,0")
        );
    }
}

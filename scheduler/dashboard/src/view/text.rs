//! Formats ages, counts, names and links for pages.

use std::time::SystemTime;

use maud::{Html, html};
use prost_types::Timestamp;
use trainyard_shared::names::{ClusterName, JobName, NodeName};
use trainyard_shared::rpc::redact;
use trainyard_shared::text::{plural, time};

pub(crate) use hex::encode as hex;
pub(crate) use trainyard_shared::names::{ids, last_segment as last};
pub(crate) use trainyard_shared::text::size::format as bytes;
pub(crate) use trainyard_shared::text::time::{readable as exact, seconds_between as seconds};

pub(crate) fn now() -> Timestamp {
    Timestamp::from(SystemTime::now())
}

/// Where a resource belongs: `workspaces/w/clusters/c` gives `w`.
pub(crate) fn above(name: &str) -> String {
    let ids = ids(name);
    ids.rsplit_once('/')
        .map_or_else(String::new, |(above, _)| above.to_owned())
}

/// The address of a resource's page.
pub(crate) fn href(name: &str) -> String {
    let parts: Vec<&str> = name.split('/').collect();
    match parts.as_slice() {
        ["workspaces", w, "experiments", e, "jobs", j] => format!("/ui/jobs/{w}/{e}/{j}"),
        ["workspaces", w, "clusters", c] => format!("/ui/clusters/{w}/{c}"),
        ["nodes", node] => format!("/ui/nodes/{node}"),
        ["workspaces", w, "storages", storage] => format!("/ui/storage/{w}/{storage}"),
        ["workspaces", w, "fileServers", ..] => format!("/ui/storage?workspace={w}"),
        ["workspaces", w, "experiments", e] => format!("/ui/jobs?workspace={w}&experiment={e}"),
        ["workspaces", w, ..] => format!("/ui/workspaces/{w}"),
        _ => "/ui".to_owned(),
    }
}

/// A path with a query. Empty values are omitted.
pub(crate) fn address(path: &str, pairs: &[(&str, &str)]) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.extend_pairs(pairs.iter().filter(|(_, value)| !value.is_empty()));
    match query.finish().as_str() {
        "" => path.to_owned(),
        query => format!("{path}?{query}"),
    }
}

/// Address of the jobs of a user, whose name may hold anything.
pub(crate) fn jobs_of(user: &str) -> String {
    address("/ui/jobs", &[("user", user)])
}

/// A message in which the resource names of nodes, clusters and jobs are links.
pub(crate) fn with_links(text: &str) -> Html {
    html! {
        @for word in text.split_inclusive(' ') {
            @let name = word.trim_end_matches([' ', ',', ':', ';', '.']);
            @let is_known = name.parse::<NodeName>().is_ok() || name.parse::<ClusterName>().is_ok() || name.parse::<JobName>().is_ok();
            @if is_known { (link(name)) (word.get(name.len()..).unwrap_or_default()) } @else { (word) }
        }
    }
}

/// A link to a resource, labelled with its IDs.
pub(crate) fn link(name: &str) -> Html {
    if name == redact::JOB {
        return html! { span.quiet { (redact::JOB_TEXT) } };
    }
    html! { a href=(href(name)) { (ids(name)) } }
}

/// A link labelled with the resource's own ID, followed by its parents.
pub(crate) fn link_below(name: &str) -> Html {
    let all = ids(name);
    let (above, id) = all.rsplit_once('/').unwrap_or(("", &all));
    html! { a href=(href(name)) { (id) } " " span.place { (above) } }
}

/// A message from the schedulers. Commands in backticks, or after a final colon, are shown as code.
pub(crate) fn sentence(text: &str) -> Html {
    let backticks = text.matches('`').count();
    html! {
        @if backticks > 0 && backticks.is_multiple_of(2) {
            @for (index, part) in text.split('`').enumerate() {
                @if index.is_multiple_of(2) { (part) } @else { code { (part) } }
            }
        } @else if let Some((message, command)) = text.split_once(": trainyard ") {
            (message) ": " code { "trainyard " (command) }
        } @else {
            (text)
        }
    }
}

/// Indexes of GPUs: `GPU 3`, `GPUs 0–3, 6`.
pub(crate) fn gpus(indexes: &[u32]) -> String {
    let mut runs: Vec<(u32, u32)> = Vec::new();
    for index in indexes {
        match runs.last_mut() {
            Some((_, end)) if *end + 1 == *index => *end = *index,
            _ => runs.push((*index, *index)),
        }
    }
    let said: Vec<String> = runs
        .iter()
        .map(|(from, to)| match to - from {
            0 => from.to_string(),
            1 => format!("{from}, {to}"),
            _ => format!("{from}–{to}"),
        })
        .collect();
    let noun = if indexes.len() == 1 { "GPU" } else { "GPUs" };
    format!("{noun} {}", said.join(", "))
}

/// A length of time in at most two units: `42 s`, `3 min 12 s`, `5 h 7 min`, `9 d`.
pub(crate) fn length(seconds: u64) -> String {
    let two = |large: u64, unit: &str, small: u64, small_unit: &str| match small {
        0 => format!("{large} {unit}"),
        small => format!("{large} {unit} {small} {small_unit}"),
    };
    match seconds {
        0..60 => format!("{seconds} s"),
        60..600 => two(seconds / 60, "min", seconds % 60, "s"),
        600..3_600 => format!("{} min", seconds / 60),
        3_600..86_400 => two(seconds / 3_600, "h", seconds % 3_600 / 60, "min"),
        86_400..864_000 => two(seconds / 86_400, "d", seconds % 86_400 / 3_600, "h"),
        _ => format!("{} d", seconds / 86_400),
    }
}

/// A length of time in its largest unit.
fn about(seconds: u64) -> String {
    let unit = match seconds {
        0..60 => 1,
        60..3_600 => 60,
        3_600..86_400 => 3_600,
        _ => 86_400,
    };
    length(seconds / unit * unit)
}

/// How long ago, with the exact time behind it; nothing for no time.
pub(crate) fn ago(at: Option<&Timestamp>, now: &Timestamp) -> Html {
    html! {
        @if let Some(at) = at {
            time datetime=(time::format(at)) title=(exact(at)) { (about(seconds(at, now))) " ago" }
        }
    }
}

/// A point in time that may lie ahead: `in 5 min`, `now`, or `3 min ago`.
pub(crate) fn relative(at: &Timestamp, now: &Timestamp) -> Html {
    let (ahead, behind) = (seconds(now, at), seconds(at, now));
    html! {
        time datetime=(time::format(at)) title=(exact(at)) {
            @if ahead > 0 { "in " (about(ahead)) }
            @else if behind > 0 { (about(behind)) " ago" }
            @else { "now" }
        }
    }
}

/// A point in time; the reader's browser shows it by its own clock.
pub(crate) fn moment(at: Option<&Timestamp>) -> Html {
    html! {
        @if let Some(at) = at {
            time.local datetime=(time::format(at)) { (exact(at)) }
        }
    }
}

/// `12,345`.
pub(crate) fn number(value: u64) -> String {
    let digits = value.to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// `1 node`, `2,000 nodes`, `3 entries`.
pub(crate) fn count(value: u64, singular: &str) -> String {
    format!("{} {}", number(value), plural::noun(value, singular))
}

/// Whole numbers without a point, others with one digit after it.
pub(crate) fn amount(value: f64) -> String {
    let tenths = (value.max(0.0) * 10.0).round() as u64;
    match tenths % 10 {
        0 if tenths == 0 && value > 0.0 => "< 0.1".to_owned(),
        0 => number(tenths / 10),
        tenth => format!("{}.{tenth}", number(tenths / 10)),
    }
}

/// Truncates a text to `most` characters.
pub(crate) fn cut(text: &str, most: usize) -> String {
    let begin: String = text.chars().take(most).collect();
    if begin.len() < text.len() {
        begin + "…"
    } else {
        begin
    }
}

/// Address of the page about a sweep; without one, about the experiment.
pub(crate) fn compare_address(workspace: &str, experiment: &str, array: &str) -> String {
    address(
        &format!("/ui/compare/{workspace}/{experiment}"),
        &[("array", array)],
    )
}

/// The address if it is one of our pages, else the first page.
pub(crate) fn inside(next: &str) -> &str {
    let is_page = next
        .strip_prefix("/ui")
        .is_some_and(|rest| rest.is_empty() || rest.starts_with(['/', '?']));
    let is_plain = next.bytes().all(|byte| (0x21..0x7f).contains(&byte)) && !next.contains('\\');
    if is_page && is_plain { next } else { "/ui" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lengths_sizes_and_numbers() {
        for (seconds, text) in [
            (0, "0 s"),
            (192, "3 min 12 s"),
            (1_800, "30 min"),
            (18_420, "5 h 7 min"),
            (864_000, "10 d"),
        ] {
            assert_eq!(length(seconds), text);
        }
        assert_eq!(bytes(1_536), "1.5 kB");
        assert_eq!(bytes(48 << 30), "52 GB");
        assert_eq!(count(1, "job"), "1 job");
        assert_eq!(count(1_234_567, "job"), "1,234,567 jobs");
        assert_eq!(count(2, "entry"), "2 entries");
        assert_eq!(hex([0, 171]), "00ab");
        assert_eq!(amount(2_002.26), "2,002.3");
        assert_eq!(amount(7.0), "7");
        assert_eq!(gpus(&[3]), "GPU 3");
        assert_eq!(gpus(&[0, 1, 2, 3, 6, 7]), "GPUs 0–3, 6, 7");
    }

    #[test]
    fn commands_in_messages_are_shown_as_code() {
        for (text, markup) in [
            ("run `a <b>` now", "run <code>a &lt;b&gt;</code> now"),
            (
                "see: trainyard status",
                "see: <code>trainyard status</code>",
            ),
            ("one ` only", "one ` only"),
        ] {
            assert_eq!(sentence(text).into_string(), markup);
        }
    }

    #[test]
    fn names_lead_to_their_pages() {
        for (name, address) in [
            ("workspaces/w/experiments/e/jobs/j", "/ui/jobs/w/e/j"),
            ("workspaces/w/clusters/c", "/ui/clusters/w/c"),
            ("nodes/n.example", "/ui/nodes/n.example"),
            (
                "workspaces/w/experiments/e",
                "/ui/jobs?workspace=w&experiment=e",
            ),
            ("workspaces/w", "/ui/workspaces/w"),
        ] {
            assert_eq!(href(name), address);
        }
        assert_eq!(ids("workspaces/w/experiments/e/jobs/j"), "w/e/j");
        assert_eq!(above("workspaces/w/experiments/e/jobs/j"), "w/e");
    }
}

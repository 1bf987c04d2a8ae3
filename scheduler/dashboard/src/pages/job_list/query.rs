//! Converts the query of the Jobs page to the schedulers' filter syntax, and builds the URLs of other pages of the same list.

use std::collections::BTreeMap;

use crate::view::text;

/// States that can be asked for.
pub(super) const STATES: [&str; 6] = [
    "queued",
    "running",
    "terminating",
    "succeeded",
    "failed",
    "cancelled",
];
/// Ends a filter for failed jobs, which would otherwise include the cancelled ones.
pub(super) const NOT_CANCELLED: &str = " AND state != cancelled";
/// What stands in an address, beside where the page begins.
const FIELDS: [&str; 7] = [
    "state",
    "name",
    "user",
    "cluster",
    "workspace",
    "experiment",
    "array",
];
/// Created before this time.
const BEFORE: &str = "before";
/// Token of the page.
const PAGE: &str = "page";

/// Where a page of the list begins.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct PageStart {
    /// Only what was created before; empty: everything.
    pub(super) before: String,
    /// The schedulers' token; empty: from the start.
    pub(super) token: String,
}

/// See the module.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct JobQuery(BTreeMap<String, String>);

impl JobQuery {
    /// Takes a query; what it does not know is left out.
    pub(super) fn read(query: BTreeMap<String, String>) -> Self {
        let known = |name: &str| FIELDS.contains(&name) || [BEFORE, PAGE].contains(&name);
        let query = query
            .into_iter()
            .map(|(key, value)| (key, value.trim().to_owned()));
        Self(
            query
                .filter(|(key, value)| known(key) && !value.is_empty())
                .collect(),
        )
    }

    /// What was asked for; empty: nothing.
    pub(super) fn value(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// Whether some jobs are left out.
    pub(super) fn is_filtered(&self) -> bool {
        FIELDS.iter().any(|name| !self.value(name).is_empty())
    }

    /// Whether it is not the first page.
    pub(super) fn is_later(&self) -> bool {
        !self.value(BEFORE).is_empty() || !self.value(PAGE).is_empty()
    }

    /// Whether the jobs of one array are asked for: then each has its row.
    pub(super) fn is_array(&self) -> bool {
        !self.value("array").is_empty()
    }

    /// Parent of the list.
    pub(super) fn parent(&self) -> String {
        let any = |name| match self.value(name) {
            "" => "-",
            value => value,
        };
        format!(
            "workspaces/{}/experiments/{}",
            any("workspace"),
            any("experiment")
        )
    }

    /// Prefix of the names of all jobs that could match.
    pub(super) fn watched(&self) -> String {
        match self.value("workspace") {
            "" => "workspaces/".to_owned(),
            workspace => format!("workspaces/{workspace}/"),
        }
    }

    /// The filter in the schedulers' words.
    pub(super) fn filter(&self, before: &str) -> String {
        let terms = [
            ("state", "=", self.value("state")),
            ("name", ":", self.value("name")),
            ("user", "=", self.value("user")),
            ("cluster", "=", self.value("cluster")),
            ("array", "=", self.value("array")),
            ("creation_time", "<", before),
        ];
        let terms = terms.iter().filter(|(_, _, value)| !value.is_empty());
        let terms: Vec<String> = terms
            .map(|(field, operator, value)| format!("{field} {operator} {}", quoted(value)))
            .collect();
        let is_failed = self.value("state") == "failed";
        terms.join(" AND ") + if is_failed { NOT_CANCELLED } else { "" }
    }

    /// Where this page begins.
    pub(super) fn start(&self) -> PageStart {
        PageStart {
            before: self.value(BEFORE).to_owned(),
            token: self.value(PAGE).to_owned(),
        }
    }

    /// Address of the page that begins there.
    pub(super) fn with(&self, start: &PageStart) -> String {
        let mut query = form_urlencoded::Serializer::new(String::new());
        let kept = FIELDS.iter().map(|name| (*name, self.value(name)));
        let begin = [
            (BEFORE, start.before.as_str()),
            (PAGE, start.token.as_str()),
        ];
        for (name, value) in kept.chain(begin) {
            if !value.is_empty() {
                query.append_pair(name, value);
            }
        }
        format!("/ui/jobs?{}", query.finish())
    }

    /// Address of the page that compares these jobs, if they are those of one sweep or experiment.
    pub(super) fn compare(&self) -> Option<String> {
        let (workspace, experiment) = (self.value("workspace"), self.value("experiment"));
        let is_one = !workspace.is_empty() && !experiment.is_empty();
        is_one.then(|| text::compare_address(workspace, experiment, self.value("array")))
    }

    /// Address of the first page.
    pub(super) fn first_page(&self) -> String {
        self.with(&PageStart::default())
    }
}

/// In quotes that the text does not have itself.
fn quoted(text: &str) -> String {
    if text.contains('"') {
        format!("'{}'", text.replace('\'', ""))
    } else {
        format!("\"{text}\"")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted(pairs: &[(&str, &str)]) -> JobQuery {
        let pairs = pairs.iter();
        JobQuery::read(
            pairs
                .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
                .collect(),
        )
    }

    #[test]
    fn the_address_becomes_a_filter() {
        let some = wanted(&[
            ("state", "failed"),
            ("name", " lr\" "),
            ("workspace", "w"),
            ("odd", "1"),
            ("page", "ab"),
        ]);
        assert_eq!(
            some.filter(""),
            "state = \"failed\" AND name : 'lr\"' AND state != cancelled"
        );
        assert_eq!(some.parent(), "workspaces/w/experiments/-");
        assert_eq!(some.watched(), "workspaces/w/");
        assert!(some.is_filtered() && some.is_later());
        assert_eq!(wanted(&[]).filter("T"), "creation_time < \"T\"");
    }

    #[test]
    fn other_pages_keep_what_was_asked_for() {
        let some = wanted(&[("user", "a&b"), ("page", "ab"), ("before", "x")]);
        assert_eq!(some.first_page(), "/ui/jobs?user=a%26b");
        let next = PageStart {
            before: "2031-01-01T00:00:00Z".to_owned(),
            token: "cd".to_owned(),
        };
        assert_eq!(
            some.with(&next),
            "/ui/jobs?user=a%26b&before=2031-01-01T00%3A00%3A00Z&page=cd"
        );
    }
}

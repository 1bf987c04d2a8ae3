//! The address of the Jobs page: converts it to a search, and builds the addresses of related
//! lists.

use std::collections::BTreeMap;

use trainyard_proto::v1::SearchJobsRequest;
use trainyard_shared::names::ExperimentName;

use super::search_text::{self, term};
use crate::view::text;

/// Rows of a page.
pub(super) const ROWS: u32 = 50;
/// Parameters that links set. The page shows each as a tag that can be removed.
pub(super) const SCOPES: [&str; 5] = ["workspace", "experiment", "array", "cluster", "user"];
const OTHERS: [&str; 4] = ["q", "state", "sort", "page"];
/// The order without a `sort` parameter.
const NEWEST_FIRST: &str = "-creation_time";

/// The known parameters that are not empty.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct JobQuery(BTreeMap<String, String>);

impl JobQuery {
    /// Reads the query part of an address, and ignores unknown parameters.
    pub(crate) fn read(query: &str) -> Self {
        let pairs = form_urlencoded::parse(query.as_bytes());
        let mut all: BTreeMap<String, String> = pairs
            .map(|(key, value)| (key.into_owned(), value.trim().to_owned()))
            .collect();
        if let Some(name) = all.remove("name") {
            let search = all.entry("q".to_owned()).or_default();
            // This parameter matches only the names of jobs, unlike a word of the search.
            let field = if name.is_empty() || name.contains(['*', '?', '/', ' ']) {
                ""
            } else {
                "name:"
            };
            *search = format!("{search} {field}{name}").trim().to_owned();
        }
        let place = all.get("experiment").and_then(|it| it.split_once('/'));
        if let Some((workspace, experiment)) = place.map(|(w, e)| (w.to_owned(), e.to_owned())) {
            all.insert("workspace".to_owned(), workspace);
            all.insert("experiment".to_owned(), experiment);
        }
        all.retain(|key, value| {
            !value.is_empty() && (SCOPES.contains(&key.as_str()) || OTHERS.contains(&key.as_str()))
        });
        Self(all)
    }

    /// The value of a parameter; empty if it is not set.
    pub(crate) fn value(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// The same list with one parameter changed or, for an empty value, removed. It starts at its
    /// first page.
    pub(crate) fn with(&self, name: &str, value: &str) -> Self {
        let mut other = self.0.clone();
        other.remove("page");
        match value {
            "" => other.remove(name),
            value => other.insert(name.to_owned(), value.to_owned()),
        };
        Self(other)
    }

    pub(super) fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0
            .iter()
            .map(|(key, value)| (key.as_str(), value.as_str()))
    }

    /// The query part of its address.
    pub(super) fn encoded(&self) -> String {
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.extend_pairs(self.pairs()).finish()
    }

    pub(crate) fn address(&self) -> String {
        if self.0.is_empty() {
            "/ui/jobs".to_owned()
        } else {
            format!("/ui/jobs?{}", self.encoded())
        }
    }

    /// Whether some jobs may be left out.
    pub(super) fn is_filtered(&self) -> bool {
        self.0.keys().any(|key| key != "sort" && key != "page")
    }

    /// Whether it lists the jobs of one array, each in its own row.
    pub(super) fn is_array(&self) -> bool {
        self.0.contains_key("array")
    }

    /// The page number, starting at 1.
    pub(super) fn page(&self) -> u32 {
        self.value("page").parse().unwrap_or(1).max(1)
    }

    /// The sorted column, and whether the order is descending.
    pub(super) fn sort(&self) -> (&str, bool) {
        let sort = match self.value("sort") {
            "" if self.is_array() => "name",
            "" => NEWEST_FIRST,
            sort => sort,
        };
        sort.strip_prefix('-')
            .map_or((sort, false), |column| (column, true))
    }

    /// Prefix of the names of all jobs that could match.
    pub(super) fn watched(&self) -> String {
        match self.value("workspace") {
            "" | "-" => "workspaces/".to_owned(),
            workspace => format!("workspaces/{workspace}/"),
        }
    }

    /// The request for this page, or a sentence about what cannot be read.
    pub(crate) fn request(&self) -> Result<SearchJobsRequest, String> {
        let any = |name| {
            Some(self.value(name))
                .filter(|it| !it.is_empty())
                .unwrap_or("-")
        };
        let parent = |w: &str, e: &str| format!("workspaces/{w}/experiments/{e}");
        let named = |name| Some(any(name)).filter(|it| *it != "-").unwrap_or("any");
        parent(named("workspace"), named("experiment"))
            .parse::<ExperimentName>()
            .map_err(|error| error.to_string())?;
        let mut terms = search_text::terms(self.value("q"))?;
        for field in ["array", "cluster", "user"] {
            terms.extend(self.0.get(field).map(|value| term(field, "=", value)));
        }
        let (column, descending) = self.sort();
        Ok(SearchJobsRequest {
            parent: parent(any("workspace"), any("experiment")),
            filter: terms.join(" AND "),
            row_filter: match self.value("state") {
                "" => String::new(),
                state => term("state", "=", state),
            },
            order_by: format!("{column} {}", if descending { "desc" } else { "asc" }),
            fold_arrays: !self.is_array(),
            skip: (self.page() - 1).saturating_mul(ROWS),
            page_size: ROWS,
        })
    }

    /// Address of the page that compares these jobs, if they belong to one array or experiment.
    pub(crate) fn compare(&self) -> Option<String> {
        let (workspace, experiment) = (self.value("workspace"), self.value("experiment"));
        let is_one = !workspace.is_empty() && !experiment.is_empty();
        is_one.then(|| text::compare_address(workspace, experiment, self.value("array")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_becomes_a_search() {
        let query = JobQuery::read(
            "state=failed&name=lr-*&experiment=w/e&odd=1&page=3&sort=-gpus&user=a%22",
        );
        let expected = SearchJobsRequest {
            parent: "workspaces/w/experiments/e".to_owned(),
            filter: r#"name ~ "lr-*" AND user = "a\"""#.to_owned(),
            row_filter: "state = \"failed\"".to_owned(),
            order_by: "gpus desc".to_owned(),
            fold_arrays: true,
            skip: 100,
            page_size: ROWS,
        };
        assert_eq!(query.request(), Ok(expected));
        assert_eq!(query.watched(), "workspaces/w/");
        assert_eq!(
            JobQuery::read("name=lr").request().unwrap().filter,
            r#"name : "lr""#
        );
        assert!(JobQuery::read("workspace=a+b").request().is_err());
        assert_eq!(JobQuery::read("page=0").request().unwrap().skip, 0);
    }

    #[test]
    fn related_lists_keep_the_search_and_start_at_their_first_page() {
        let query = JobQuery::read("user=a%26b&page=2&state=failed");
        assert_eq!(query.with("state", "").address(), "/ui/jobs?user=a%26b");
        assert_eq!(
            query.with("page", "3").address(),
            "/ui/jobs?page=3&state=failed&user=a%26b"
        );
    }
}

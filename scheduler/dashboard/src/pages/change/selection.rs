//! The jobs that a form names: single jobs, arrays, or all that match a search.

use std::collections::{BTreeMap, BTreeSet};

use tonic::{Code, Status};
use trainyard_http::Calls;
use trainyard_proto::v1::{Job, ListJobsRequest, SearchJobsRequest};
use trainyard_shared::job::accessors::has_ended;
use trainyard_shared::names::JobName;

use super::form::{FROM_JOB, Fields, bad_request, field};
use super::verb::Verb;
use crate::data::calls::{self, MOST};
use crate::data::search;
use crate::failure::Failure;
use crate::pages::job::lookup;
use crate::pages::job_list::query::JobQuery;
use crate::pages::job_list::search_text::term;
use crate::view::text::{href, ids};

/// Most jobs of one change, which the schedulers take by their names.
pub(super) const MAX_JOBS: usize = 10_000;
/// Most rows of one selection.
const MAX_SELECTED: usize = 200;
/// Most jobs that the Compare page accepts by name.
const MAX_COMPARED: u32 = 50;

#[derive(Debug, Default)]
pub(super) struct Selection {
    /// Resource names.
    jobs: Vec<String>,
    groups: Vec<Group>,
}

/// The jobs below a parent that match a filter.
#[derive(Debug)]
struct Group {
    parent: String,
    filter: String,
    /// The Compare page of the same jobs, if they are a whole array or experiment.
    compare: Option<String>,
}

/// What a change needs to know of a job. Ten thousand whole jobs would be large.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) user: String,
    pub(super) mark: String,
    pub(super) has_ended: bool,
}

/// The jobs of a selection that a verb would change.
#[derive(Debug, Default)]
pub(super) struct Found {
    /// By resource name.
    pub(super) targets: BTreeMap<String, Target>,
    /// The first job that was selected by its name.
    pub(super) first: Option<Job>,
    /// Resource names of the sets that are changed as a whole, or that a deletion stops.
    pub(super) sets: BTreeSet<String>,
    /// Whether there are more than [`MAX_JOBS`].
    pub(super) is_partial: bool,
    /// A job that is created later is never changed.
    pub(super) revision: u64,
}

impl Selection {
    pub(super) fn read(fields: &Fields) -> Result<Self, Failure> {
        let (list, mut selection) = (JobQuery::read(field(fields, "query")), Self::default());
        if !field(fields, "all").is_empty() {
            (selection.groups).push(Group::of(&list, field(fields, "time"))?);
            return Ok(selection);
        }
        for (kind, key) in fields.keys().filter_map(|name| name.split_once(':')) {
            match (kind, &key.split('/').collect::<Vec<_>>()[..]) {
                ("job", &[workspace, experiment, id]) => {
                    let ids = (workspace.to_owned(), experiment.to_owned(), id.to_owned());
                    selection.jobs.push(lookup::name(&ids)?);
                }
                // Without a UUID, the list would contain the whole experiment.
                ("array", &[workspace, experiment, uid]) if !uid.is_empty() => {
                    let list = list
                        .with("workspace", workspace)
                        .with("experiment", experiment);
                    selection
                        .groups
                        .push(Group::of(&list.with("array", uid), "")?);
                }
                _ => return Err(bad_request("The form names no job. Nothing was changed.")),
            }
        }
        match selection.jobs.len() + selection.groups.len() {
            0 => Err(bad_request(
                "No job is selected. Go back and select at least one.",
            )),
            1..=MAX_SELECTED => Ok(selection),
            _ => Err(bad_request(format!(
                "At most {MAX_SELECTED} rows can be selected. Narrow the search and select all matching jobs instead."
            ))),
        }
    }

    /// A set's jobs start and stop together, so each of them stands for all. Only a deletion takes
    /// them one by one.
    pub(super) async fn find(&self, calls: &Calls, verb: Verb) -> Result<Found, Status> {
        let (mut found, mut sets) = (Found::default(), BTreeMap::new());
        let mut note_set = |job: &Job| {
            let affects_others = verb != Verb::Delete || !has_ended(job);
            let set = job
                .array
                .iter()
                .filter(|it| !it.set.is_empty() && affects_others);
            sets.extend(set.map(|it| (it.set.clone(), it.uid.clone())));
        };
        for name in &self.jobs {
            match lookup::get(calls, name).await {
                Ok(job) => {
                    note_set(&job);
                    found.add(&job, verb);
                    found.first.get_or_insert(job);
                }
                Err(status) if status.code() == Code::NotFound => {}
                Err(status) => return Err(status),
            }
        }
        for group in &self.groups {
            found
                .list(calls, (&group.parent, &group.filter), verb, &mut note_set)
                .await?;
        }
        for (set, uid) in sets {
            if let Some(name) = set.parse::<JobName>().ok().filter(|_| verb != Verb::Delete) {
                let (parent, filter) = (name.experiment().to_string(), term("array", "=", &uid));
                found
                    .list(calls, (&parent, &filter), verb, &mut |_| ())
                    .await?;
            }
            found.sets.insert(set);
        }
        Ok(found)
    }

    /// The address of the page that compares the selection.
    pub(super) async fn compare(self, calls: &Calls) -> Result<String, Failure> {
        let Self { mut jobs, groups } = self;
        if jobs.is_empty()
            && let [only] = &groups[..]
            && let Some(address) = &only.compare
        {
            return Ok(address.clone());
        }
        for group in groups {
            let request = SearchJobsRequest {
                parent: group.parent,
                filter: group.filter,
                page_size: MAX_COMPARED + 1,
                ..SearchJobsRequest::default()
            };
            let found = search::jobs(calls, request).await?;
            jobs.extend(found.rows.into_iter().map(|row| row.name));
            if jobs.len() > MAX_COMPARED as usize {
                break;
            }
        }
        if jobs.len() > MAX_COMPARED as usize {
            return Err(bad_request(format!(
                "At most {MAX_COMPARED} selected jobs can be compared. Select fewer jobs, or one whole array."
            )));
        }
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.extend_pairs(jobs.iter().map(|job| ("job", ids(job))));
        Ok(format!("/ui/compare?{}", query.finish()))
    }
}

impl Found {
    fn add(&mut self, job: &Job, verb: Verb) {
        if !verb.changes(job) || self.targets.contains_key(&job.name) {
            return;
        }
        self.is_partial |= self.targets.len() == MAX_JOBS;
        if !self.is_partial {
            let target = Target {
                user: job.user.clone(),
                mark: verb.mark(job),
                has_ended: has_ended(job),
            };
            self.targets.insert(job.name.clone(), target);
        }
    }

    async fn list(
        &mut self,
        calls: &Calls,
        (parent, filter): (&str, &str),
        verb: Verb,
        seen: &mut impl FnMut(&Job),
    ) -> Result<(), Status> {
        let mut request = ListJobsRequest {
            parent: parent.to_owned(),
            filter: all_of([filter, verb.filter()]),
            page_size: MOST,
            ..ListJobsRequest::default()
        };
        loop {
            let page = calls::jobs(calls, request.clone()).await?;
            self.revision = self.revision.max(page.revision);
            for job in page.jobs.iter().filter(|job| verb.changes(job)) {
                seen(job);
                self.add(job, verb);
            }
            if self.is_partial || page.next_page_token.is_empty() {
                return Ok(());
            }
            request.page_token = page.next_page_token;
        }
    }
}

/// The page from which the visitor has come.
pub(super) fn origin(fields: &Fields, found: &Found) -> String {
    match found
        .first
        .as_ref()
        .filter(|_| fields.contains_key(FROM_JOB))
    {
        Some(job) => href(&job.name),
        None => JobQuery::read(field(fields, "query")).address(),
    }
}

impl Group {
    /// The jobs of a list. Jobs that were created after `shown`, which the visitor has not seen,
    /// are left out.
    fn of(list: &JobQuery, shown: &str) -> Result<Self, Failure> {
        let request = list.request().map_err(bad_request)?;
        let existed = (!shown.is_empty()).then(|| term("creation_time", "<=", shown));
        let is_whole = ["q", "state", "user", "cluster"]
            .iter()
            .all(|name| list.value(name).is_empty());
        Ok(Self {
            filter: all_of(
                [
                    &request.filter,
                    &request.row_filter,
                    &existed.unwrap_or_default(),
                ]
                .map(String::as_str),
            ),
            parent: request.parent,
            compare: list.compare().filter(|_| is_whole),
        })
    }
}

fn all_of<'f>(filters: impl IntoIterator<Item = &'f str>) -> String {
    Vec::from_iter(filters.into_iter().filter(|it| !it.is_empty())).join(" AND ")
}

//! The rows of the job list, newest first. A row is one job, or one array of up to ten thousand jobs.
//!
//! All jobs of an array have the same creation time. After the first of them, the list therefore continues with jobs created before that
//! time, and the rest of the array is never read.

use tonic::{Code, Status};
use trainyard_http::Calls;
use trainyard_proto::v1::{Job, ListJobsRequest, ListJobsResponse};
use trainyard_shared::text::time;

use super::query::{JobQuery, NOT_CANCELLED, PageStart};
use crate::data::calls;
use crate::view::text::{ids, number};

/// Rows of a page.
pub(super) const ROWS: usize = 50;
/// Calls for a page. With so many arrays in a row it becomes a shorter one.
const CALLS: usize = 16;
/// Jobs that are counted of an array in one state.
const COUNTED: u32 = 100;

/// One row.
#[derive(Debug)]
pub(super) enum Row {
    Job(Box<Job>),
    Array(Box<Array>),
}

/// Jobs that were made by one sweep.
#[derive(Debug)]
pub(super) struct Array {
    /// The one that the list came upon.
    pub(super) first: Job,
    pub(super) size: u32,
    uid: String,
    running: JobCount,
    failed: JobCount,
    cancelled: JobCount,
    waits: bool,
}

/// Jobs, and whether there are more.
#[derive(Debug, Default, Clone, Copy)]
struct JobCount {
    jobs: u64,
    more: bool,
}

/// A page.
#[derive(Debug, Default)]
pub(crate) struct Rows {
    pub(super) rows: Vec<Row>,
    /// Where the next page begins, if there is one.
    pub(super) next: Option<PageStart>,
}

/// Reads a page of at most so many rows.
pub(super) async fn rows(calls: &Calls, wanted: &JobQuery, most: usize) -> Result<Rows, Status> {
    let mut start = wanted.start();
    let mut rows = Vec::new();
    for _ in 0..CALLS {
        let request = ListJobsRequest {
            parent: wanted.parent(),
            page_size: u32::try_from(most - rows.len()).unwrap_or(1),
            page_token: start.token.clone(),
            filter: wanted.filter(&start.before),
            order_by: "creation_time desc".to_owned(),
        };
        let page = list(calls, request).await?;
        let mut behind = None;
        for job in page.jobs {
            let array = job
                .array
                .as_ref()
                .filter(|it| it.size > 1 && !wanted.is_array());
            let Some((array, created)) = array.zip(job.creation_time.as_ref()) else {
                rows.push(Row::Job(Box::new(job)));
                continue;
            };
            behind = Some(time::format(created));
            let (uid, size) = (array.uid.clone(), array.size);
            rows.push(Row::Array(Box::new(
                Array::read(calls, job, uid, size).await?,
            )));
            break;
        }
        start = match behind {
            Some(before) => PageStart {
                before,
                token: String::new(),
            },
            None if page.next_page_token.is_empty() => return Ok(Rows { rows, next: None }),
            None => PageStart {
                token: page.next_page_token,
                ..start
            },
        };
        if rows.len() >= most {
            break;
        }
    }
    Ok(Rows {
        rows,
        next: Some(start),
    })
}

/// Lists jobs. A leader of the previous release does not know `cancelled`, and then lists cancelled jobs as failed.
async fn list(calls: &Calls, request: ListJobsRequest) -> Result<ListJobsResponse, Status> {
    let older = request.filter.strip_suffix(NOT_CANCELLED);
    match (calls::jobs(calls, request.clone()).await, older) {
        (Err(status), Some(filter)) if status.code() == Code::InvalidArgument => {
            let filter = filter.to_owned();
            calls::jobs(calls, ListJobsRequest { filter, ..request }).await
        }
        (answer, _) => answer,
    }
}

impl Array {
    async fn read(calls: &Calls, first: Job, uid: String, size: u32) -> Result<Self, Status> {
        let parent = first
            .name
            .rsplit_once("/jobs/")
            .map_or("", |(parent, _)| parent);
        let count = async |state: &str, page_size: u32| {
            let request = ListJobsRequest {
                parent: parent.to_owned(),
                page_size,
                filter: format!("array = \"{uid}\" AND state = {state}"),
                ..ListJobsRequest::default()
            };
            let page = list(calls, request).await?;
            Ok::<_, Status>(JobCount {
                jobs: page.jobs.len() as u64,
                more: !page.next_page_token.is_empty(),
            })
        };
        let only_failed = format!("failed{NOT_CANCELLED}");
        let (running, failed, cancelled, waits) = tokio::try_join!(
            count("running", COUNTED),
            count(&only_failed, COUNTED),
            // An older leader refuses this filter.
            async { Ok(count("cancelled", COUNTED).await.unwrap_or_default()) },
            count("queued", 1)
        )?;
        Ok(Self {
            first,
            size,
            uid: uid.clone(),
            running,
            failed,
            cancelled,
            waits: waits.jobs > 0,
        })
    }

    /// Where it belongs, and what the names of its jobs begin with.
    pub(super) fn place(&self) -> (String, String) {
        let all = ids(&self.first.name);
        let (above, id) = all.rsplit_once('/').unwrap_or(("", &all));
        let id = id.rsplit_once('-').map_or(id, |(id, _)| id);
        (above.to_owned(), id.to_owned())
    }

    /// Address of the list of its jobs.
    pub(super) fn address(&self) -> String {
        let mut parts = self.first.name.split('/').skip(1).step_by(2);
        let (workspace, experiment) = (parts.next().unwrap_or("-"), parts.next().unwrap_or("-"));
        format!(
            "/ui/jobs?workspace={workspace}&experiment={experiment}&array={}",
            self.uid
        )
    }

    /// What it does as a whole.
    pub(super) fn state(&self) -> &'static str {
        if self.running.jobs > 0 {
            "running"
        } else if self.waits {
            "queued"
        } else if self.failed.jobs > 0 {
            "failed"
        } else if self.cancelled.jobs > 0 {
            "cancelled"
        } else {
            "succeeded"
        }
    }

    /// Its numbers: `8 running, 2 failed`.
    pub(super) fn said(&self) -> String {
        let parts = [
            (self.running, "running"),
            (self.failed, "failed"),
            (self.cancelled, "cancelled"),
        ];
        let parts = parts.iter().filter(|(counted, _)| counted.jobs > 0);
        let parts: Vec<String> = parts
            .map(|(it, word)| {
                format!(
                    "{}{} {word}",
                    number(it.jobs),
                    if it.more { "+" } else { "" }
                )
            })
            .collect();
        parts.join(", ")
    }
}

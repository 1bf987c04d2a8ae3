//! Requests that list many jobs.

use tonic::Status;
use trainyard_proto::v1::{Job, ListJobsRequest};

use super::Api;

/// Which jobs, and in which order.
#[derive(Debug, Clone, Default)]
pub(crate) struct Query {
    /// `workspaces/{w}/experiments/{e}`, where `-` stands for any.
    pub(crate) parent: String,
    /// The schedulers' filter; empty: all.
    pub(crate) filter: String,
    /// The schedulers' order; empty: by name.
    pub(crate) order_by: String,
}

impl Query {
    pub(crate) fn request(&self) -> ListJobsRequest {
        ListJobsRequest {
            parent: self.parent.clone(),
            filter: self.filter.clone(),
            order_by: self.order_by.clone(),
            ..ListJobsRequest::default()
        }
    }
}

/// Jobs as of a revision.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    pub(crate) jobs: Vec<Job>,
    /// A watch from the revision after this one misses nothing.
    pub(crate) revision: u64,
}

impl Api {
    /// All jobs of a query.
    pub(crate) async fn query_jobs(&self, query: &Query) -> Result<Listing, Status> {
        let mut pages = self.pages(query.request());
        let mut jobs = Vec::new();
        // Keep the first page's revision, because jobs may change while later pages are read.
        let mut revision = None;
        while let Some(page) = pages.next().await? {
            revision.get_or_insert(page.revision);
            jobs.extend(page.jobs);
        }
        Ok(Listing {
            jobs,
            revision: revision.unwrap_or_default(),
        })
    }

    /// The first job that matches. A page can be empty without being the last one.
    pub(crate) async fn first_job(&self, query: &Query) -> Result<Option<Job>, Status> {
        let mut request = query.request();
        request.page_size = 1;
        loop {
            let page = self.list_jobs(request.clone()).await?;
            if !page.jobs.is_empty() || page.next_page_token.is_empty() {
                return Ok(page.jobs.into_iter().next());
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Like [`query_jobs`](Self::query_jobs), but fails if the parent does not exist.
    pub(crate) async fn query_jobs_checked(&self, query: &Query) -> Result<Listing, Status> {
        let listing = self.query_jobs(query).await?;
        if listing.jobs.is_empty() {
            self.check_parent_exists(&query.parent).await?;
        }
        Ok(listing)
    }
}

//! The keys of `scontrol update` that change what a pending job waits for.

use prost_types::Timestamp;
use trainyard_proto::v1::{
    DependencyList, JobAction, JobChange, JobSummary, NodeList, RequestChange,
};
use trainyard_shared::names::host_list;

use super::dependencies::Dependencies;
use super::spec::node_patterns;
use crate::error::Error;
use crate::getopt::Given;
use crate::job_id::JobId;
use crate::site::Site;
use crate::times::Clock;
use crate::{changes, jobs, output, values};

/// The new values.
#[derive(Debug, Default)]
pub(crate) struct Waiting {
    begin: Option<i64>,
    throttle: Option<u32>,
    dependencies: Option<Dependencies>,
    request: RequestChange,
    /// The length of `ReqNodeList`.
    named_nodes: usize,
}

impl Waiting {
    /// Returns whether the key is one of these.
    pub(crate) fn read(&mut self, key: &str, value: &str) -> Result<bool, Error> {
        let invalid = |reason: String| Error::failure(format!("invalid {key}={value}: {reason}"));
        let nodes = || {
            let names = if value.is_empty() {
                Ok(Vec::new())
            } else {
                values::hosts(value)
            };
            let names = node_patterns(&names.map_err(invalid)?);
            Ok::<_, Error>(Some(NodeList { names }))
        };
        match key.to_ascii_lowercase().as_str() {
            "starttime" | "eligibletime" => {
                self.begin = Some(
                    Clock::system()
                        .parse_begin(value)
                        .map_err(invalid)?
                        .unwrap_or(0),
                )
            }
            "arraytaskthrottle" if value == "0" => self.throttle = Some(0),
            "arraytaskthrottle" => self.throttle = Some(values::count(value).map_err(invalid)?),
            "excnodelist" => self.request.exclude_nodes = nodes()?,
            "reqnodelist" => {
                self.request.nodes = nodes()?;
                self.named_nodes = host_list::expand(value).map_or(0, |names| names.len());
            }
            "numnodes" => match values::node_range(value).map_err(invalid)? {
                (min, max) if min == max => self.request.node_count = Some(min),
                _ => return Err(invalid("expected one number".to_owned())),
            },
            "minmemorynode" => {
                let mib = values::memory_mib(value).map_err(invalid)?;
                self.request.memory_mib = Some(u32::try_from(mib).unwrap_or(u32::MAX));
            }
            "dependency" => {
                let given = Given {
                    name: "dependency",
                    value: (value != "0").then(|| value.into()),
                    place: String::new(),
                };
                let dependencies = Dependencies::parse(&given)?;
                if dependencies.has_corresponding() {
                    return Err(invalid(
                        "only sbatch takes aftercorr; use afterok for each element".to_owned(),
                    ));
                }
                self.dependencies = Some(dependencies);
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.begin.is_none()
            && self.throttle.is_none()
            && self.dependencies.is_none()
            && self.request == RequestChange::default()
    }

    /// The update for the jobs that were `found` for the `ids`.
    pub(crate) async fn change(
        &self,
        site: &Site,
        ids: &[JobId],
        found: &[JobSummary],
    ) -> Result<JobChange, Error> {
        let is_whole = |job: &JobSummary| {
            ids.iter()
                .any(|id| id.indexes.is_empty() && id.number == job.array_number)
        };
        if self.throttle.is_some() && !found.iter().all(is_whole) {
            return Err(Error::failure(
                "ArrayTaskThrottle applies to a whole array; give the ID of an array, without an index",
            ));
        }
        if found.iter().any(|job| {
            self.named_nodes > self.request.node_count.unwrap_or(job.node_count) as usize
        }) {
            output::warn(
                "ReqNodeList has more nodes than the job needs, so it may run on only some of them; set NumNodes to use all",
            );
        }
        let mut request = self.request.clone();
        if let Some(dependencies) = &self.dependencies {
            request.dependencies = Some(DependencyList {
                depends_on: dependencies.resolve(&jobs::find(site, &dependencies.ids()).await?)?,
                singleton: dependencies.singleton,
            });
        }
        Ok(JobChange {
            begin_time: self.begin.map(|seconds| Timestamp { seconds, nanos: 0 }),
            max_running_jobs: self.throttle,
            request: (request != RequestChange::default()).then(|| request.into()),
            ..changes::action(JobAction::Update)
        })
    }
}

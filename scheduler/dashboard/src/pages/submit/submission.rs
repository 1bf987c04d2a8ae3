//! Checks a job with the schedulers, and creates it.

use tonic::{Code, Status};
use tonic_types::StatusExt as _;
use trainyard_http::Calls;
use trainyard_proto::v1::{
    CreateExperimentRequest, CreateJobArrayRequest, CreateJobRequest, CreateJobSetRequest,
    Experiment, GetExperimentRequest, IfExists, Job, JobSpec, PreviewJobRequest, ResourceId,
};
use trainyard_shared::file::{self, Format, Issue, Parsed};
use trainyard_shared::job::accessors::set_clusters;
use trainyard_shared::job::sweep;
use trainyard_shared::names::ExperimentName;
use trainyard_shared::text::short_names::{CLUSTER, spelled_out};

use super::EXPERIMENT;
use super::draft::{Draft, Place, Remark};
use super::verdict::{Outlook, Verdict};
use crate::view::text::{href, ids, last};

/// A job whose file has no errors.
#[derive(Debug)]
pub(super) struct Submission<'a> {
    draft: &'a Draft,
    pub(super) experiment: ExperimentName,
    parsed: Parsed<JobSpec>,
}

/// What the schedulers have created, or would create.
#[derive(Debug)]
struct Created {
    /// The page to go to.
    address: String,
    warnings: Vec<String>,
}

impl<'a> Submission<'a> {
    /// Reads the job, and adds all errors and warnings to the verdict.
    pub(super) fn read(draft: &'a Draft, verdict: &mut Verdict) -> Option<Self> {
        let remarks = |issues: &[Issue]| -> Vec<Remark> {
            let issues = issues.iter();
            issues
                .map(|it| draft.remark(&it.field, Some(it.line), &it.message))
                .collect()
        };
        let (workspace, experiment) =
            (draft.get("place").split_once('/')).unwrap_or((draft.get("place"), EXPERIMENT));
        let experiment =
            format!("workspaces/{workspace}/experiments/{experiment}").parse::<ExperimentName>();
        if let Err(error) = &experiment {
            verdict.errors.push(Remark::at(
                "place",
                match workspace {
                    "" => "Enter the workspace and the experiment, as workspace/experiment."
                        .to_owned(),
                    _ => error.to_string(),
                },
            ));
        }
        let text = draft
            .file()
            .map_err(|errors| verdict.errors.extend(errors))
            .ok()?;
        let mut parsed = match file::job_file("file", &text, Format::guess("", &text)) {
            Ok(parsed) => parsed,
            Err(refused) => {
                verdict.errors.extend(remarks(&refused.errors));
                verdict.warnings = remarks(&refused.warnings);
                return None;
            }
        };
        verdict.warnings = remarks(&parsed.warnings);
        let named = draft
            .get("cluster")
            .split(',')
            .map(str::trim)
            .filter(|it| !it.is_empty());
        let named = Vec::from_iter(named.map(|name| ResourceId {
            id: spelled_out(name, CLUSTER),
        }));
        let of_set = parsed
            .set
            .iter_mut()
            .flatten()
            .flat_map(|entry| &mut entry.spec);
        for spec in of_set.chain([&mut parsed.message]) {
            if !named.is_empty() {
                set_clusters(spec, named.clone());
            }
            match draft.get("exists") {
                "new" => spec.set_if_exists(IfExists::New),
                "continue" => spec.set_if_exists(IfExists::Continue),
                _ => {}
            }
        }
        Some(Self {
            draft,
            experiment: experiment.ok()?,
            parsed,
        })
    }

    /// Whether the experiment must be created first.
    async fn needs_experiment(&self, calls: &Calls) -> Result<bool, Vec<Remark>> {
        let request = GetExperimentRequest {
            name: self.experiment.to_string(),
        };
        let found = calls.experiments().get_experiment(request).await;
        let is_missing = found.is_err_and(|status| status.code() == Code::NotFound);
        if is_missing && self.draft.get("create").is_empty() && self.experiment.id() != EXPERIMENT {
            let text = format!(
                "The experiment {} does not exist. Correct the name, or select \"Create the experiment\".",
                ids(self.experiment.as_str())
            );
            return Err(vec![Remark::at("place", text)]);
        }
        Ok(is_missing)
    }

    /// Asks the schedulers whether they would accept the job, and when it would start.
    pub(super) async fn check(&self, calls: &Calls) -> Result<Outlook, Vec<Remark>> {
        let is_new = self.needs_experiment(calls).await?;
        let mut obstacles = match self.create(calls, String::new(), true).await {
            Ok(created) => created.warnings,
            // The schedulers have then checked everything that does not depend on the experiment.
            Err(status) if is_new && status.code() == Code::NotFound => Vec::new(),
            Err(status) => return Err(self.explain(&status)),
        };
        let spec = &self.parsed.message;
        let request = PreviewJobRequest {
            parent: self.experiment.to_string(),
            job_id: self.draft.get("name").to_owned(),
            spec: Some(spec.clone()),
        };
        let preview = match calls.jobs().preview_job(request).await {
            _ if self.parsed.set.is_some() => None,
            Ok(preview) => Some(preview.into_inner()),
            Err(status) if is_new => return Err(self.explain(&status)),
            Err(_) => None,
        };
        if is_new {
            obstacles.extend(preview.iter().flat_map(|it| it.warnings.clone()));
        }
        Ok(Outlook {
            preview,
            obstacles,
            nodes: spec.node_count,
            takes_whole_nodes: spec.resources_per_node.is_none_or(|it| it.gpus.is_none()),
            jobs: self
                .parsed
                .sweep
                .as_ref()
                .and_then(|it| sweep::size(it).ok()),
            new_experiment: is_new.then(|| ids(self.experiment.as_str())),
        })
    }

    /// Creates the job or array, and returns the address of its page.
    pub(super) async fn submit(
        &self,
        calls: &Calls,
        request_id: String,
    ) -> Result<String, Vec<Remark>> {
        if self.needs_experiment(calls).await? {
            self.check(calls).await?;
            let request = CreateExperimentRequest {
                parent: self.experiment.workspace().to_string(),
                experiment_id: last(self.experiment.as_str()).to_owned(),
                experiment: Some(Experiment::default()),
                request_id: String::new(),
            };
            let created = calls.experiments().create_experiment(request).await;
            if let Some(status) = created.err().filter(|it| it.code() != Code::AlreadyExists) {
                return Err(vec![Remark::at("place", status.message())]);
            }
        }
        let created = self.create(calls, request_id, false).await;
        created
            .map(|it| it.address)
            .map_err(|status| self.explain(&status))
    }

    async fn create(
        &self,
        calls: &Calls,
        request_id: String,
        validate_only: bool,
    ) -> Result<Created, Status> {
        let (parent, job_id) = (
            self.experiment.to_string(),
            self.draft.get("name").to_owned(),
        );
        let job = Some(Job {
            spec: Some(self.parsed.message.clone()),
            ..Job::default()
        });
        let mut client = calls.jobs();
        if self.parsed.sweep.is_none() && self.parsed.set.is_none() {
            let request = CreateJobRequest {
                parent,
                job_id,
                job,
                request_id,
                validate_only,
                ..Default::default()
            };
            let job = client.create_job(request).await?.into_inner();
            return Ok(Created {
                address: href(&job.name),
                warnings: job.warnings,
            });
        }
        let array = if let Some(jobs) = self.parsed.set.clone() {
            let request = CreateJobSetRequest {
                parent,
                job_id,
                jobs,
                request_id,
                validate_only,
                ..Default::default()
            };
            client.create_job_set(request).await?.into_inner()
        } else {
            let request = CreateJobArrayRequest {
                parent,
                job_id,
                job,
                sweep: self.parsed.sweep.clone(),
                request_id,
                validate_only,
                ..Default::default()
            };
            client.create_job_array(request).await?.into_inner()
        };
        let place = ids(self.experiment.as_str());
        let (workspace, experiment) = place.split_once('/').unwrap_or_default();
        Ok(Created {
            address: format!(
                "/ui/jobs?workspace={workspace}&experiment={experiment}&array={}",
                array.uid
            ),
            warnings: array.warnings,
        })
    }

    /// The schedulers' refusal, at the fields or lines that it is about.
    fn explain(&self, status: &Status) -> Vec<Remark> {
        let details = status.get_error_details();
        let violations = details
            .bad_request()
            .map_or(&[][..], |it| &it.field_violations);
        let mut errors: Vec<Remark> = violations
            .iter()
            .map(|violation| {
                let path = violation
                    .field
                    .trim_start_matches("job.")
                    .trim_start_matches("spec.");
                let line = self.parsed.locate(path).map(|(line, _)| line);
                self.draft
                    .remark(self.parsed.shown(path), line, &violation.description)
            })
            .collect();
        if errors.is_empty() {
            errors.push(match status.code() {
                Code::AlreadyExists => Remark::at(
                    "name",
                    "This name is taken. Choose another name, or another answer under \"If the name is taken\".",
                ),
                _ => Remark {
                    place: Place::Job,
                    text: status.message().to_owned(),
                },
            });
        }
        errors.sort();
        errors
    }
}

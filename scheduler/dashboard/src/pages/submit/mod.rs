//! The New job page. It checks a job with the same reader as the command line, asks the schedulers
//! when it would start, and submits it.
//!
//! A job with warnings is submitted only after the page has shown them. An experiment is created
//! only after its job has been checked.

mod draft;
mod form;
mod verdict;

use std::collections::BTreeMap;

use axum::extract::{Query, State};
use axum::response::{IntoResponse, Redirect, Response};
use http::StatusCode;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;
use trainyard_http::{Calls, Site};
use trainyard_proto::v1::{
    CreateExperimentRequest, CreateJobArrayRequest, CreateJobRequest, Experiment,
    GetExperimentRequest, Job, JobSpec, PreviewJobRequest, ResourceId,
};
use trainyard_shared::file::{self, Format, Issue, Parsed};
use trainyard_shared::job::accessors::{clusters, set_clusters};
use trainyard_shared::job::sweep;
use trainyard_shared::names::ExperimentName;

use crate::actions::Action;
use crate::auth::session::denied;
use crate::auth::visitor::Visitor;
use crate::failure::Failure;
use crate::pages::job;
use crate::view::text::{href, ids, last};
use draft::{Draft, Place, Remark};
use form::{Choices, Form};
use verdict::{Outlook, Verdict};

const EXAMPLE: &str = "nodeCount: 1\nresourcesPerNode:\n  gpus: 1\nconstraints:\n  maxWallClockTime: 1h\n\
                       customToolkitSettings:\n  commandLine: nvidia-smi\n";

fn check_role(site: &Site, visitor: &Visitor) -> Result<(), Failure> {
    if !visitor.rights().submit_somewhere() {
        let name = visitor.name();
        let text = format!(
            "{name} may only read and cannot submit jobs. Ask a workspace owner or an administrator to run \
         `trainyard user update -n {name} --grant contributor:WORKSPACE`."
        );
        denied(site, name, "the user may not submit jobs");
        return Err(Failure::new(StatusCode::FORBIDDEN, text));
    }
    Ok(())
}

/// The empty form or file, or the file of an existing job.
pub(crate) async fn form(
    State(site): State<Site>,
    visitor: Visitor,
    Query(query): Query<BTreeMap<String, String>>,
) -> Result<Response, Failure> {
    check_role(&site, &visitor)?;
    let choices = Choices::of(&visitor).await;
    let mut draft = Draft::default();
    if let Some(like) = query.get("like") {
        let [workspace, experiment, id] = like.split('/').collect::<Vec<_>>()[..] else {
            return Err(Failure::no_page());
        };
        let name = job::name(&(workspace.to_owned(), experiment.to_owned(), id.to_owned()))?;
        draft = Draft::like(job::get(&visitor.calls(), &name).await?);
    } else {
        choices.suggest(&mut draft);
        draft.is_file = query.get("as").is_some_and(|it| it == "file");
        draft.set("text", EXAMPLE);
    }
    let form = Form {
        draft: &draft,
        choices: &choices,
        verdict: &Verdict::default(),
        warned: None,
    };
    Ok(form.draw(&visitor))
}

/// Checks the job and submits it, unless the visitor asked only for the check or for the job file.
pub(crate) async fn submit(State(site): State<Site>, action: Action) -> Response {
    if let Err(failure) = check_role(&site, &action.visitor) {
        return failure.into_response();
    }
    let mut draft = Draft::read(&action);
    let calls = action.visitor.calls();
    let fingerprint = site.request_id(&draft.content(""));
    let mut verdict = Verdict::default();
    if !action.field("convert").is_empty() {
        match draft.file() {
            Ok(text) => {
                draft.set("text", &text);
                draft.is_file = true;
            }
            Err(errors) => verdict.errors = errors,
        }
    } else if let Some(job) = Submission::read(&draft, &mut verdict) {
        let is_accepted = verdict.warnings.is_empty() || action.field("warned") == fingerprint;
        if action.field("check").is_empty() && is_accepted {
            // A form that is sent twice creates one job.
            let request_id = site.request_id(&draft.content(action.field("request")));
            match job.submit(&calls, request_id).await {
                Ok(address) => return Redirect::to(&address).into_response(),
                Err(errors) => verdict.errors = errors,
            }
        } else {
            match job.check(&calls).await {
                Ok(outlook) => verdict.outlook = Some(outlook),
                Err(errors) => verdict.errors = errors,
            }
        }
    }
    let is_valid = verdict.errors.is_empty();
    let form = Form {
        draft: &draft,
        choices: &Choices::of(&action.visitor).await,
        verdict: &verdict,
        warned: (is_valid && !verdict.warnings.is_empty()).then_some(fingerprint),
    };
    let status = if is_valid {
        StatusCode::OK
    } else {
        StatusCode::UNPROCESSABLE_ENTITY
    };
    (status, form.draw(&action.visitor)).into_response()
}

/// A job whose file has no errors.
#[derive(Debug)]
struct Submission<'a> {
    draft: &'a Draft,
    experiment: ExperimentName,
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
    fn read(draft: &'a Draft, verdict: &mut Verdict) -> Option<Self> {
        let remarks = |issues: &[Issue]| -> Vec<Remark> {
            let issues = issues.iter();
            issues
                .map(|it| draft.remark(&it.field, Some(it.line), &it.message))
                .collect()
        };
        let (workspace, experiment) = draft.get("place").split_once('/').unwrap_or_default();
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
        if parsed.set.is_some() {
            let text =
                "This page creates one job or sweep. Create a set with `trainyard job create`.";
            verdict.errors.push(draft.remark("jobs", None, text));
            return None;
        }
        let id = match draft.get("cluster").split_once('/') {
            Some((workspace, cluster)) => format!("workspaces/{workspace}/clusters/{cluster}"),
            None => draft.get("cluster").to_owned(),
        };
        if !id.is_empty() {
            set_clusters(&mut parsed.message, vec![ResourceId { id }]);
        }
        if clusters(&parsed.message).is_empty() {
            verdict
                .errors
                .push(Remark::at("cluster", "Choose a cluster."));
            return None;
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
        if is_missing && self.draft.get("create").is_empty() {
            let text = format!(
                "The experiment {} does not exist. Correct the name, or select \"Create the experiment\".",
                ids(self.experiment.as_str())
            );
            return Err(vec![Remark::at("place", text)]);
        }
        Ok(is_missing)
    }

    /// Asks the schedulers whether they would accept the job, and when it would start.
    async fn check(&self, calls: &Calls) -> Result<Outlook, Vec<Remark>> {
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
    async fn submit(&self, calls: &Calls, request_id: String) -> Result<String, Vec<Remark>> {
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
        if self.parsed.sweep.is_none() {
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
        let sweep = self.parsed.sweep.clone();
        let request = CreateJobArrayRequest {
            parent,
            job_id,
            job,
            sweep,
            request_id,
            validate_only,
            ..Default::default()
        };
        let array = client.create_job_array(request).await?.into_inner();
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
                    format!("{}. Choose another name.", status.message()),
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

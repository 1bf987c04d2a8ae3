//! Creates a job, an array, or the set that a heterogeneous job is.

use tonic::Status;
use trainyard_grpc::job_service_client::JobServiceClient;
use trainyard_proto::v1::{
    CreateJobArrayRequest, CreateJobRequest, CreateJobSetRequest, Job, JobSetEntry, JobSpec,
    ParameterSweep, RegistryLogin,
};
use trainyard_runtime::client::{MAX_MESSAGE_BYTES, new_request_id};
use trainyard_shared::job::accessors::forbids_requeue;

use super::{EXPERIMENT, Submitted};
use crate::error::Error;
use crate::output;
use crate::site::Site;

/// Jobs are named `job-NUMBER`, and components `job-NUMBER-groupOFFSET`.
const NAME_PREFIX: &str = "job";

#[derive(Debug)]
pub(super) struct NewJob {
    pub(super) workspace: String,
    pub(super) spec: JobSpec,
    pub(super) sweep: Option<ParameterSweep>,
    /// The components after the first.
    pub(super) others: Vec<JobSpec>,
    pub(super) registry_logins: Vec<RegistryLogin>,
    /// See [`super::Payload::step_image`].
    pub(super) step_image: String,
}

impl NewJob {
    /// Adds a component.
    pub(super) fn add(&mut self, mut other: NewJob) -> Result<(), Error> {
        if other.workspace != self.workspace {
            return Err(Error::failure(
                "the components of a heterogeneous job are in different accounts; give --account once, before the first separator",
            ));
        }
        // Otherwise it would wait for the components before it.
        self.spec.singleton |= std::mem::take(&mut other.spec.singleton);
        self.others.push(other.spec);
        let no_requeue = self.specs().any(|spec| forbids_requeue(spec));
        for spec in self.specs() {
            spec.constraints.get_or_insert_default().no_requeue = no_requeue;
        }
        Ok(())
    }

    /// Returns whether there were notifications.
    pub(super) fn remove_mail(&mut self) -> bool {
        self.specs()
            .filter_map(|spec| spec.notifications.take())
            .count()
            > 0
    }

    fn specs(&mut self) -> impl Iterator<Item = &mut JobSpec> {
        [&mut self.spec].into_iter().chain(&mut self.others)
    }

    fn entries(&self) -> Vec<JobSetEntry> {
        let specs = [&self.spec].into_iter().chain(&self.others);
        let entries = specs.enumerate().map(|(offset, spec)| JobSetEntry {
            name: format!("group{offset}"),
            service: offset > 0,
            spec: Some(spec.clone()),
            ..JobSetEntry::default()
        });
        entries.collect()
    }

    /// Prints the warnings of the schedulers.
    pub(super) async fn create(
        &self,
        site: &Site,
        hold: bool,
        validate_only: bool,
    ) -> Result<Submitted, Status> {
        let service =
            |channel| JobServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let request = CreateJobRequest {
            job_file: String::new(),
            with_dependents: false,
            registry_logins: self.registry_logins.clone(),
            step_image: self.step_image.clone(),
            parent: format!("{}/experiments/{EXPERIMENT}", self.workspace),
            job_id: NAME_PREFIX.to_owned(),
            job: Some(Job {
                spec: Some(self.spec.clone()),
                ..Job::default()
            }),
            request_id: new_request_id(),
            validate_only,
            append_number: true,
            hold,
        };
        let (number, jobs, warnings) = if !self.others.is_empty() {
            let request = CreateJobSetRequest {
                job_file: String::new(),
                with_dependents: false,
                registry_logins: request.registry_logins,
                parent: request.parent,
                job_id: request.job_id,
                jobs: self.entries(),
                request_id: request.request_id,
                validate_only,
                append_number: true,
                hold,
            };
            let call = site.client.unary(|channel| {
                let request = request.clone();
                async move { service(channel).create_job_set(request).await }
            });
            let set = call.await?;
            (set.number, set.jobs, set.warnings)
        } else if self.sweep.is_some() {
            let request = CreateJobArrayRequest {
                job_file: String::new(),
                with_dependents: false,
                registry_logins: request.registry_logins,
                parent: request.parent,
                job_id: request.job_id,
                job: request.job,
                sweep: self.sweep.clone(),
                request_id: request.request_id,
                validate_only,
                append_number: true,
                hold,
            };
            let call = site.client.unary(|channel| {
                let request = request.clone();
                async move { service(channel).create_job_array(request).await }
            });
            let array = call.await?;
            (array.number, array.jobs, array.warnings)
        } else {
            let call = site.client.unary(|channel| {
                let request = request.clone();
                async move { service(channel).create_job(request).await }
            });
            let job = call.await?;
            (job.number, vec![job.name], job.warnings)
        };
        warnings.into_iter().for_each(output::warn);
        Ok(Submitted { number, jobs })
    }
}

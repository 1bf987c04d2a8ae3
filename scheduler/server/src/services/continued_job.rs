//! Completes a job with `ifExists: continue`, so that its directories are those of the earlier job.

use tonic::Status;
use trainyard_proto::v1::{IfExists, Job, JobContinuation, JobSpec, UnpackPlace};
use trainyard_shared::job::storage::{self, OUTPUT};
use trainyard_shared::names::{JobName, ids};

use crate::context::Context;
use crate::rpc::status;

/// The job whose files a new job takes over.
pub(super) struct Earlier(Job);

impl Earlier {
    /// `None` if the new job continues none.
    pub(super) fn find(
        context: &Context,
        (name, user): (&JobName, &str),
        spec: &JobSpec,
        is_array: bool,
    ) -> Result<Option<Self>, Status> {
        if spec.if_exists() != IfExists::Continue {
            return Ok(None);
        }
        let state = context.state();
        let job = state.job_to_continue(user, name.as_str());
        let is_of_array = |job: &Job| job.array.is_some() && job.name != name.as_str();
        if is_array || job.as_deref().is_some_and(is_of_array) {
            let text = format!(
                "a sweep cannot be continued as a whole; pass --new, or continue one of its jobs by its name, such as {}-0",
                name.id()
            );
            return Err(status::invalid_field("ifExists", text));
        }
        Ok(job.map(|job| Self(job.into_owned())))
    }

    /// Fills in what the new job leaves open, before the defaults do. Returns a warning.
    pub(super) fn complete(&self, spec: &mut JobSpec) -> Option<String> {
        let earlier = self.0.spec.as_ref()?;
        storage::hide_directories(spec);
        if storage::has_default_output(spec) && !earlier.output_storage.is_empty() {
            spec.output_storage.clone_from(&earlier.output_storage);
        }
        let before = earlier.context.as_ref()?;
        match &mut spec.context {
            Some(context) if context.unpack_on() == UnpackPlace::Unspecified => {
                let is_on_node = before.unpack_on() == UnpackPlace::Node;
                let place = [UnpackPlace::Storage, UnpackPlace::Node][usize::from(is_on_node)];
                context.set_unpack_on(place);
                None
            }
            None if spec.working_directory.is_empty() && spec.slurm_settings.is_none() => {
                spec.context = Some(before.clone());
                Some(format!(
                    "the job runs the earlier code of {}; pass --context to send changed code",
                    ids(&self.0.name)
                ))
            }
            Some(_) | None => None,
        }
    }

    /// Refuses a job that would not find the earlier job's output.
    pub(super) fn check(&self, spec: &JobSpec) -> Result<Box<JobContinuation>, Status> {
        let place = |spec: &JobSpec| {
            let own = storage::directory(spec, OUTPUT);
            match own.map(|own| (own.path_prefix.clone(), &own.path_suffix)) {
                Some((prefix, suffix)) => format!("in {prefix}/.../{suffix}"),
                None if spec.output_storage.is_empty() => String::new(),
                None => format!("on the storage `{}`", spec.output_storage),
            }
        };
        let before = self.0.spec.as_ref().map(place).unwrap_or_default();
        if !before.is_empty() && before != place(spec) {
            let text = format!(
                "{} has its output {before}, where this job would not find it; use the same place, or pass --new",
                ids(&self.0.name)
            );
            return Err(status::invalid_field("ifExists", text));
        }
        Ok(Box::new(JobContinuation {
            uid: self.0.uid.clone(),
            ..JobContinuation::default()
        }))
    }
}

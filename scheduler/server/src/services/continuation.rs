//! Completes a job with `ifExists: continue`, so that its directories are those of the earlier job.

use tonic::Status;
use trainyard_proto::v1::{IfExists, Job, JobContinuation, JobSpec, UnpackPlace};
use trainyard_shared::job::set;
use trainyard_shared::job::storage::{self, OUTPUT};
use trainyard_shared::job::sweep::PREFIX;
use trainyard_shared::names::{JobName, ids};

use crate::context::Context;
use crate::rpc::status;

/// The job whose files a new job takes over.
pub(super) struct Earlier {
    job: Job,
    /// Whether the name is that of a sweep's job, whose parameters the user has never typed.
    is_of_sweep: bool,
}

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
        if let Some(set) = job.as_deref().and_then(set::name) {
            let text = format!(
                "{} is a set, which is continued only as a whole; create it again with --continue, or pass --new",
                ids(set)
            );
            return Err(status::invalid_field("ifExists", text));
        }
        let is_of_array = |job: &Job| job.array.is_some() && job.name != name.as_str();
        if is_array || job.as_deref().is_some_and(is_of_array) {
            let text = format!(
                "a sweep cannot be continued as a whole; pass --new, or continue one of its jobs by its name, such as {}-0",
                name.id()
            );
            return Err(status::invalid_field("ifExists", text));
        }
        let is_of_sweep = (state.job(name.as_str())).is_some_and(|first| first.array.is_some());
        let job = job.and_then(|job| state.job(&job.name));
        Ok(job.map(|job| Self {
            job: job.into_owned(),
            is_of_sweep,
        }))
    }

    /// The job of the same entry in the set that a new set continues.
    pub(super) fn of_set(job: Job) -> Self {
        Self {
            job,
            is_of_sweep: false,
        }
    }

    /// Fills in what the new job leaves open, before the defaults do. Returns a warning.
    pub(super) fn complete(&self, spec: &mut JobSpec) -> Option<String> {
        let earlier = self.job.spec.as_ref()?;
        storage::hide_directories(spec);
        if storage::has_default_output(spec) && !earlier.output_storage.is_empty() {
            spec.output_storage.clone_from(&earlier.output_storage);
        }
        for variable in &earlier.environment_variables {
            let is_set = (spec.environment_variables.iter()).any(|it| it.name == variable.name);
            if self.is_of_sweep && variable.name.starts_with(PREFIX) && !is_set {
                spec.environment_variables.push(variable.clone());
            }
        }
        let warning = self.complete_context(earlier, spec);
        let is_own =
            |spec: &JobSpec| spec.working_directory.is_empty() && spec.slurm_settings.is_none();
        let is_elsewhere = !is_own(spec) || earlier.context.is_some() != spec.context.is_some();
        warning.or_else(|| {
            (is_own(earlier) && is_elsewhere).then(|| {
                format!(
                    "the job has the output of {0}, but another working directory; `trainyard job file get -n {0} -d workdir` copies the earlier one",
                    ids(&self.job.name)
                )
            })
        })
    }

    fn complete_context(&self, earlier: &JobSpec, spec: &mut JobSpec) -> Option<String> {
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
                    ids(&self.job.name)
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
        let before = self.job.spec.as_ref().map(place).unwrap_or_default();
        if !before.is_empty() && before != place(spec) {
            let text = format!(
                "{} has its output {before}, where this job would not find it; use the same place, or pass --new",
                ids(&self.job.name)
            );
            return Err(status::invalid_field("ifExists", text));
        }
        Ok(Box::new(JobContinuation {
            uid: self.job.uid.clone(),
            ..JobContinuation::default()
        }))
    }
}

//! Completes a job with `ifExists: continue`, so that its directories are those of the earlier job.

use tonic::Status;
use trainyard_core::{Predecessor, State};
use trainyard_proto::v1::{ExecutionState, IfExists, Job, JobContinuation, JobSpec, UnpackPlace};
use trainyard_shared::job::continuation::{has_refused_context, output_segment};
use trainyard_shared::job::set;
use trainyard_shared::job::storage::{self, OUTPUT};
use trainyard_shared::job::sweep::{self, PREFIX};
use trainyard_shared::names::{JobName, ids};

use crate::context::Context;
use crate::rpc::status;

/// What to tell a user who has asked to continue `name`, and has no job with that name.
pub(super) fn nothing_found(name: &JobName) -> String {
    format!(
        "you have no earlier job {} in {}, so this one starts with empty directories",
        name.id(),
        ids(name.experiment().as_str())
    )
}

/// Refuses `with_dependents` for a request that continues nothing.
pub(super) fn check_with_dependents(is_set: bool, continues: bool) -> Result<(), Status> {
    if is_set && !continues {
        let text =
            "applies only to a job that continues another; add --continue (ifExists: continue)";
        return Err(status::invalid_field("with_dependents", text));
    }
    Ok(())
}

/// The job whose files a new job takes over.
pub(super) struct Earlier {
    job: Job,
    /// Whether the name is that of a sweep's job, whose parameters the user has never typed.
    is_of_sweep: bool,
    /// The newest job, from that one back, whose context was not refused.
    code: Job,
    /// Whether the job stands for its whole sweep.
    is_sweep: bool,
}

impl Earlier {
    fn new(state: &State, job: Job) -> Self {
        let mut code = job.clone();
        while let Some(earlier) = code
            .continuation
            .as_ref()
            .filter(|_| has_refused_context(&code))
            && let Some(stored) = state.job(&earlier.job).filter(|it| it.uid == earlier.uid)
        {
            code = stored.into_owned();
        }
        Self {
            job,
            code,
            is_of_sweep: false,
            is_sweep: false,
        }
    }

    /// `None` if the new job or sweep continues none.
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
        let found = state.predecessor(user, name.as_str());
        let set = match &found {
            Some(Predecessor::Job(job)) => set::name(job),
            Some(Predecessor::Set(jobs)) => jobs.first().and_then(set::name),
            Some(Predecessor::Sweep(..)) | None => None,
        };
        let text = match (&found, set) {
            (None, _) => match state.outdated_name(user, name.as_str()) {
                Some(why) => why,
                None => return Ok(None),
            },
            (_, Some(set)) => format!(
                "{} is a set, which is continued only as a whole; create it again with --continue, or pass --new",
                ids(set)
            ),
            (Some(Predecessor::Job(job)), _) if !is_array => {
                let first = output_segment(job).rsplit_once('/').unwrap_or_default().0;
                let is_of_sweep = job.array.is_some()
                    || state.job(first).is_some_and(|first| first.array.is_some());
                return Ok(Some(Self {
                    is_of_sweep,
                    ..Self::new(&state, Job::clone(job))
                }));
            }
            (Some(Predecessor::Sweep(_, jobs)), _) if is_array => {
                let has_failed = |job: &&Job| job.execution_state() == ExecutionState::Failed;
                let job = jobs.iter().find(has_failed).or(jobs.first()).cloned();
                return Ok(job.map(|job| Self {
                    is_sweep: true,
                    ..Self::new(&state, job)
                }));
            }
            (Some(Predecessor::Sweep(array, _)), _) => format!(
                "{} is a sweep; repeat its parameters to continue it, name one of its jobs, such as {}-0, or pass --new",
                ids(array),
                name.id()
            ),
            (Some(_), _) => format!(
                "{} is not a sweep, so a sweep cannot continue it; pass --new",
                name.id()
            ),
        };
        Err(status::invalid_field("ifExists", text))
    }

    /// The job of the same entry in the set that a new set continues.
    pub(super) fn of_set(context: &Context, job: Job) -> Self {
        Self::new(&context.state(), job)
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
        let warning = self.complete_context(self.code.spec.as_ref()?, spec);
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
                    ids(&self.code.name)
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
        let array = self.job.array.as_ref().filter(|_| self.is_sweep);
        let mut own = spec.clone();
        if array.is_some() {
            let variables = self
                .job
                .spec
                .iter()
                .flat_map(|spec| &spec.environment_variables);
            let values = variables
                .filter_map(|it| Some((it.name.strip_prefix(PREFIX)?.into(), it.value.clone())));
            own = sweep::Template::new(spec)
                .fill(&values.collect())
                .unwrap_or(own);
        }
        if !before.is_empty() && before != place(&own) {
            let text = format!(
                "{} has its output {before}, where this job would not find it; use the same place, or pass --new",
                ids(&self.job.name)
            );
            return Err(status::invalid_field("ifExists", text));
        }
        Ok(Box::new(JobContinuation {
            uid: array.map_or(&self.job.uid, |array| &array.uid).clone(),
            ..JobContinuation::default()
        }))
    }
}

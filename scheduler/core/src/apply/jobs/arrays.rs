//! Arrays: one create command that creates many jobs, either all or none.
//!
//! The log stores the template and the parameter sweep once, and every scheduler expands them in
//! the same way. The UUIDs of the jobs are derived from the array's UUID. The result may depend
//! only on the state and the command.
//!
//! The jobs of an array usually differ only in a few environment variables and text fields, so
//! [`State::similar_members`] checks their common part once. It must always produce the same jobs
//! as [`State::single_members`].

use std::collections::BTreeSet;
use std::sync::Arc;

use prost::Message;
use trainyard_proto::v1::{
    CreateJobArrayResponse, EnvironmentVariable, Job, JobArrayMember, JobSize, JobSpec,
};
use trainyard_shared::job::accessors::array_number;
use trainyard_shared::job::array_uids::member_uid;
use trainyard_shared::job::sweep;
use trainyard_shared::names::{ExperimentName, JobName};
use trainyard_shared::validate::{self, FieldViolation, MAX_RESOURCE_BYTES, violation};
use trainyard_store::v1::CreateJobArray;

use crate::apply::context::{Applied, Context, Prepared, parse, required};
use crate::apply::jobs::sweep_continuation;
use crate::model::levels::Feature;
use crate::model::outcome::{Change, Refusal, RefusalKind, Reply};
use crate::rules::job_admission::Request;
use crate::rules::job_names::reuses_name;
use crate::state::State;
use crate::state::bulk_insert::PendingInserts;
use crate::state::jobs::shared_job::SharedJob;
use crate::state::jobs::variables::{Changed, Variables};

/// Most bytes of all jobs of an array together: the state, its snapshots and one entry's work stay
/// bounded.
pub(in crate::apply) const MAX_BYTES: usize = 32 << 20;
/// What the length of a job's spec may take more when it has more variables.
pub(in crate::apply) const LENGTH_BYTES: usize = 4;
/// Most violations that are reported; the jobs of an array tend to share them.
const MAX_VIOLATIONS: usize = 20;

/// An array and its jobs, in order of index.
pub(in crate::apply) struct NewArray {
    name: JobName,
    answer: CreateJobArrayResponse,
    jobs: Vec<Member>,
}

/// A job of an array without its variables, and those.
pub(in crate::apply) type Member = (SharedJob, Variables);

/// What an array is made of.
pub(in crate::apply) struct ArraySpec<'a> {
    template: &'a Job,
    max_running_jobs: u32,
    max_failed_jobs: u32,
    cancel_running_jobs: bool,
    /// Number of the first job; 0 if jobs have none yet.
    number: u32,
    /// `JobArrayMember.number`.
    own_number: u32,
    job_size: Option<JobSize>,
    pub(in crate::apply) experiment: &'a ExperimentName,
    pub(in crate::apply) id: &'a str,
    /// Values of the parameters, by job.
    pub(in crate::apply) rows: Vec<sweep::Values>,
}

/// The job of an array without the variables in which no parameter stands.
pub(in crate::apply) struct CommonJob {
    pub(in crate::apply) spec: JobSpec,
    /// Names of the others.
    shared: BTreeSet<String>,
    /// What those take of an encoded spec.
    pub(in crate::apply) shared_bytes: usize,
    /// All variables of the first job.
    base: Arc<[EnvironmentVariable]>,
    /// Where those stand that each job has for itself.
    places: Vec<usize>,
}

impl CommonJob {
    /// `None`: something is wrong with the first job.
    fn new(wanted: &ArraySpec<'_>) -> Option<Self> {
        let whole = wanted.template.spec.clone().unwrap_or_default();
        let first = sweep::Template::new(&whole)
            .fill(wanted.rows.first()?)
            .ok()?;
        if !validate::sealed_job(&first).is_empty() {
            return None;
        }
        let base: Arc<[EnvironmentVariable]> = first.environment_variables.into();
        let is_own = |variable: &EnvironmentVariable| {
            variable.name.contains(sweep::PREFIX) || variable.value.contains(sweep::PREFIX)
        };
        let mut spec = whole.clone();
        spec.environment_variables.retain(is_own);
        let (own, shared): (Vec<_>, Vec<_>) = (whole.environment_variables.iter().enumerate())
            .partition(|(_, variable)| is_own(variable));
        // Those of the parameters come last.
        let places = own.iter().map(|(place, _)| *place);
        let places = places.chain(whole.environment_variables.len()..base.len());
        Some(Self {
            shared_bytes: whole.encoded_len() - spec.encoded_len(),
            spec,
            shared: shared.iter().map(|(_, v)| v.name.clone()).collect(),
            places: places.collect(),
            base,
        })
    }

    /// Whether all is well with a job that has these variables, and all that are shared.
    pub(in crate::apply) fn fits(&self, spec: &JobSpec) -> bool {
        let variables = &spec.environment_variables;
        variables.len() == self.places.len()
            && !variables
                .iter()
                .any(|v| self.shared.contains(v.name.as_str()))
            && spec.encoded_len() + self.shared_bytes <= MAX_RESOURCE_BYTES
            && validate::sealed_job(spec).is_empty()
    }

    /// All variables of a job that has these for itself.
    pub(in crate::apply) fn variables(&self, own: Vec<EnvironmentVariable>) -> Variables {
        let changed: Vec<Changed> = self.places.iter().copied().zip(own).collect();
        Variables::new(Arc::clone(&self.base), changed)
    }
}

impl NewArray {
    /// The answer to the caller.
    pub(in crate::apply) fn into_reply(self) -> Reply {
        Reply::JobArray(self.answer)
    }
}

impl State {
    /// The checking half of [`State::create_job_array`]; changes nothing.
    pub(in crate::apply) fn prepare_job_array(
        &self,
        context: &Context,
        command: &CreateJobArray,
    ) -> Result<Prepared<NewArray>, Refusal> {
        let template = required(&command.job, "job")?;
        let swept = required(&command.sweep, "sweep")?;
        let parsed = parse::<JobName>(&template.name)?;
        let invalid = |violations| Refusal::invalid(&template.name, in_sweep(violations));
        let no_spec = JobSpec::default();
        let spec = template.spec.as_ref().unwrap_or(&no_spec);
        let size = sweep::size_of(spec, swept).map_err(invalid)?;
        let may_append = command.append_number || reuses_name(spec);
        let made = self.name_of_request(&command.request_id, &parsed, may_append);
        if let Some(reply) = self.replay_array(&command.request_id, &made, size) {
            return reply.map(|made| Prepared::Made(Box::new(made)));
        }
        let experiment = parsed.experiment();
        self.parent_experiment(&experiment)?;
        self.admit_jobs(&template.name, u64::from(size))?;
        let numbers = size + u32::from(command.own_number);
        let appends = command.append_number || may_append && self.is_name_taken(parsed.as_str());
        let (name, number) = self.numbered(parsed, numbers, appends)?;
        let own_number = if command.own_number { number } else { 0 };
        let rows = sweep::expand_for(spec, swept).map_err(invalid)?;
        let job_size = self.job_size(spec, &command.secrets, &rows);
        let wanted = ArraySpec {
            job_size,
            template,
            max_running_jobs: swept.max_running_jobs,
            max_failed_jobs: swept.max_failed_jobs,
            cancel_running_jobs: swept.cancel_running_jobs,
            number: number + u32::from(own_number > 0),
            own_number,
            experiment: &experiment,
            id: name.id(),
            rows,
        };
        let jobs = match self.similar_members(context, &wanted) {
            Some(jobs) => jobs,
            None => self.single_members(context, &wanted)?,
        };
        self.check_array_name(name.as_str())?;
        self.admit_job(&context.user, template, Request::create(size, job_size))?;
        Ok(Prepared::New(Box::new(NewArray {
            name,
            answer: CreateJobArrayResponse {
                number,
                uid: template.uid.clone(),
                size,
                jobs: (jobs.iter().map(|(job, _)| job.name().to_owned())).collect(),
                ..CreateJobArrayResponse::default()
            },
            jobs,
        })))
    }

    /// Commands and dependencies find an array by its name, so two arrays must not share one.
    fn check_array_name(&self, name: &str) -> Result<(), Refusal> {
        if !self.has_feature(Feature::UNIQUE_ARRAYS)
            || self.array_members(name, false).next().is_none()
        {
            return Ok(());
        }
        let way_out = if self.has_feature(Feature::CONTINUATION) {
            "delete them first, or pass --new (ifExists: new) to use the name again"
        } else {
            "or delete them first"
        };
        let message =
            format!("an earlier array named {name} still has jobs; choose another name, {way_out}");
        Err(Refusal::new(RefusalKind::AlreadyExists, name, message))
    }

    pub(in crate::apply) fn create_job_array(
        &mut self,
        context: &mut Context,
        command: &CreateJobArray,
    ) -> Applied {
        if sweep_continuation::applies(command) {
            return self.continue_sweep(context, command);
        }
        let NewArray { name, answer, jobs } = match self.prepare_job_array(context, command)? {
            Prepared::Made(reply) => return Ok(*reply),
            Prepared::New(array) => *array,
        };
        self.use_numbers(answer.number, answer.size + u32::from(command.own_number));
        self.requests
            .remember(&command.request_id, name.as_str(), &answer.uid);
        let secrets = command.secrets.as_slice().into();
        let mut arrivals = PendingInserts::default();
        for (job, variables) in jobs {
            self.keep_secrets(job.name(), &secrets);
            context.changed(Change::Job(job.name().to_owned()));
            self.arrive(job, variables, &mut arrivals);
        }
        context.changed(Change::Placement);
        let waiting = self.settle(arrivals);
        self.enqueue(&waiting);
        Ok(Reply::JobArray(answer))
    }

    /// The jobs, if all is well with them. Variables in which no parameter stands are checked with
    /// the first one only.
    fn similar_members(&self, context: &Context, wanted: &ArraySpec<'_>) -> Option<Vec<Member>> {
        let lean = CommonJob::new(wanted)?;
        if let Some(jobs) = self.alike_members(context, wanted, &lean) {
            return Some(jobs);
        }
        let template = sweep::Template::new(&lean.spec);
        let mut jobs = Vec::with_capacity(wanted.rows.len());
        let mut bytes = 0;
        for (index, values) in (0..).zip(&wanted.rows) {
            let spec = template.fill(values).ok()?;
            if !lean.fits(&spec) {
                return None;
            }
            let name = member_name(wanted.experiment, wanted.id, index).ok()?;
            let mut job = self.member(context, wanted, &name, index, spec).ok()?;
            bytes += job.encoded_len() + lean.shared_bytes + LENGTH_BYTES;
            if bytes > MAX_BYTES {
                return None;
            }
            let own = std::mem::take(&mut job.spec.as_mut()?.environment_variables);
            jobs.push((job.into(), lean.variables(own)));
        }
        Some(jobs)
    }

    /// The jobs, each of which is made and checked as a single one is; or what is wrong with them.
    fn single_members(
        &self,
        context: &Context,
        wanted: &ArraySpec<'_>,
    ) -> Result<Vec<Member>, Refusal> {
        let template = wanted.template;
        let invalid = |violations| Refusal::invalid(&template.name, violations);
        let spec = sweep::Template::new(template.spec.as_ref().unwrap_or(&JobSpec::default()));
        let mut jobs = Vec::with_capacity(wanted.rows.len());
        let mut bytes = 0;
        for (index, values) in (0..).zip(&wanted.rows) {
            let name = member_name(wanted.experiment, wanted.id, index)?;
            let spec = spec.fill(values).map_err(|wrong| invalid(vec![wrong]))?;
            let mut wrong = validate::sealed_job(&spec);
            if !wrong.is_empty() {
                wrong.truncate(MAX_VIOLATIONS);
                for violation in &mut wrong {
                    violation.message = format!("in job {name}: {}", violation.message);
                }
                return Err(invalid(wrong));
            }
            let mut job = self.member(context, wanted, &name, index, spec)?;
            bytes += job.encoded_len();
            if bytes > MAX_BYTES {
                let text = format!(
                    "the jobs of the array take more than {MAX_BYTES} bytes in total; create fewer or smaller jobs at a time"
                );
                return Err(invalid(vec![violation("parameterSweep", text)]));
            }
            let variables = Variables::take(&mut job);
            jobs.push((job.into(), variables));
        }
        Ok(jobs)
    }

    pub(in crate::apply) fn member(
        &self,
        context: &Context,
        wanted: &ArraySpec<'_>,
        name: &JobName,
        index: u32,
        spec: JobSpec,
    ) -> Result<Job, Refusal> {
        let array = &wanted.template.uid;
        Ok(Job {
            number: if wanted.number > 0 {
                wanted.number + index
            } else {
                0
            },
            size: wanted.job_size,
            array: Some(JobArrayMember {
                uid: array.clone(),
                index,
                size: u32::try_from(wanted.rows.len()).unwrap_or(u32::MAX),
                max_running_jobs: wanted.max_running_jobs,
                max_failed_jobs: wanted.max_failed_jobs,
                cancel_running_jobs: wanted.cancel_running_jobs,
                number: wanted.own_number,
                set: String::new(),
            }),
            ..self.new_job(
                context,
                name,
                member_uid(array, index),
                spec,
                wanted.template,
            )?
        })
    }

    /// The array that a repeated create made before, as long as one of its jobs is left.
    fn replay_array(&self, request_id: &str, name: &str, size: u32) -> Option<Applied> {
        let find = |s: &Self, _: &str| {
            let (_, uid) = s.requests.get(request_id)?;
            let (number, left) = (0..size).find_map(|index| {
                let job = s.jobs.lean(&format!("{name}-{index}"))?;
                let member = job.array.clone().filter(|member| member.uid == uid)?;
                Some((array_number(job.number, &member), member))
            })?;
            let answer = CreateJobArrayResponse {
                uid: left.uid.clone(),
                size: left.size,
                number,
                jobs: (0..left.size).map(|i| format!("{name}-{i}")).collect(),
                ..CreateJobArrayResponse::default()
            };
            Some((left.uid, Reply::JobArray(answer)))
        };
        self.replay(request_id, name, find)
    }
}

pub(in crate::apply) fn member_name(
    experiment: &ExperimentName,
    id: &str,
    index: u32,
) -> Result<JobName, Refusal> {
    let id = format!("{id}-{index}");
    JobName::new(experiment, &id).map_err(|error| {
        Refusal::new(
            RefusalKind::InvalidArgument,
            &format!("{experiment}/jobs/{id}"),
            format!("the jobs of an array are called NAME-0, NAME-1, and so on, and {error}"),
        )
    })
}

pub(super) fn in_sweep(mut violations: Vec<FieldViolation>) -> Vec<FieldViolation> {
    for violation in &mut violations {
        violation.field = format!("parameterSweep.{}", violation.field);
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost_types::Timestamp;
    use trainyard_builders::JobBuilder;
    use trainyard_proto::v1::{
        Cluster, Experiment, ManualScaleSettings, ParameterSweep, ScaleSettings, SweepParameter,
        Workspace,
    };
    use trainyard_store::v1::command::Kind;
    use trainyard_store::v1::{CreateCluster, CreateExperiment, CreateWorkspace};

    use crate::query::filter::{self, Filter};
    use crate::rules::admission::Admission;

    #[test]
    fn members_have_uuids_of_their_own_that_never_change() {
        let array = "2c1f4f0e-5a43-4a35-9f3c-0f6f0a4f7a11";
        let uids: BTreeSet<String> = (0..10_000).map(|i| member_uid(array, i)).collect();
        assert_eq!(uids.len(), 10_000);
        for uid in &uids {
            assert_eq!((uid.len(), uid.as_bytes()[14]), (36, b'8'), "{uid}");
            assert!(
                matches!(uid.as_bytes()[19], b'8' | b'9' | b'a' | b'b'),
                "{uid}"
            );
        }
        assert_ne!(member_uid(array, 0), member_uid("another", 0));
        assert_eq!(member_uid(array, 0), member_uid(array, 0));
        assert_eq!(member_uid("a", 7), "c2395d43-29fc-829b-9a88-f861a0a5e85e");
    }

    /// A state that takes jobs of one experiment.
    fn ready() -> State {
        let mut state = State::default();
        let scale_settings = ScaleSettings {
            manual: Some(ManualScaleSettings::default()),
            ..ScaleSettings::default()
        };
        for kind in [
            Kind::CreateWorkspace(CreateWorkspace {
                workspace: Some(Workspace {
                    name: "workspaces/w".to_owned(),
                    ..Workspace::default()
                }),
                ..CreateWorkspace::default()
            }),
            Kind::CreateCluster(CreateCluster {
                cluster: Some(Cluster {
                    name: "workspaces/w/clusters/c".to_owned(),
                    scale_settings: Some(scale_settings),
                    ..Cluster::default()
                }),
                ..CreateCluster::default()
            }),
            Kind::CreateExperiment(CreateExperiment {
                experiment: Some(Experiment {
                    name: "workspaces/w/experiments/e".to_owned(),
                    ..Experiment::default()
                }),
                ..CreateExperiment::default()
            }),
        ] {
            apply(&mut state, kind);
        }
        state
    }

    fn apply(state: &mut State, kind: Kind) {
        let command = crate::model::levels::command(kind, Timestamp::default());
        let outcome = state.apply(state.index() + 1, &command);
        assert!(outcome.reply.is_ok(), "{:?}", outcome.reply);
    }

    #[test]
    fn reading_many_queued_jobs_caches_no_messages() {
        let mut state = ready();
        let parameter = SweepParameter {
            name: "X".to_owned(),
            values: (0..50).map(|value| value.to_string()).collect(),
            ..SweepParameter::default()
        };
        let spec = JobBuilder::new("train $PARAM_X").spec();
        let array = CreateJobArray {
            job: Some(Job {
                name: "workspaces/w/experiments/e/jobs/a".to_owned(),
                uid: "u".to_owned(),
                spec: Some(spec),
                ..Job::default()
            }),
            sweep: Some(ParameterSweep {
                parameters: vec![parameter],
                ..ParameterSweep::default()
            }),
            ..CreateJobArray::default()
        };
        apply(&mut state, Kind::CreateJobArray(array));
        let others = Filter::parse(filter::Kind::Job, "state = running").unwrap();
        let experiment = "workspaces/w/experiments/e";
        assert!(state.terminable(experiment, &others, 10).is_empty());
        let cluster = state.clusters("workspaces/w", "", 1).remove(0);
        let admission = Admission::new(&state, &Timestamp::default());
        assert_eq!(
            crate::placement::pool::targets::runnable(&state, &cluster, 90, &admission),
            50
        );
        assert_eq!(state.jobs.made(), 0);
    }

    fn whole((job, variables): Member) -> Job {
        let mut job = job.into_job();
        variables.restore(job.spec.as_mut());
        job
    }

    #[test]
    fn jobs_that_share_variables_are_those_that_are_made_one_by_one() {
        const NAMES: [&str; 7] = ["A", "B", "C", "D", "PARAM_X", "N_$PARAM_X", "N_1"];
        const VALUES: [&str; 5] = ["", "1", "$PARAM_X/b", "${PARAM_Y}", "$HOME"];
        let state = ready();
        let context = Context::new(9, &trainyard_store::v1::Command::default());
        let experiment: ExperimentName = "workspaces/w/experiments/e".parse().unwrap();
        let (mut made, mut refused) = (0, 0);
        for seed in 0..400 {
            let mut random = fastrand::Rng::with_seed(seed);
            let large = [0, 0, 0, MAX_RESOURCE_BYTES / 2 - random.usize(..400)][random.usize(..4)];
            // Few names meet where there are few variables.
            let variables = (0..random.usize(..5)).map(|place| EnvironmentVariable {
                name: NAMES[random.usize(..NAMES.len())].to_owned() + &"_".repeat(place % 3),
                value: VALUES[random.usize(..VALUES.len())].to_owned()
                    + &"x".repeat(large / (place + 1)),
            });
            let template = Job {
                name: "workspaces/w/experiments/e/jobs/a".to_owned(),
                uid: "u".to_owned(),
                spec: Some(JobSpec {
                    environment_variables: variables.collect(),
                    ..JobBuilder::new("train $PARAM_Y").spec()
                }),
                ..Job::default()
            };
            let row = |x: &str, y: &str| {
                sweep::Values::from([("X".into(), x.into()), ("Y".into(), y.into())])
            };
            let wanted = ArraySpec {
                job_size: None,
                template: &template,
                max_running_jobs: 0,
                max_failed_jobs: 0,
                cancel_running_jobs: false,
                number: 10_000,
                own_number: 0,
                experiment: &experiment,
                id: "a",
                rows: vec![row("2", "3"), row("", "3"), row("1", "long")],
            };
            let similar = state.similar_members(&context, &wanted);
            let single = state.single_members(&context, &wanted);
            let similar: Option<Vec<Job>> = similar.map(|all| all.into_iter().map(whole).collect());
            let single = single.map(|all| all.into_iter().map(whole).collect());
            *if single.is_ok() {
                &mut made
            } else {
                &mut refused
            } += 1;
            assert!(similar == single.ok(), "seed {seed}");
        }
        assert!(made > 50 && refused > 50, "{made}, {refused}");
    }
}

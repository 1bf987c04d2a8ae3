//! Continues a whole sweep: its succeeded jobs stay, and each other place gets a new job with the
//! files of the earlier one.

use std::collections::BTreeMap;

use prost::Message;
use trainyard_proto::v1::{
    CreateJobArrayResponse, ExecutionState, Job, JobArrayMember, JobContinuation, JobSpec,
};
use trainyard_shared::job::accessors::array_number;
use trainyard_shared::job::array_uids::member_uid;
use trainyard_shared::job::sweep;
use trainyard_shared::names::{JobName, last_segment};
use trainyard_shared::validate;
use trainyard_store::v1::CreateJobArray;

use crate::apply::context::{Applied, Context, Prepared, parse, required};
use crate::apply::jobs::arrays::{MAX_BYTES, in_sweep};
use crate::apply::jobs::continuation::{changed_meanwhile, check_same, continuation_of};
use crate::model::job::{is_over, keys_of};
use crate::model::outcome::{Refusal, Reply};
use crate::rules::job_admission::Request;
use crate::rules::succession::Predecessor;
use crate::state::State;
use crate::state::jobs::variables::Variables;

/// The new jobs, and those that they continue.
pub(in crate::apply) struct ContinuedSweep {
    array: String,
    earlier: Vec<Job>,
    jobs: Vec<Job>,
    pub(in crate::apply) answer: CreateJobArrayResponse,
}

/// Whether the command continues an array that the leader has found.
pub(in crate::apply) fn applies(command: &CreateJobArray) -> bool {
    command.job.iter().any(|job| job.continuation.is_some())
}

/// As users type them: `LR=0.1 SEED=3`.
fn parameters(spec: Option<&JobSpec>) -> String {
    let variables = spec.iter().flat_map(|spec| &spec.environment_variables);
    let values = variables.filter_map(|it| Some((it.name.strip_prefix(sweep::PREFIX)?, &it.value)));
    let values = BTreeMap::from_iter(values).into_iter();
    let values = values.map(|(name, value)| format!("{name}={}", value.replace("\\$", "$")));
    Vec::from_iter(values).join(" ")
}

/// `jobs`: the current job of each place. `is_new`: whether the command has created it.
fn response<'a>(
    jobs: impl Iterator<Item = &'a Job>,
    is_new: impl Fn(&Job) -> bool,
) -> CreateJobArrayResponse {
    let mut answer = CreateJobArrayResponse::default();
    for (job, array) in jobs.filter_map(|job| Some((job, job.array.as_ref()?))) {
        answer.jobs.push(job.name.clone());
        answer.kept += u32::from(!is_new(job));
        (answer.uid, answer.size) = (array.uid.clone(), array.size);
        answer.number = array_number(job.number, array);
    }
    answer
}

impl State {
    /// The checking half of [`State::continue_sweep`]; changes nothing.
    pub(in crate::apply) fn prepare_continued_sweep(
        &self,
        context: &Context,
        command: &CreateJobArray,
    ) -> Result<Prepared<ContinuedSweep>, Refusal> {
        let (template, swept) = (
            required(&command.job, "job")?,
            required(&command.sweep, "sweep")?,
        );
        let experiment = parse::<JobName>(&template.name)?.experiment();
        if let Some((array, uid)) = self.requests.get(&command.request_id) {
            let jobs = self.jobs_of_sweep(array);
            let is_new = |job: &Job| {
                job.array
                    .iter()
                    .any(|it| job.uid == member_uid(uid, it.index))
            };
            let answer = response(jobs.iter(), is_new);
            return Ok(Prepared::Made(Box::new(Reply::JobArray(answer))));
        }
        self.parent_experiment(&experiment)?;
        let Some(Predecessor::Sweep(array, members)) =
            self.predecessor(&template.user, &template.name)
        else {
            return Err(changed_meanwhile(template));
        };
        let place = members.first().and_then(|job| self.place_after(job));
        let place = place.ok_or_else(|| changed_meanwhile(template))?;
        check_same(template, Some(&place.uid))?;

        let spec = template.spec.clone().unwrap_or_default();
        let invalid = |violations| Refusal::invalid(&template.name, violations);
        let rows = sweep::expand_for(&spec, swept).map_err(|wrong| invalid(in_sweep(wrong)))?;
        let differs = |how: String| {
            let text = format!("{how}; repeat the parameters of the sweep, or pass --new");
            Refusal::precondition(&template.name, text)
        };
        if rows.len() != place.size as usize {
            let (before, now) = (place.size, rows.len());
            return Err(differs(format!("{array} has {before} jobs, not {now}")));
        }
        let size = self.job_size(&spec, &command.secrets, &rows);
        let filler = sweep::Template::new(&spec);
        let by_index = members
            .into_iter()
            .filter_map(|job| Some((job.array.as_ref()?.index, job)));
        let mut members = BTreeMap::from_iter(by_index);
        let first_number = self.next_number(place.size);
        let (mut earlier, mut jobs, mut bytes) = (Vec::new(), Vec::new(), 0);
        for (index, values) in (0..).zip(&rows) {
            let first = format!("{array}-{index}");
            let spec = filler.fill(values).map_err(|wrong| invalid(vec![wrong]))?;
            let member = members.get(&index);
            let original = self.jobs.get(&first).filter(|job| job.array.is_some());
            if let Some(known) = original.as_deref().or(member) {
                let (before, now) = (parameters(known.spec.as_ref()), parameters(Some(&spec)));
                if before != now {
                    return Err(differs(format!("{first} has {before}, not {now}")));
                }
            }
            // Below level 22, a continuation stood outside the sweep.
            let outside = member.and_then(|job| self.jobs.get(&self.continued_by(job)?));
            let last = outside.as_deref().or(member);
            let is_done = |job: &Job| {
                job.execution_state() == ExecutionState::Succeeded && job.continued_by.is_empty()
            };
            if last.is_some_and(is_done) {
                continue;
            }
            let continuation = match last {
                Some(last) if !is_over(last) => {
                    let text = format!(
                        "the sweep {array} has unfinished jobs, such as {}, and two jobs cannot write to the same files; wait for the sweep, cancel it, or pass --new",
                        last_segment(&last.name)
                    );
                    return Err(Refusal::precondition(&template.name, text));
                }
                Some(last) => {
                    self.check_continuable(template, last)?;
                    continuation_of(last)
                }
                None => continuation_of_deleted(&first, member_uid(&place.uid, index)),
            };
            let wrong = validate::sealed_job(&spec);
            if !wrong.is_empty() {
                return Err(invalid(wrong));
            }
            let number = first_number + u32::try_from(jobs.len()).unwrap_or_default();
            let name = parse(&format!("{first}-{number}"))?;
            let uid = member_uid(&template.uid, index);
            let job = Job {
                number,
                size,
                array: Some(JobArrayMember {
                    index,
                    max_running_jobs: swept.max_running_jobs,
                    max_failed_jobs: swept.max_failed_jobs,
                    cancel_running_jobs: swept.cancel_running_jobs,
                    ..place.clone()
                }),
                continuation: Some(continuation),
                ..self.new_job(context, &name, uid, spec, template)?
            };
            self.check_no_reader(keys_of(&job), &job, &job.waiting_for)?;
            bytes += job.encoded_len();
            if bytes > MAX_BYTES {
                let text = format!(
                    "the new jobs take more than {MAX_BYTES} bytes in total; continue some of them by their names first"
                );
                return Err(Refusal::invalid_field(
                    &template.name,
                    "parameterSweep",
                    text,
                ));
            }
            earlier.extend(last.cloned());
            members.remove(&index);
            jobs.push(job);
        }
        let count = u32::try_from(jobs.len()).unwrap_or(u32::MAX);
        self.admit_jobs(&template.name, count.into())?;
        self.admit_job(&context.user, template, Request::create(count, size))?;
        let mut current = Vec::from_iter(members.values().chain(&jobs));
        current.sort_by_key(|job| job.array.as_ref().map(|array| array.index));
        let answer = response(current.into_iter(), |job| job.sequence == context.index);
        Ok(Prepared::New(Box::new(ContinuedSweep {
            array,
            earlier,
            jobs,
            answer,
        })))
    }

    pub(in crate::apply) fn continue_sweep(
        &mut self,
        context: &mut Context,
        command: &CreateJobArray,
    ) -> Applied {
        let sweep = match self.prepare_continued_sweep(context, command)? {
            Prepared::Made(reply) => return Ok(*reply),
            Prepared::New(sweep) => *sweep,
        };
        let uid = &required(&command.job, "job")?.uid;
        self.requests
            .remember(&command.request_id, &sweep.array, uid);
        let names = Vec::from_iter(sweep.jobs.iter().map(|job| job.name.clone()));
        let secrets = command.secrets.as_slice().into();
        for mut job in sweep.jobs {
            self.use_numbers(job.number, 1);
            self.keep_secrets(&job.name, &secrets);
            context.rewrites.add(&job, true);
            let variables = Variables::take(&mut job);
            self.insert_job(context, job.into(), variables);
        }
        context.arrays.forget(Some(&sweep.array));
        self.hand_over(context, &sweep.earlier, &names);
        Ok(Reply::JobArray(sweep.answer))
    }
}

/// The record of a job is gone, but the directories that dependents read are still its own.
fn continuation_of_deleted(name: &str, uid: String) -> Box<JobContinuation> {
    Box::new(JobContinuation {
        job: name.to_owned(),
        path_segment: format!("{name}/{uid}"),
        scratch_uid: uid.clone(),
        scratch_attempt: 1,
        uid,
        ..JobContinuation::default()
    })
}

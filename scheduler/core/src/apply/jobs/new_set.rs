//! Creates the jobs of a set, either all or none.

use std::sync::Arc;

use prost::Message;
use trainyard_proto::v1::{CreateJobArrayResponse, IfExists, Job, JobArrayMember, SetPhase};
use trainyard_shared::job::accessors::array_number;
use trainyard_shared::job::array_uids::member_uid;
use trainyard_shared::job::continuation::output_segment;
use trainyard_shared::job::set::{self, MAX_JOBS, member_id, replicas};
use trainyard_shared::names::JobName;
use trainyard_store::v1::{CreateJobSet, NewSetJob};

use crate::apply::context::{Applied, Context, Prepared, incomplete, parse, required};
use crate::apply::jobs::arrays::MAX_BYTES;
use crate::apply::jobs::continuation::continuation_of;
use crate::apply::jobs::lifecycle::REUSE_HINT;
use crate::model::capacity::count;
use crate::model::job::keys_of;
use crate::model::outcome::{Refusal, Reply};
use crate::rules::job_admission::Request;
use crate::rules::job_names::reuses_name;
use crate::state::State;
use crate::state::index::user_totals::Amount;
use crate::state::jobs::variables::Variables;

/// The jobs in order, each with the index of its entry; and the jobs of the set that they continue.
pub(in crate::apply) struct NewSet(Vec<(usize, Job)>, Vec<Job>);

impl NewSet {
    pub(in crate::apply) fn reply(&self) -> Reply {
        Reply::JobArray(response(self.0.iter().map(|(_, job)| job)))
    }
}

fn response<'a>(jobs: impl Iterator<Item = &'a Job>) -> CreateJobArrayResponse {
    let mut response = CreateJobArrayResponse::default();
    for (job, array) in jobs.filter_map(|job| Some((job, job.array.as_ref()?))) {
        response.jobs.push(job.name.clone());
        (response.uid, response.set) = (array.uid.clone(), array.set.clone());
        (response.size, response.number) = (array.size, array_number(job.number, array));
    }
    response
}

/// Each job of the command: the index of its entry, its replica, and its name within the set.
fn members(entries: &[NewSetJob]) -> Option<Vec<(usize, Option<u32>, String)>> {
    let mut members = Vec::new();
    for (index, entry) in entries.iter().enumerate() {
        let name = &entry.spec.as_ref()?.set_member.as_ref()?.entry;
        let jobs = replicas(entry.replicas).take(MAX_JOBS as usize + 1);
        members.extend(jobs.map(|replica| (index, replica, member_id(name, replica))));
        (members.len() <= MAX_JOBS as usize).then_some(())?;
    }
    let ids: std::collections::BTreeSet<&String> = members.iter().map(|(.., id)| id).collect();
    (!ids.is_empty() && ids.len() == members.len()).then_some(members)
}

impl State {
    /// The checking half of [`State::create_job_set`]; changes nothing.
    pub(in crate::apply) fn prepare_job_set(
        &self,
        context: &Context,
        command: &CreateJobSet,
    ) -> Result<Prepared<NewSet>, Refusal> {
        let template = required(&command.job, "job")?;
        let parsed = parse::<JobName>(&template.name)?;
        let members = members(&command.jobs).ok_or_else(|| incomplete("valid list of jobs"))?;
        let specs = || command.jobs.iter().flat_map(|entry| &entry.spec);
        let may_append = command.append_number || specs().any(reuses_name);
        let made = self.name_of_request(&command.request_id, &parsed, may_append);
        let find = |state: &Self, set: &str| {
            let jobs = state.jobs_of_set(set);
            let response = response(jobs.iter());
            (!jobs.is_empty()).then(|| (response.uid.clone(), Reply::JobArray(response)))
        };
        if let Some(reply) = self.replay(&command.request_id, &made, find) {
            return reply.map(|made| Prepared::Made(Box::new(made)));
        }
        self.parent_experiment(&parsed.experiment())?;
        let earlier = if specs().any(|spec| spec.if_exists() == IfExists::Continue) {
            self.earlier_set(template)?
        } else {
            Vec::new()
        };

        let is_taken = self.is_name_taken(parsed.as_str())
            || (members.iter()).any(|(.., id)| self.jobs.contains(&format!("{parsed}-{id}")));
        let (size, stem) = (count(members.len()), self.name_after(earlier.first())?);
        let appends = command.append_number || stem.is_some() || may_append && is_taken;
        let (name, number) = self.numbered(stem.unwrap_or(parsed), size, appends)?;
        if self.job_or_member(name.as_str()).is_some() {
            let mut refusal = Refusal::already_exists(name.as_str());
            refusal.message.push_str(REUSE_HINT);
            return Err(refusal);
        }
        let own_segment = format!("{name}/{}", template.uid);
        let segment = earlier.first().map_or(&*own_segment, output_segment);

        let (mut jobs, mut added, mut bytes) = (Vec::new(), Amount::default(), 0);
        for (index, (position, replica, id)) in (0..).zip(members) {
            let entry = command
                .jobs
                .get(position)
                .ok_or_else(|| incomplete("entry"))?;
            let mut spec = entry.spec.clone().unwrap_or_default();
            let member = spec.set_member.get_or_insert_default();
            (member.replica, member.path_segment) = (replica, segment.to_owned());
            let job_size = self.job_size(&spec, &entry.secrets, &[]);
            bytes += spec.encoded_len() + entry.secrets.len();
            if bytes > MAX_BYTES {
                let text = format!(
                    "the jobs of the set take more than {MAX_BYTES} bytes; make them fewer or smaller"
                );
                return Err(Refusal::invalid_field(name.as_str(), "jobs", text));
            }
            let in_entry = |refusal: Refusal| {
                if refusal.violations.is_empty() {
                    return refusal;
                }
                let path = format!("jobs[{position}]");
                let inside = refusal.violations.into_iter().map(|it| it.inside(&path));
                Refusal::invalid(&refusal.resource, inside.collect())
            };
            let job_name = parse(&format!("{name}-{id}")).map_err(in_entry)?;
            let uid = member_uid(&template.uid, index);
            let job = self
                .new_job(context, &job_name, uid, spec, template)
                .map_err(in_entry)?;
            let same = |job: &&Job| {
                set::member(job).is_some_and(|it| member_id(&it.entry, it.replica) == id)
            };
            let submitted = Amount::submitted(1, job_size);
            added.queued_jobs += submitted.queued_jobs;
            added.bytes += submitted.bytes;
            jobs.push((
                position,
                Job {
                    number: number + index,
                    size: job_size,
                    array: Some(JobArrayMember {
                        uid: template.uid.clone(),
                        index,
                        size,
                        set: name.to_string(),
                        ..JobArrayMember::default()
                    }),
                    continuation: earlier.iter().find(same).map(continuation_of),
                    set_phase: SetPhase::Waiting.into(),
                    ..job
                },
            ));
        }
        self.admit_job(&context.user, template, Request::default().adding(added))?;
        // The jobs start together, so each waits for what any of them does.
        let waits_for = Vec::from_iter(jobs.iter().flat_map(|(_, job)| job.waiting_for.clone()));
        if let Some((_, first)) = jobs.first() {
            self.check_no_reader(earlier.iter().flat_map(keys_of), first, &waits_for)?;
        }
        Ok(Prepared::New(Box::new(NewSet(jobs, earlier))))
    }

    pub(in crate::apply) fn create_job_set(
        &mut self,
        context: &mut Context,
        command: &CreateJobSet,
    ) -> Applied {
        let NewSet(jobs, earlier) = match self.prepare_job_set(context, command)? {
            Prepared::Made(reply) => return Ok(*reply),
            Prepared::New(set) => *set,
        };
        let response = response(jobs.iter().map(|(_, job)| job));
        self.requests
            .remember(&command.request_id, &response.set, &response.uid);
        self.use_numbers(response.number, response.size);
        let secrets: Vec<Arc<[u8]>> =
            (command.jobs.iter().map(|it| it.secrets.as_slice().into())).collect();
        for (position, mut job) in jobs {
            if let Some(secrets) = secrets.get(position) {
                self.keep_secrets(&job.name, secrets);
            }
            let variables = Variables::take(&mut job);
            self.insert_job(context, job.into(), variables);
        }
        self.hand_over(context, &earlier, &response.jobs);
        context.sets.insert(response.set.clone());
        Ok(Reply::JobArray(response))
    }
}

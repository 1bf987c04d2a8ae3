//! Encodes and decodes snapshots of the state. Equal states produce equal bytes, and indexes are
//! not included.
//!
//! Jobs are written one by one and read in batches, because all of them as messages might not fit
//! into memory.

use std::sync::Arc;
use std::thread;

use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use trainyard_proto::v1::{EnvironmentVariable, Job};
use trainyard_store::v1::{DeletedUser, SealedSecrets, Snapshot};

use crate::model::levels::{Feature, Level};
use crate::state::State;
use crate::state::audit::Audit;
use crate::state::bulk_insert::PendingInserts;
use crate::state::certificates::Certificates;
use crate::state::history::History;
use crate::state::jobs::blocks::{BLOCKS, Blocks, expand};
use crate::state::jobs::groups;
use crate::state::jobs::sealed::Finished;
use crate::state::jobs::shared_job::{SharedJob, leads};
use crate::state::jobs::variables::Variables;
use crate::state::ledger::Ledger;
use crate::state::notifications::Notifications;
use crate::state::users::Access;

/// Field of `Snapshot` that holds the jobs.
const JOBS: u32 = 7;
/// Field of `Snapshot` that holds groups of jobs, and the fields of one.
const GROUPS: u32 = 15;
const GROUP_VARIABLES: u32 = 1;
const GROUP_JOBS: u32 = 2;
/// Fields of a job of a group.
const GROUPED_JOB: u32 = 1;
const GROUPED_LEADS: u32 = 26;
/// Jobs that a thread decodes. Where there are no more, there is no further thread.
const PART: usize = 1_024;
/// Parts that are decoded side by side, while those before them are taken in.
const PARTS: usize = 4;

/// A snapshot that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// Not a snapshot.
    #[error("the snapshot is damaged: {0}")]
    Damaged(String),
    /// Written by a group that has risen above what this release knows.
    #[error(
        "the schedulers are at {found}, and this release supports levels up to {}: start the release that this scheduler ran before, or a newer one",
        .known.number()
    )]
    Newer {
        /// Level of the group.
        found: Level,
        /// The newest that is known here.
        known: Level,
    },
}

impl State {
    /// The whole state.
    pub fn to_snapshot(&self) -> Vec<u8> {
        let mut bytes = Snapshot {
            format: self.level.number(),
            index: self.index,
            workspaces: self.workspaces.values().cloned().collect(),
            clusters: self.clusters.values().cloned().collect(),
            file_servers: self.file_servers.values().cloned().collect(),
            experiments: self.experiments.values().cloned().collect(),
            jobs: Vec::new(),
            job_groups: Vec::new(),
            job_blocks: Vec::new(),
            nodes: self.nodes.values().cloned().collect(),
            requests: self.requests.records(),
            quotas: self.quotas.values().cloned().collect(),
            node_classes: self.node_classes.values().cloned().collect(),
            usage: self.usage.records(),
            usage_complete_since: self.usage.complete_since(),
            history: self.history.to_snapshot(),
            secrets: self.secrets_of_snapshot(),
            last_job_number: self.last_job_number,
            node_records: self.node_records.values().cloned().collect(),
            similar_jobs: self.similar.0.values().cloned().collect(),
            node_failures: self.failures.values().cloned().collect(),
            users: self.access.users.values().cloned().collect(),
            tokens: self.access.tokens().cloned().collect(),
            roles_enforced: self.access.enforced,
            groups: self.access.groups.values().cloned().collect(),
            trusted_hosts: self.access.trusted_hosts.values().cloned().collect(),
            login_permits: self.access.permits.values().cloned().collect(),
            audit: self.access.audit.records(),
            join_tokens: self.certificates.tokens.values().cloned().collect(),
            certificates: self.certificates.issued.values().cloned().collect(),
            revoked: self.certificates.revoked.values().cloned().collect(),
            authorities: self.certificates.authorities.clone(),
            site_settings: self.site_settings,
            slurm_config: self.slurm_config.as_deref().cloned(),
            earlier_lease_ms: self.earlier_lease_ms,
            witness_sets: self.witness_sets.to_vec(),
            recovery: self.recovery,
            pause: self.pause.clone(),
            queue_reservations: self.queue_reservations.values().cloned().collect(),
            notifications: self.notifications.to_snapshot(),
            limited_users: self.access.limited.iter().cloned().collect(),
            unlimited_users: self.access.unlimited.iter().cloned().collect(),
            deleted_users: (self.access.deleted.iter())
                .map(|(user, index)| DeletedUser {
                    user: user.clone(),
                    index: *index,
                })
                .collect(),
        }
        .encode_to_vec();
        let mut blocks = Blocks::new(&mut bytes, self.level.has(Feature::JOB_BLOCKS));
        if self.level.has(Feature::JOB_GROUPS) {
            let alike = self.level.has(Feature::ALIKE_JOBS);
            self.jobs.encode_grouped(JOBS, GROUPS, alike, &mut blocks);
        } else {
            self.jobs.encode_all(JOBS, &mut blocks);
        }
        bytes
    }

    /// The jobs of an array are adjacent, so their secrets are written once.
    fn secrets_of_snapshot(&self) -> Vec<SealedSecrets> {
        let mut previous: Option<&Arc<[u8]>> = None;
        let entries = self.secrets.iter().map(|(resource, sealed)| {
            let is_repeated = self.level.has(Feature::SLURM)
                && previous.is_some_and(|it| Arc::ptr_eq(it, sealed) || it == sealed);
            previous = Some(sealed);
            SealedSecrets {
                resource: resource.clone(),
                sealed: if is_repeated {
                    Vec::new()
                } else {
                    sealed.to_vec()
                },
            }
        });
        entries.collect()
    }

    /// The state that [`State::to_snapshot`] wrote.
    pub fn from_snapshot(bytes: &[u8]) -> Result<Self, SnapshotError> {
        let Split { head, blocks, jobs } = split(bytes)?;
        let snapshot =
            Snapshot::decode(head.as_slice()).map_err(|e| SnapshotError::Damaged(e.to_string()))?;
        if snapshot.format == 0 {
            return Err(SnapshotError::Damaged("it has no format number".to_owned()));
        }
        let level = Level::new(snapshot.format);
        if !Level::NEWEST.supports(level) {
            return Err(SnapshotError::Newer {
                found: level,
                known: Level::NEWEST,
            });
        }
        let mut state = Self {
            index: snapshot.index,
            level,
            site_settings: snapshot.site_settings,
            slurm_config: snapshot.slurm_config.map(Arc::new),
            earlier_lease_ms: snapshot.earlier_lease_ms,
            witness_sets: snapshot.witness_sets.into(),
            recovery: snapshot.recovery,
            pause: snapshot.pause,
            last_job_number: snapshot.last_job_number,
            ..Self::default()
        };
        state.workspaces = keyed(snapshot.workspaces, |it| &it.name);
        state.clusters = keyed(snapshot.clusters, |it| &it.name);
        state.file_servers = keyed(snapshot.file_servers, |it| &it.name);
        state.experiments = keyed(snapshot.experiments, |it| &it.name);
        state.nodes = snapshot.nodes.into_iter().collect();
        state.quotas = keyed(snapshot.quotas, |it| &it.name);
        state.node_classes = keyed(snapshot.node_classes, |it| &it.name);
        let mut previous: Arc<[u8]> = Arc::default();
        for SealedSecrets { resource, sealed } in snapshot.secrets {
            if !sealed.is_empty() {
                previous = sealed.into();
            }
            state.secrets.insert(resource, Arc::clone(&previous));
        }
        state.queue_reservations = keyed(snapshot.queue_reservations, |it| &it.cluster);
        state.notifications =
            Notifications::from_snapshot(snapshot.notifications.unwrap_or_default());
        state.node_records = keyed(snapshot.node_records, |it| &it.node);
        state.similar = snapshot.similar_jobs.into_iter().collect();
        state.failures = keyed(snapshot.node_failures, |it| &it.node);
        state.access = Access::new(snapshot.users, snapshot.tokens, snapshot.roles_enforced);
        state.access.audit = Audit::new(snapshot.audit);
        state.access.groups = keyed(snapshot.groups, |it| &it.name);
        state.access.trusted_hosts = keyed(snapshot.trusted_hosts, |it| &it.name);
        state.access.permits = keyed(snapshot.login_permits, |it| &it.id);
        state.access.limited = snapshot.limited_users.into_iter().collect();
        state.access.unlimited = snapshot.unlimited_users.into_iter().collect();
        let deleted = snapshot.deleted_users.into_iter();
        state.access.deleted = deleted.map(|it| (it.user, it.index)).collect();
        state.certificates = Certificates::new(
            snapshot.join_tokens,
            snapshot.certificates,
            snapshot.revoked,
        );
        state.certificates.authorities = snapshot.authorities;
        for record in &snapshot.requests {
            state
                .requests
                .remember(&record.request_id, &record.name, &record.uid);
        }
        state.rebuild_indexes();
        let blocks = blocks.into_iter().map(Part::Block);
        let parts: Vec<Part<'_>> = blocks.chain(jobs.chunks(PART).map(Part::Jobs)).collect();
        state.take_jobs(&parts)?;
        state.index_scripts();
        // The running attempts started before the snapshot.
        state.indexes.runs.take_turns();
        state.usage = Ledger::from_records(snapshot.usage, snapshot.usage_complete_since, |name| {
            state.jobs.key(name)
        });
        state.sum_usage();
        state.history = History::from_snapshot(&snapshot.history.unwrap_or_default());
        state.update_fleets();
        Ok(state)
    }

    /// A restarted scheduler serves no request until this is done. Decoding takes most of the time.
    fn take_jobs<'a>(&mut self, encoded: &'a [Part<'a>]) -> Result<(), SnapshotError> {
        let mut arrivals = PendingInserts::default();
        self.take_parts(encoded, &mut arrivals)?;
        self.settle(arrivals);
        self.rebuild_queues();
        Ok(())
    }

    fn take_parts<'a>(
        &mut self,
        encoded: &'a [Part<'a>],
        arrivals: &mut PendingInserts,
    ) -> Result<(), SnapshotError> {
        if let [part] = encoded {
            self.take_part(part.decode()?, arrivals);
            return Ok(());
        }
        thread::scope(|scope| {
            let begin = |parts: &'a [Part<'a>]| {
                let threads = parts.iter().map(|part| scope.spawn(move || part.decode()));
                threads.collect::<Vec<_>>()
            };
            let mut later = encoded.chunks(PARTS);
            let mut now = later.next().map(begin);
            while let Some(parts) = now {
                now = later.next().map(begin);
                for part in parts {
                    let ended = |_| SnapshotError::Damaged("its jobs cannot be read".to_owned());
                    self.take_part(part.join().map_err(ended)??, arrivals);
                }
            }
            Ok(())
        })
    }

    fn take_part(&mut self, jobs: Decoded, arrivals: &mut PendingInserts) {
        for (job, variables) in jobs.finished {
            self.arrive_finished(job, variables, arrivals);
        }
        for (job, variables) in jobs.others {
            self.arrive(job, variables, arrivals);
        }
    }
}

fn keyed<T, M: FromIterator<(String, T)>>(items: Vec<T>, key: fn(&T) -> &String) -> M {
    items.into_iter().map(|it| (key(&it).clone(), it)).collect()
}

/// What one thread decodes.
enum Part<'a> {
    Block(&'a [u8]),
    Jobs(&'a [Encoded<'a>]),
}

impl Part<'_> {
    fn decode(&self) -> Result<Decoded, SnapshotError> {
        match self {
            Self::Block(block) => {
                let broken = || SnapshotError::Damaged("a block of jobs cannot be read".to_owned());
                decode(&split(&expand(block).ok_or_else(broken)?)?.jobs)
            }
            Self::Jobs(jobs) => decode(jobs),
        }
    }
}

/// Jobs without their variables, and those.
#[derive(Default)]
struct Decoded {
    finished: Vec<(Finished, Variables)>,
    others: Vec<(SharedJob, Variables)>,
}

/// A job that is not decoded yet.
struct Encoded<'a> {
    bytes: &'a [u8],
    /// Variables of the first job of its group, if it is in one.
    group: Option<Arc<[EnvironmentVariable]>>,
    /// The job that it is told by, or this one itself where others are told by it.
    leader: Option<Arc<Job>>,
}

fn decode(jobs: &[Encoded<'_>]) -> Result<Decoded, SnapshotError> {
    let decode = |job: &Encoded<'_>| match &job.group {
        Some(first) => groups::decode(job.bytes, first, job.leader.as_ref()),
        None => {
            let mut job = Job::decode(job.bytes)?;
            let variables = Variables::take(&mut job);
            Ok((job.into(), variables))
        }
    };
    let mut decoded = Decoded::default();
    for job in jobs {
        let beside = decoded.finished.last().map(|(last, _)| &last.job);
        let finished = match &job.group {
            Some(first) => groups::read_finished(job.bytes, first, beside),
            None => Finished::read(job.bytes, false, beside).map(|job| (job, Variables::default())),
        };
        match finished {
            Some(finished) => decoded.finished.push(finished),
            None => decoded.others.push(decode(job).map_err(damaged)?),
        }
    }
    Ok(decoded)
}

fn damaged(error: prost::DecodeError) -> SnapshotError {
    SnapshotError::Damaged(error.to_string())
}

/// A snapshot taken apart.
struct Split<'a> {
    /// Everything but the jobs.
    head: Vec<u8>,
    blocks: Vec<&'a [u8]>,
    /// Those that are in no block.
    jobs: Vec<Encoded<'a>>,
}

fn split(bytes: &[u8]) -> Result<Split<'_>, SnapshotError> {
    let (mut head, mut blocks, mut jobs) = (Vec::new(), Vec::new(), Vec::new());
    let mut rest = bytes;
    while !rest.is_empty() {
        let start = rest;
        let (tag, wire) = decode_key(&mut rest).map_err(damaged)?;
        if matches!(tag, JOBS | GROUPS | BLOCKS) && wire == WireType::LengthDelimited {
            let value = take_value(&mut rest)?;
            if tag == BLOCKS {
                blocks.push(value);
            } else if tag == GROUPS {
                split_group(value, &mut jobs)?;
            } else {
                jobs.push(Encoded {
                    bytes: value,
                    group: None,
                    leader: None,
                });
            }
        } else {
            skip_field(wire, tag, &mut rest, DecodeContext::default()).map_err(damaged)?;
            head.extend_from_slice(&start[..start.len() - rest.len()]);
        }
    }
    Ok(Split { head, blocks, jobs })
}

/// The jobs of a group, behind the variables of the first.
fn split_group<'a>(mut rest: &'a [u8], jobs: &mut Vec<Encoded<'a>>) -> Result<(), SnapshotError> {
    let mut variables = Vec::new();
    let mut group = None;
    // Place of the last one that leads. It is decoded when the first job is told by it.
    let mut last = None;
    while !rest.is_empty() {
        let (tag, wire) = decode_key(&mut rest).map_err(damaged)?;
        match tag {
            GROUP_VARIABLES if wire == WireType::LengthDelimited => {
                let variable = EnvironmentVariable::decode(take_value(&mut rest)?);
                variables.push(variable.map_err(damaged)?);
            }
            GROUP_JOBS if wire == WireType::LengthDelimited => {
                let group = group.get_or_insert_with(|| std::mem::take(&mut variables).into());
                let bytes = take_value(&mut rest)?;
                let (is_whole, leads) = kind(bytes)?;
                if leads {
                    last = Some(jobs.len());
                }
                let leader = match last {
                    Some(last) if !is_whole => Some(leader(jobs.get_mut(last))?),
                    Some(_) | None => None,
                };
                jobs.push(Encoded {
                    bytes,
                    group: Some(Arc::clone(group)),
                    leader,
                });
            }
            _ => skip_field(wire, tag, &mut rest, DecodeContext::default()).map_err(damaged)?,
        }
    }
    Ok(())
}

/// Whether a job of a group is stored in full, and whether other jobs are stored as differences
/// from it.
fn kind(mut job: &[u8]) -> Result<(bool, bool), SnapshotError> {
    let (mut is_whole, mut leads) = (false, false);
    while !job.is_empty() {
        let (tag, wire) = decode_key(&mut job).map_err(damaged)?;
        is_whole |= tag == GROUPED_JOB;
        leads |= tag == GROUPED_LEADS;
        skip_field(wire, tag, &mut job, DecodeContext::default()).map_err(damaged)?;
    }
    Ok((is_whole, leads))
}

/// The job that others are told by.
fn leader(encoded: Option<&mut Encoded<'_>>) -> Result<Arc<Job>, SnapshotError> {
    let unfit = || SnapshotError::Damaged("a job refers to a base job that is missing".to_owned());
    let encoded = encoded.ok_or_else(unfit)?;
    if let Some(known) = &encoded.leader {
        return Ok(Arc::clone(known));
    }
    let job = groups::decode_leader(encoded.bytes).map_err(damaged)?;
    if !leads(&job) {
        return Err(unfit());
    }
    Ok(Arc::clone(encoded.leader.insert(job.into())))
}

/// What a field holds, behind its length.
fn take_value<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], SnapshotError> {
    let length = decode_varint(rest).map_err(damaged)?;
    let (value, after) = usize::try_from(length)
        .ok()
        .and_then(|length| rest.split_at_checked(length))
        .ok_or_else(|| SnapshotError::Damaged("a job is truncated".to_owned()))?;
    *rest = after;
    Ok(value)
}

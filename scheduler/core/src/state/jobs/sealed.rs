//! The compact form of a finished job. The job is encoded without the fields that its name and UUID
//! determine, and compressed against a neighbouring job, because the jobs of an experiment are
//! mostly alike.
//!
//! Sealing must never lose a field. The compressed bytes depend on the neighbour, so they must not
//! affect comparisons or snapshots.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use lz4_flex::block::{compress_prepend_size_with_dict, decompress_size_prepended_with_dict};
use prost::Message;
use prost_types::Timestamp;
use trainyard_proto::v1::{AttemptPhase, ExecutionState, Job, JobArrayMember, JobSize};
use trainyard_shared::job::accessors::is_final;
use trainyard_shared::job::error_code::ErrorCode;

use crate::model::digest::Digest;
use crate::model::job::{EndKey, derived_segment, is_derived, is_segment_of};
use crate::model::wire_fields::{append, field, text, without};
use crate::state::index::user_totals::Amount;

/// Fields of `Job`.
const NAME: u32 = 1;
const UID: u32 = 3;
pub(crate) const SEGMENT: u32 = 9;
const USER: u32 = 14;
const ARRAY: u32 = 17;
const CONTINUED_BY: u32 = 570;
/// Field of `JobArrayMember`.
const ARRAY_UID: u32 = 1;

/// A finished job in compressed form.
#[derive(Debug, Clone)]
pub(crate) struct Sealed {
    /// The bytes of this job, or of the one that it is compressed against.
    dictionary: Arc<[u8]>,
    compressed: Option<Arc<[u8]>>,
    state: ExecutionState,
    /// The output directory's segment is made of name and UUID, and is not in the bytes.
    is_derived: bool,
    pub(super) is_of_array: bool,
    is_continued: bool,
    /// Computed by the first search that reads the job.
    digest: OnceLock<Arc<Digest<Arc<str>>>>,
}

impl Sealed {
    /// `beside`: a job that is likely to be similar.
    pub(crate) fn new(mut job: Job, beside: Option<&Self>) -> Self {
        let is_derived = is_derived(&job);
        if is_derived {
            job.job_output_directory_path_segment = String::new();
        }
        job.name = String::new();
        let bytes = job.encode_to_vec();
        Self::of_bytes(&bytes, job.execution_state(), is_derived, beside)
    }

    fn of_bytes(
        bytes: &[u8],
        state: ExecutionState,
        is_derived: bool,
        beside: Option<&Self>,
    ) -> Self {
        // A dictionary outlives its own job: a small job must not keep a large one in memory.
        let beside = beside.filter(|other| other.dictionary.len() <= 2 * bytes.len());
        let shared = beside.and_then(|other| {
            let compressed = compress_prepend_size_with_dict(bytes, &other.dictionary);
            let pays = compressed.len() <= bytes.len() * 3 / 5;
            pays.then(|| (Arc::clone(&other.dictionary), Some(compressed.into())))
        });
        let (dictionary, compressed) = shared.unwrap_or_else(|| (bytes.into(), None));
        Self {
            dictionary,
            compressed,
            state,
            is_derived,
            is_of_array: field(bytes, ARRAY).is_some(),
            is_continued: field(bytes, CONTINUED_BY).is_some(),
            digest: OnceLock::new(),
        }
    }

    /// They were compressed here, so that they come back.
    fn bytes(&self) -> Cow<'_, [u8]> {
        match &self.compressed {
            Some(compressed) => decompress_size_prepended_with_dict(compressed, &self.dictionary)
                .unwrap_or_default()
                .into(),
            None => Cow::Borrowed(&self.dictionary),
        }
    }

    /// How it ended. Costs nothing.
    pub(crate) fn state(&self) -> ExecutionState {
        self.state
    }

    /// Whether `Job.continued_by` is stored. Costs nothing.
    pub(crate) fn is_continued(&self) -> bool {
        self.is_continued
    }

    /// The digest, if a search has computed it.
    pub(crate) fn known_digest(&self) -> Option<&Digest<Arc<str>>> {
        self.digest.get().map(|digest| &**digest)
    }

    /// What searches read. `share` stores a text that other jobs may have too.
    pub(crate) fn digest(
        &self,
        name: &str,
        mut share: impl FnMut(&str) -> Arc<str>,
    ) -> Option<&Digest<Arc<str>>> {
        if let Some(digest) = self.known_digest() {
            return Some(digest);
        }
        let job = self.job(name)?;
        let digest = Digest::of(&job).map(|text| share(text));
        Some(self.digest.get_or_init(|| Arc::new(digest)))
    }

    /// The job as it was.
    pub(crate) fn job(&self, name: &str) -> Option<Job> {
        let mut job = Job::decode(&*self.bytes()).ok()?;
        job.name = name.to_owned();
        if self.is_derived {
            job.job_output_directory_path_segment = derived_segment(&job);
        }
        Some(job)
    }

    /// Appends the whole job, with the fields last that its bytes lack.
    pub(crate) fn encode(&self, name: &str, into: &mut Vec<u8>) {
        let bytes = self.bytes();
        into.extend_from_slice(&bytes);
        append(NAME, name.as_bytes(), into);
        if self.is_derived {
            let segment = [name, "/", text(&bytes, UID)].concat();
            append(SEGMENT, segment.as_bytes(), into);
        }
    }

    /// Appends a job of an array as it stands in a group, and gives the UUID of the array. `None`:
    /// it stands alone.
    pub(crate) fn encode_for_group(&self, name: &str, into: &mut Vec<u8>) -> Option<String> {
        let bytes = (self.is_of_array && self.is_derived).then(|| self.bytes())?;
        let array = field(&bytes, ARRAY)?;
        into.extend_from_slice(&bytes);
        append(NAME, name.as_bytes(), into);
        Some(text(array, ARRAY_UID).to_owned())
    }
}

impl PartialEq for Sealed {
    fn eq(&self, other: &Self) -> bool {
        self.is_derived == other.is_derived && self.bytes() == other.bytes()
    }
}

/// A finished job of a snapshot, with the values that the indexes need.
pub(crate) struct Finished {
    pub(crate) name: Arc<str>,
    pub(crate) number: u32,
    pub(crate) end: EndKey,
    /// Its user and its bytes, if any count against that user.
    pub(crate) stored: Option<(String, Amount)>,
    /// Whether it has `ifExists`.
    pub(crate) reuses_name: bool,
    pub(crate) array: Option<JobArrayMember>,
    pub(crate) job: Sealed,
}

impl Finished {
    /// Seals an encoded job without making its message, which would be most of a restart. `None`:
    /// there is more to note of it.
    pub(crate) fn read(encoded: &[u8], in_group: bool, beside: Option<&Sealed>) -> Option<Self> {
        let job = Outline::decode(encoded).ok()?;
        let state = job.execution_state();
        let last = job.attempts.last();
        let is_over = is_final(state) && last.is_none_or(|a| a.phase() == AttemptPhase::Ended);
        // Outside of a group a job of an array has its variables in it.
        let is_plain =
            in_group || job.array.is_none() && is_segment_of(&job.segment, &job.name, &job.uid);
        let has_own_files =
            job.continuation.is_none() && job.array.iter().all(|it| it.set.is_empty());
        let mut errors = job.execution_info.iter().flat_map(|info| &info.errors);
        let is_dependent = !job.waiting_for.is_empty()
            || errors.any(|error| error.code == ErrorCode::DependencyFailed);
        if !is_over || !is_plain || is_dependent || !has_own_files {
            return None;
        }
        let end = job.execution_info.and_then(|info| info.end_time);
        let end = end.unwrap_or_default();
        let index = job.array.as_ref().map_or(0, |array| array.index);
        let stored = Amount::stored(job.size, true);
        Some(Self {
            name: job.name.into(),
            number: job.number,
            end: (end.seconds, end.nanos, job.sequence, index),
            stored: (stored.bytes > 0).then(|| (text(encoded, USER).to_owned(), stored)),
            reuses_name: job.spec.is_some_and(|spec| spec.if_exists != 0),
            array: job.array,
            job: Sealed::of_bytes(&without(encoded, &[NAME, SEGMENT]), state, true, beside),
        })
    }
}

/// Some fields of `Job`.
#[derive(Message)]
struct Outline {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, optional, tag = "2")]
    spec: Option<SpecOutline>,
    #[prost(string, tag = "3")]
    uid: String,
    #[prost(enumeration = "ExecutionState", tag = "6")]
    execution_state: i32,
    #[prost(message, optional, tag = "8")]
    execution_info: Option<ExecutionOutline>,
    #[prost(string, tag = "9")]
    segment: String,
    #[prost(message, repeated, tag = "11")]
    attempts: Vec<AttemptOutline>,
    #[prost(uint64, tag = "13")]
    sequence: u64,
    #[prost(string, repeated, tag = "15")]
    waiting_for: Vec<String>,
    #[prost(message, optional, tag = "17")]
    array: Option<JobArrayMember>,
    #[prost(uint32, tag = "300")]
    number: u32,
    #[prost(message, optional, tag = "309")]
    size: Option<JobSize>,
    #[prost(message, optional, tag = "550")]
    continuation: Option<()>,
}

/// Of `JobSpec`.
#[derive(Message)]
struct SpecOutline {
    #[prost(int32, tag = "550")]
    if_exists: i32,
}

/// Of `ExecutionInfo`.
#[derive(Message)]
struct ExecutionOutline {
    #[prost(message, optional, tag = "2")]
    end_time: Option<Timestamp>,
    #[prost(message, repeated, tag = "4")]
    errors: Vec<ErrorOutline>,
}

/// Of `BatchAiError`.
#[derive(Message)]
struct ErrorOutline {
    #[prost(string, tag = "1")]
    code: String,
}

/// Of `Attempt`.
#[derive(Message)]
struct AttemptOutline {
    #[prost(enumeration = "AttemptPhase", tag = "6")]
    phase: i32,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::job::end_key;
    use trainyard_proto::v1::{Attempt, ExecutionInfo};

    /// It says so many random letters, the same for a seed.
    fn job(sequence: u64, seed: u64, letters: usize) -> Job {
        let mut random = fastrand::Rng::with_seed(seed);
        Job {
            name: "j".to_owned(),
            uid: "u".to_owned(),
            job_output_directory_path_segment: "j/u".to_owned(),
            execution_state: ExecutionState::Failed.into(),
            execution_info: Some(ExecutionInfo {
                end_time: Some(Timestamp {
                    seconds: 5,
                    nanos: 6,
                }),
                ..ExecutionInfo::default()
            }),
            user: (0..letters).map(|_| random.alphanumeric()).collect(),
            sequence,
            ..Job::default()
        }
    }

    #[test]
    fn a_job_does_not_depend_on_its_neighbours() {
        for letters in [500, 200_000] {
            let alone = Sealed::new(job(2, 1, letters), None);
            for (seed, others) in [(1, letters), (2, letters), (1, 3 * letters), (1, 0)] {
                let other = Sealed::new(job(1, seed, others), None);
                let sealed = Sealed::new(job(2, 1, letters), Some(&other));
                assert_eq!(sealed.compressed.is_some(), (seed, others) == (1, 500));
                assert!(sealed == alone && sealed != other);
                assert_eq!(sealed.job("j"), Some(job(2, 1, letters)));
            }
        }
    }

    #[test]
    fn an_encoded_job_is_sealed_as_its_message_would_be() {
        let mut job = job(2, 1, 10);
        let read = Finished::read(&job.encode_to_vec(), false, None).unwrap();
        assert_eq!((&*read.name, read.end), ("j", end_key(&job)));
        assert_eq!(read.job, Sealed::new(job.clone(), None));
        job.attempts.push(Attempt {
            phase: AttemptPhase::Stop.into(),
            ..Attempt::default()
        });
        assert!(Finished::read(&job.encode_to_vec(), false, None).is_none());
    }
}

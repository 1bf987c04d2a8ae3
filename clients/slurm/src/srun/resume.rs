//! What `srun` has sent and received, so that a broken stream continues without losing or repeating
//! anything. Pure.

use std::collections::{BTreeMap, VecDeque};

use trainyard_proto::v1::step_request::Kind;
use trainyard_proto::v1::{
    StepInput, StepOffsets, StepReceived, StepSignal, StepStart, TerminalSize,
};

use super::lines::{Source, Stream};

/// Size of one read from stdin.
pub(super) const CHUNK_BYTES: usize = 64 << 10;
/// Input that the tasks have not received yet. It is small enough that a signal never waits behind
/// it.
const WINDOW_BYTES: u64 = 256 << 10;
const MAX_CHUNKS: usize = 1024;
/// Output is confirmed after this many bytes, so that the nodes can delete it.
const CONFIRM_BYTES: usize = 1 << 20;
/// Signals have no confirmation, so the latest ones are repeated.
const MAX_SIGNALS: usize = 64;

#[derive(Debug)]
pub(super) struct Resume {
    start: StepStart,
    received: BTreeMap<u32, StepOffsets>,
    output_to_confirm: usize,
    unconfirmed: VecDeque<StepInput>,
    input_bytes: u64,
    has_all_input: bool,
    signals: VecDeque<StepSignal>,
    size: Option<TerminalSize>,
}

impl Resume {
    pub(super) fn new(start: StepStart) -> Resume {
        Resume {
            has_all_input: !start.input,
            start,
            received: BTreeMap::new(),
            output_to_confirm: 0,
            unconfirmed: VecDeque::new(),
            input_bytes: 0,
            signals: VecDeque::new(),
            size: None,
        }
    }

    /// The first message of each stream.
    pub(super) fn start(&self) -> StepStart {
        StepStart {
            offsets: self.received.values().copied().collect(),
            ..self.start.clone()
        }
    }

    /// The messages that follow it.
    pub(super) fn requests(&self) -> Vec<Kind> {
        let mut requests: Vec<_> = self.signals.iter().copied().map(Kind::Signal).collect();
        requests.extend(self.size.map(Kind::Size));
        requests.extend(self.unconfirmed.iter().cloned().map(Kind::Input));
        requests
    }

    pub(super) fn started_in(&mut self, attempt: u32) {
        self.start.attempt = attempt;
    }

    /// Returns a confirmation when one is due.
    pub(super) fn count_output(&mut self, (rank, stream): Source, bytes: usize) -> Option<Kind> {
        let offsets = self.received.entry(rank).or_default();
        offsets.rank = rank;
        match stream {
            Stream::Stdout => offsets.stdout += bytes as u64,
            Stream::Stderr => offsets.stderr += bytes as u64,
        }
        self.output_to_confirm += bytes;
        (self.output_to_confirm >= CONFIRM_BYTES).then(|| {
            self.output_to_confirm = 0;
            Kind::Received(StepReceived {
                offsets: self.received.values().copied().collect(),
            })
        })
    }

    pub(super) fn wants_input(&self) -> bool {
        let pending = self
            .unconfirmed
            .front()
            .map_or(0, |first| self.input_bytes - first.offset);
        !self.has_all_input
            && pending + CHUNK_BYTES as u64 <= WINDOW_BYTES
            && self.unconfirmed.len() < MAX_CHUNKS
    }

    /// The request for the next chunk of stdin. An empty chunk is its end.
    pub(super) fn input(&mut self, data: Vec<u8>) -> Kind {
        self.has_all_input = data.is_empty();
        let input = StepInput {
            offset: self.input_bytes,
            last: data.is_empty(),
            data,
        };
        self.input_bytes += input.data.len() as u64;
        self.unconfirmed.push_back(input.clone());
        Kind::Input(input)
    }

    /// An offset cannot confirm the end of the input, so that chunk is kept.
    pub(super) fn confirm_input(&mut self, offset: u64) {
        self.unconfirmed
            .retain(|input| input.last || input.offset + input.data.len() as u64 > offset);
    }

    /// Numbers a signal.
    pub(super) fn signal(&mut self, signal: StepSignal) -> Kind {
        let number = self.signals.back().map_or(1, |last| last.number + 1);
        let signal = StepSignal { number, ..signal };
        if self.signals.len() == MAX_SIGNALS {
            self.signals.pop_front();
        }
        self.signals.push_back(signal);
        Kind::Signal(signal)
    }

    pub(super) fn resize(&mut self, size: TerminalSize) -> Kind {
        self.size = Some(size);
        Kind::Size(size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_input() -> Resume {
        Resume::new(StepStart {
            input: true,
            ..StepStart::default()
        })
    }

    #[test]
    fn a_new_stream_names_what_was_received_and_repeats_what_was_not_confirmed() {
        let mut resume = with_input();
        resume.started_in(3);
        resume.count_output((1, Stream::Stdout), 5);
        resume.count_output((1, Stream::Stdout), 2);
        resume.count_output((1, Stream::Stderr), 1);
        let inputs = ["ab", "cd", ""].map(|text| resume.input(text.into()));
        let signal = resume.signal(StepSignal::default());
        let size = resume.resize(TerminalSize {
            rows: 1,
            columns: 2,
        });
        resume.confirm_input(3);
        let start = StepStart {
            input: true,
            attempt: 3,
            offsets: vec![StepOffsets {
                rank: 1,
                stdout: 7,
                stderr: 1,
            }],
            ..StepStart::default()
        };
        assert_eq!(resume.start(), start);
        assert_eq!(
            resume.requests(),
            [signal, size, inputs[1].clone(), inputs[2].clone()]
        );
        resume.confirm_input(4);
        assert_eq!(resume.requests()[2..], inputs[2..]);
        assert!(!resume.wants_input());
    }

    #[test]
    fn output_is_confirmed_after_each_mebibyte() {
        let mut resume = with_input();
        let confirmations =
            (0..64).filter_map(|rank| resume.count_output((rank % 2, Stream::Stdout), CHUNK_BYTES));
        assert_eq!(confirmations.count(), 4);
    }

    #[test]
    fn input_waits_for_the_tasks() {
        let mut resume = with_input();
        while resume.wants_input() {
            resume.input(vec![0; CHUNK_BYTES]);
        }
        assert_eq!(resume.input_bytes, WINDOW_BYTES);
        resume.confirm_input(CHUNK_BYTES as u64);
        assert!(resume.wants_input());
        assert!(!Resume::new(StepStart::default()).wants_input());
    }

    #[test]
    fn signals_keep_their_numbers_and_only_the_latest_are_kept() {
        let mut resume = with_input();
        let sent: Vec<_> = (0..100)
            .map(|_| resume.signal(StepSignal::default()))
            .collect();
        assert!(matches!(
            sent[99],
            Kind::Signal(StepSignal { number: 100, .. })
        ));
        assert_eq!(resume.requests(), sent[100 - MAX_SIGNALS..]);
    }
}

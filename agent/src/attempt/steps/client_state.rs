//! What the client of a step has sent, kept so that it can be sent to each node, and again after a
//! break. Pure and bounded.

use std::collections::BTreeMap;

use tonic::Status;
use trainyard_proto::v1::{
    StepInput, StepOffsets, StepReceived, StepSignal, TerminalSize, step_request::Kind,
};

use super::output::CHUNK;
use super::part::SIGNALS_MAX;

/// Input that a client may send beyond the confirmed offset.
const INPUT_WINDOW: usize = (1 << 20) + CHUNK;

#[derive(Debug, Default)]
pub(super) struct ClientState {
    /// Unconfirmed input, from `input_offset` on.
    input: Vec<u8>,
    input_offset: u64,
    is_input_complete: bool,
    signals: Vec<StepSignal>,
    size: Option<TerminalSize>,
    /// Confirmed output, by rank.
    received: BTreeMap<u32, StepOffsets>,
}

/// What one connection to a node has carried.
#[derive(Debug, Default)]
pub(super) struct Cursor {
    /// `None`: the node needs no more input.
    input: Option<u64>,
    signal: u32,
    size: Option<TerminalSize>,
    /// Has an entry for each rank of the node.
    received: BTreeMap<u32, StepOffsets>,
}

impl Cursor {
    pub(super) fn new(ranks: impl Iterator<Item = u32>, has_input: bool) -> Cursor {
        Cursor {
            input: has_input.then_some(0),
            received: ranks.map(|rank| (rank, StepOffsets::default())).collect(),
            ..Cursor::default()
        }
    }
}

impl ClientState {
    /// Takes a message from the client of a step with this many tasks.
    pub(super) fn take(&mut self, kind: Kind, tasks: u32) -> Result<(), Status> {
        match kind {
            Kind::Input(chunk) => return self.take_input(&chunk),
            Kind::Signal(signal) if !(1..=64).contains(&signal.signal) => {
                return Err(Status::invalid_argument("signal: must be from 1 to 64"));
            }
            Kind::Signal(signal) => {
                let signals = &mut self.signals;
                if signals.iter().all(|it| it.number < signal.number) {
                    signals.push(signal);
                    signals.drain(..signals.len().saturating_sub(SIGNALS_MAX));
                }
            }
            Kind::Size(size) => self.size = Some(size),
            Kind::Received(received) => self.confirm_output(&received.offsets, tasks),
            Kind::Start(_) | Kind::Done(_) => {}
        }
        Ok(())
    }

    pub(super) fn confirm_output(&mut self, offsets: &[StepOffsets], tasks: u32) {
        let offsets = offsets.iter().filter(|it| it.rank < tasks);
        self.received.extend(offsets.map(|it| (it.rank, *it)));
    }

    fn take_input(&mut self, chunk: &StepInput) -> Result<(), Status> {
        if self.input.is_empty() {
            // A client that resumes continues where an earlier session stopped. The nodes check for
            // gaps.
            self.input_offset = self.input_offset.max(chunk.offset.min(u64::MAX / 2));
        }
        let known = self.input_end().checked_sub(chunk.offset);
        let known = known.ok_or_else(|| Status::invalid_argument("input: a chunk is missing"))?;
        let new = chunk.data.get(known as usize..).unwrap_or_default();
        if self.input.len() + new.len() > INPUT_WINDOW {
            return Err(Status::invalid_argument(
                "input: at most 1 MiB may be sent beyond the last input_offset",
            ));
        }
        self.input.extend_from_slice(new);
        self.is_input_complete |= chunk.last;
        Ok(())
    }

    fn input_end(&self) -> u64 {
        self.input_offset + self.input.len() as u64
    }

    /// Drops the input below an offset. Returns whether that is news to the client.
    pub(super) fn confirm_input(&mut self, offset: u64) -> bool {
        let Some(count @ 1..) = offset.checked_sub(self.input_offset) else {
            return false;
        };
        self.input.drain(..self.input.len().min(count as usize));
        self.input_offset = offset;
        true
    }

    /// The next message for a node. Signals come first.
    pub(super) fn next(&self, cursor: &mut Cursor) -> Option<Kind> {
        if let Some(signal) = self.signals.iter().find(|it| it.number > cursor.signal) {
            cursor.signal = signal.number;
            return Some(Kind::Signal(*signal));
        }
        if self.size != cursor.size {
            cursor.size = self.size;
            return self.size.map(Kind::Size);
        }
        let mut offsets = Vec::new();
        for (rank, sent) in &mut cursor.received {
            if let Some(new) = self.received.get(rank).filter(|new| *new != sent) {
                *sent = *new;
                offsets.push(*new);
            }
        }
        if !offsets.is_empty() {
            return Some(Kind::Received(StepReceived { offsets }));
        }
        let offset = cursor.input?.max(self.input_offset);
        let from = (offset - self.input_offset) as usize;
        let rest = self.input.get(from..).unwrap_or_default();
        let data = rest[..rest.len().min(CHUNK)].to_vec();
        let end = offset + data.len() as u64;
        let last = self.is_input_complete && end == self.input_end();
        cursor.input = (!last).then_some(end);
        (last || !data.is_empty()).then_some(Kind::Input(StepInput { offset, data, last }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn input(offset: u64, data: &[u8], last: bool) -> Kind {
        let data = data.to_vec();
        Kind::Input(StepInput { offset, data, last })
    }

    fn all(state: &ClientState, cursor: &mut Cursor) -> Vec<Kind> {
        std::iter::from_fn(|| state.next(cursor)).collect()
    }

    #[test]
    fn a_new_connection_gets_all_signals_and_the_unconfirmed_input() {
        let signal = Kind::Signal(StepSignal {
            number: 1,
            signal: 10,
            ..StepSignal::default()
        });
        let mut state = ClientState::default();
        for kind in [input(5, b"one ", false), signal.clone(), signal.clone()] {
            state.take(kind, 1).unwrap();
        }
        let mut cursor = Cursor::new(0..1, true);
        let first = [signal.clone(), input(5, b"one ", false)];
        assert_eq!(all(&state, &mut cursor), first);
        assert!(!state.confirm_input(5) && state.confirm_input(7));
        state.take(input(5, b"one two", true), 1).unwrap();
        assert_eq!(all(&state, &mut cursor), [input(9, b"two", true)]);
        let again = [signal.clone(), input(7, b"e two", true)];
        assert_eq!(all(&state, &mut Cursor::new(0..1, true)), again);
        assert_eq!(all(&state, &mut Cursor::new(0..1, false)), [signal]);
    }

    #[test]
    fn a_client_cannot_grow_the_state() {
        let mut state = ClientState::default();
        state.take(input(0, &[0; 1 << 20], false), 1).unwrap();
        assert!(state.take(input(1 << 20, &[0; 1 << 20], false), 1).is_err());
        assert!(state.take(input(u64::MAX, b"gap", false), 1).is_err());
        let offsets = (0..9).map(|rank| StepOffsets {
            rank,
            ..StepOffsets::default()
        });
        let offsets = offsets.collect();
        let received = Kind::Received(StepReceived { offsets });
        state.take(received, 2).unwrap();
        assert_eq!(state.received.len(), 2);
    }
}

//! Keeps the last messages of a stream, so that a new connection can continue with the first one
//! that the other side did not receive.

use std::collections::VecDeque;

use tokio::sync::mpsc;

/// Bytes of sent messages that are kept: more than the HTTP/2 windows between a client and an agent
/// hold.
const KEPT_BYTES: usize = 6 << 20;
/// What a message takes besides its payload.
const OVERHEAD_BYTES: usize = 128;

/// The messages of a source, numbered from 0. Its futures can be dropped without losing one.
#[derive(Debug)]
pub struct Replay<T> {
    source: mpsc::Receiver<T>,
    size: fn(&T) -> usize,
    kept: VecDeque<T>,
    /// Number of the oldest kept message.
    first: u64,
    bytes: usize,
}

impl<T: Clone> Replay<T> {
    /// `size` returns the bytes of a message's payload.
    #[must_use]
    pub fn new(source: mpsc::Receiver<T>, size: fn(&T) -> usize) -> Self {
        Self {
            source,
            size,
            kept: VecDeque::new(),
            first: 0,
            bytes: 0,
        }
    }

    /// Whether a receiver that has this many messages can get all the others.
    #[must_use]
    pub fn can_resume(&self, received: u64) -> bool {
        (self.first..=self.first + self.kept.len() as u64).contains(&received)
    }

    /// Sends all messages after the first `received`, for which [`Self::can_resume`] must hold.
    /// Returns true when the source has ended and everything is sent, and false when `sink` is
    /// closed.
    pub async fn send(&mut self, received: u64, sink: &mpsc::Sender<T>) -> bool {
        let known = usize::try_from(received.saturating_sub(self.first)).unwrap_or(usize::MAX);
        // `iter_mut`, because a shared reference across the `await` would need `T: Sync`.
        for message in self.kept.iter_mut().skip(known) {
            if sink.send(message.clone()).await.is_err() {
                return false;
            }
        }
        loop {
            let Ok(room) = sink.reserve().await else {
                return false;
            };
            let message = tokio::select! {
                message = self.source.recv() => message,
                () = sink.closed() => return false,
            };
            let Some(message) = message else {
                return true;
            };
            room.send(message.clone());
            self.keep(message);
            while self.bytes > KEPT_BYTES
                && let Some(oldest) = self.kept.pop_front()
            {
                self.bytes -= (self.size)(&oldest) + OVERHEAD_BYTES;
                self.first += 1;
            }
        }
    }

    /// Collects messages while there is no connection, so that the source need not wait at once.
    /// Returns when it must, or has ended.
    pub async fn collect(&mut self) {
        while self.bytes < 2 * KEPT_BYTES
            && let Some(message) = self.source.recv().await
        {
            self.keep(message);
        }
    }

    fn keep(&mut self, message: T) {
        self.bytes += (self.size)(&message) + OVERHEAD_BYTES;
        self.kept.push_back(message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A source of 100 messages of 1 MiB each.
    fn numbers() -> Replay<u64> {
        let (sender, source) = mpsc::channel(100);
        (0..100).for_each(|number| sender.try_send(number).unwrap());
        Replay::new(source, |_| 1 << 20)
    }

    /// Reads `count` messages over a new connection, which then breaks.
    async fn read(replay: &mut Replay<u64>, received: &mut Vec<u64>, count: usize) {
        assert!(replay.can_resume(received.len() as u64));
        let (sink, mut connection) = mpsc::channel(3);
        let known = received.len() as u64;
        let reads = async move {
            for _ in 0..count {
                received.push(connection.recv().await.unwrap());
            }
        };
        tokio::join!(replay.send(known, &sink), reads);
    }

    #[tokio::test]
    async fn every_message_arrives_once_however_often_the_connection_breaks() {
        let (mut replay, mut received) = (numbers(), Vec::new());
        for count in [0, 1, 7, 2, 40, 50] {
            read(&mut replay, &mut received, count).await;
            replay.collect().await;
            assert!(replay.kept.len() <= 12);
        }
        assert_eq!(received, (0..100).collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn a_receiver_cannot_resume_too_early_or_too_late() {
        let mut replay = numbers();
        read(&mut replay, &mut Vec::new(), 50).await;
        assert!(!replay.can_resume(10) && replay.can_resume(50) && !replay.can_resume(90));
    }
}

//! Works on many jobs at once, and prints as if they were visited one after another.
//!
//! The first unfinished visit prints directly, and the output of the others is held. A visit that
//! prints too much to hold is dropped, and starts again when it is first. Pausing it instead would
//! keep its streams open, which the first visit may need.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io::{self, Write};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use super::merged::Stream;
use crate::error::Error;

/// A node serves 32 requests for files at a time.
const AT_ONCE: usize = 24;
/// Visits that have started and are not printed, so that one slow job does not stop the others.
const AHEAD: usize = 4 * AT_ONCE;
/// Output that is held for one visit.
const HELD_BYTES: usize = 512 << 10;

#[derive(Default)]
struct Held {
    writes: Vec<(Stream, Vec<u8>)>,
    bytes: usize,
}

/// `None` once the visit is first.
type Hold = Rc<RefCell<Option<Held>>>;

tokio::task_local! {
    static HOLD: Hold;
}

/// Whether the last line of stdout, and of stderr, has no end yet.
static IS_MID_LINE: [AtomicBool; 2] = [const { AtomicBool::new(false) }; 2];

/// Writes to stdout or stderr, in the order of the current visit, if there is one.
impl Write for Stream {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let hold = |hold: &Hold| {
            let mut held = hold.borrow_mut();
            let held = held.as_mut()?;
            held.bytes += data.len();
            held.writes
                .extend((held.bytes <= HELD_BYTES).then(|| (*self, data.to_vec())));
            Some(())
        };
        if let (None, Some(last)) = (HOLD.try_with(hold).ok().flatten(), data.last()) {
            IS_MID_LINE[*self as usize].store(*last != b'\n', Ordering::Relaxed);
            match self {
                Self::Out => (io::stdout().write_all(data)).and_then(|()| io::stdout().flush())?,
                Self::Err => io::stderr().write_all(data)?,
            }
        }
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Keeps the last line of one visit apart from the first line of the next.
fn end_lines() -> io::Result<()> {
    for mut stream in [Stream::Out, Stream::Err] {
        if IS_MID_LINE[stream as usize].load(Ordering::Relaxed) {
            stream.write_all(b"\n")?;
        }
    }
    Ok(())
}

/// Whether the caller is a visit that is not yet first.
pub(crate) fn is_held() -> bool {
    HOLD.try_with(|hold| hold.borrow().is_some())
        .unwrap_or(false)
}

/// Lets a visit wait until the earlier ones have finished.
pub(crate) async fn until_first() {
    // `each` polls a visit when it becomes first.
    poll_fn(|_| {
        if is_held() {
            Poll::Pending
        } else {
            Poll::Ready(())
        }
    })
    .await;
}

enum State<'a, T> {
    Running(Pin<Box<dyn Future<Output = T> + 'a>>),
    Done(T),
    Dropped,
}

struct Visit<'a, I, T> {
    item: &'a I,
    hold: Hold,
    state: State<'a, T>,
}

impl<'a, I, T> Visit<'a, I, T> {
    fn start(item: &'a I, visit: &'a impl AsyncFn(&I) -> T, held: Option<Held>) -> Self {
        let hold = Rc::new(RefCell::new(held));
        let state = State::Running(Box::pin(HOLD.scope(Rc::clone(&hold), visit(item))));
        Self { item, hold, state }
    }

    fn poll(&mut self, task: &mut Context<'_>) {
        if let State::Running(future) = &mut self.state
            && let Poll::Ready(result) = future.as_mut().poll(task)
        {
            self.state = State::Done(result);
        }
        let is_too_much = |held: &Held| held.bytes > HELD_BYTES;
        if self.hold.borrow().as_ref().is_some_and(is_too_much) {
            self.state = State::Dropped;
        }
    }
}

/// Visits all items, and passes the results to `conclude` in their order. A visit must be safe to
/// drop and repeat.
pub(crate) async fn each<I, T>(
    items: &[I],
    visit: impl AsyncFn(&I) -> T,
    mut conclude: impl FnMut(&I, T) -> Result<(), Error>,
) -> Result<(), Error> {
    let (mut waiting, mut visits) = (items.iter(), VecDeque::<Visit<'_, I, T>>::new());
    let running = |visits: &VecDeque<Visit<'_, I, T>>| {
        let states = visits.iter().map(|visit| &visit.state);
        states
            .filter(|state| !matches!(state, State::Done(_)))
            .count()
    };
    poll_fn(|task| {
        loop {
            while visits.len() < AHEAD
                && running(&visits) < AT_ONCE
                && let Some(item) = waiting.next()
            {
                visits.push_back(Visit::start(item, &visit, Some(Held::default())));
            }
            let Some(first) = visits.front_mut() else {
                return Poll::Ready(Ok(()));
            };
            if matches!(first.state, State::Dropped) {
                *first = Visit::start(first.item, &visit, None);
            }
            for (mut stream, data) in first.hold.take().unwrap_or_default().writes {
                stream.write_all(&data)?;
            }
            let before = running(&visits);
            visits.iter_mut().for_each(|visit| visit.poll(task));
            match visits.pop_front_if(|first| matches!(first.state, State::Done(_))) {
                Some(Visit {
                    item,
                    state: State::Done(result),
                    ..
                }) => {
                    end_lines()?;
                    conclude(item, result)?;
                }
                _ if running(&visits) == before => return Poll::Pending,
                _ => {}
            }
        }
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn visits_overlap_within_a_bound_and_conclude_in_order() {
        let items = Vec::from_iter(0..200_u64);
        let (open, most, starts) = (Cell::new(0), Cell::new(0), Cell::new(0));
        let concluded = RefCell::new(Vec::new());
        let visit = async |item: &u64| {
            starts.set(starts.get() + 1);
            if *item == 7 && is_held() {
                Stream::Out.write_all(&vec![0; HELD_BYTES + 1]).unwrap();
                return u64::MAX;
            }
            open.set(open.get() + 1);
            most.set(most.get().max(open.get()));
            tokio::time::sleep(Duration::from_millis(item * 7 % 5)).await;
            if item % 50 == 9 {
                until_first().await;
                assert_eq!(concluded.borrow().len() as u64, *item);
            }
            open.set(open.get() - 1);
            *item
        };
        let conclude = |_: &u64, result| {
            concluded.borrow_mut().push(result);
            Ok(())
        };
        each(&items, visit, conclude).await.unwrap();
        assert_eq!((concluded.take(), starts.get()), (items, 201));
        assert!((AT_ONCE - 1..=AT_ONCE).contains(&most.get()), "{most:?}");
    }
}

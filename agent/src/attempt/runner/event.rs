//! Events of the running tasks of an attempt.

use tokio::sync::mpsc;

use crate::attempt::monitor::Report;
use crate::attempt::remote_run::RunnerRequest;
use crate::attempt::tasks::Tasks;

/// What can happen while tasks run.
pub(super) enum Event {
    /// The monitor reports something, such as the end of a task.
    Reported(Report),
    /// A process of the job asks for something.
    Ordered(RunnerRequest),
    /// The assignment has changed.
    GoalChanged,
    /// It is time to check for processes that were killed for lack of memory.
    MemoryCheck,
    /// Whether a service has accepted a connection in time.
    Readiness(bool),
    /// A container has exited under its tasks.
    ContainerExited,
    /// The time of the workers that follow the master is over.
    FollowersOverdue,
}

/// The next report or order. Cancelling it loses nothing.
pub(super) async fn next(
    tasks: &mut Tasks,
    orders: &mut Option<mpsc::Receiver<Box<RunnerRequest>>>,
) -> Event {
    let asked = async {
        match orders {
            Some(orders) => orders.recv().await,
            None => None,
        }
    };
    tokio::select! {
        report = tasks.next() => Event::Reported(report),
        Some(order) = asked => Event::Ordered(*order),
    }
}

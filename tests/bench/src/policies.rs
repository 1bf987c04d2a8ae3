//! The scheduling policies that are compared, as settings of a cluster.

use clap::ValueEnum;
use prost_types::Duration;
use trainyard_proto::v1::{QueueOrder, SchedulingPolicy};

/// A policy by the name that reports give it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Policy {
    /// First in, first out; no job overtakes a job that is waiting for nodes
    Fifo,
    /// First in, first out with backfill; the first waiting job holds a reservation
    Easy,
    /// Age, fair share and size, weighted as Slurm does, with reservations
    Multifactor,
    /// Least attained service first, with reservations
    Las,
    /// The default policy of a cluster
    Default,
    /// The default policy, but a user's short jobs overtake their longer jobs for at most 14 days
    Bounded,
    /// The default policy, but no job starts out of turn
    InTurn,
    /// The same with one node set aside for jobs that declare at most 30 minutes
    Debug,
    /// The default policy, with a trial for a quarter of the submissions
    TrySome,
    /// The default policy, with a trial for each submission
    TryAll,
}

impl Policy {
    /// All of them, in the order of reports.
    pub(crate) const ALL: [Self; 10] = [
        Self::Fifo,
        Self::Easy,
        Self::Multifactor,
        Self::Las,
        Self::Default,
        Self::Bounded,
        Self::InTurn,
        Self::Debug,
        Self::TrySome,
        Self::TryAll,
    ];

    /// Its name in reports and on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Fifo => "fifo",
            Self::Easy => "easy",
            Self::Multifactor => "multifactor",
            Self::Las => "las",
            Self::Default => "default",
            Self::Bounded => "bounded",
            Self::InTurn => "in-turn",
            Self::Debug => "debug",
            Self::TrySome => "try-some",
            Self::TryAll => "try-all",
        }
    }

    /// Percent of the submissions whose first job asks for a trial.
    pub(crate) fn tried_percent(self) -> u32 {
        match self {
            Self::TrySome => 25,
            Self::TryAll => 100,
            _ => 0,
        }
    }

    /// What the cluster is told.
    pub(crate) fn settings(self) -> Option<SchedulingPolicy> {
        let (order, backfill_depth) = match self {
            Self::Fifo => (QueueOrder::Fifo, Some(0)),
            Self::Easy => (QueueOrder::Fifo, Some(1)),
            Self::Multifactor => (QueueOrder::Multifactor, None),
            Self::Las => (QueueOrder::Leastattained, None),
            Self::Default | Self::TrySome | Self::TryAll => return None,
            Self::Bounded | Self::InTurn | Self::Debug => (QueueOrder::Fairshare, None),
        };
        let max_set_back = (self == Self::Bounded).then_some(Duration {
            seconds: 14 * 86_400,
            nanos: 0,
        });
        Some(SchedulingPolicy {
            short_job_time: (self != Self::Bounded).then(Duration::default),
            order: order.into(),
            backfill_depth,
            max_set_back,
            ..SchedulingPolicy::default()
        })
    }
}

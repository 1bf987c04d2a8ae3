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
}

impl Policy {
    /// All of them, in the order of reports.
    pub(crate) const ALL: [Self; 6] = [
        Self::Fifo,
        Self::Easy,
        Self::Multifactor,
        Self::Las,
        Self::Default,
        Self::Bounded,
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
        }
    }

    /// What the cluster is told.
    pub(crate) fn settings(self) -> Option<SchedulingPolicy> {
        let (order, backfill_depth) = match self {
            Self::Fifo => (QueueOrder::Fifo, Some(0)),
            Self::Easy => (QueueOrder::Fifo, Some(1)),
            Self::Multifactor => (QueueOrder::Multifactor, None),
            Self::Las => (QueueOrder::Leastattained, None),
            Self::Default => return None,
            Self::Bounded => (QueueOrder::Fairshare, None),
        };
        let max_set_back = (self == Self::Bounded).then_some(Duration {
            seconds: 14 * 86_400,
            nanos: 0,
        });
        Some(SchedulingPolicy {
            order: order.into(),
            backfill_depth,
            max_set_back,
            ..SchedulingPolicy::default()
        })
    }
}

//! The options for the order in which a cluster's queued jobs start, and
//! `trainyard cluster policy`, which replaces them all.

use clap::{Args, ValueEnum};
use prost_types::Duration;
use trainyard_proto::v1::{Cluster, PreemptionSettings, QueueOrder, SchedulingPolicy};

use super::idle_gpus::IdleArgs;
use super::limits::LimitArgs;
use super::name::NameArg;
use super::request::Update;
use crate::args::limit::{Limit, limit, time_limit};
use crate::context::Context;
use crate::error::Error;
use crate::output::console::warn;
use crate::output::table::Details;
use crate::output::text::{length, short};

#[derive(Debug, Args)]
pub(crate) struct PolicyArgs {
    #[command(flatten)]
    name: NameArg,
    #[command(flatten)]
    queue: QueueArgs,
    #[command(flatten)]
    limits: LimitArgs,
    #[command(flatten)]
    idle: IdleArgs,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Queue (`none` restores the default)")]
pub(super) struct QueueArgs {
    /// Queue order among jobs of the same priority [default: fairshare]
    #[arg(long, value_enum)]
    order: Option<Order>,
    /// Number of blocked jobs that get a reservation, which backfilled jobs must not delay; 0 turns
    /// backfill off [default: 4]
    #[arg(long, value_name = "COUNT|none", value_parser = limit::<u32>)]
    backfill_depth: Option<Limit<u32>>,
    /// Fair-share half-life: the time after which a user's past GPU time counts half, such as 7d
    /// [default: 7 days]
    #[arg(long, value_name = "DURATION|none", value_parser = time_limit)]
    half_life: Option<Limit<Duration>>,
    /// How much later than a longer job a short job can be submitted and still start first, such as
    /// 14d [default: 90 days]
    #[arg(long, value_name = "DURATION|none", value_parser = time_limit)]
    max_set_back: Option<Limit<Duration>>,
    /// Longest time limit with which one job of each user goes first, and the length of a trial; 0s
    /// turns both off [default: 10 minutes]
    #[arg(long, value_name = "DURATION|none", value_parser = time_limit)]
    short_job_time: Option<Limit<Duration>>,
    /// Allow jobs with a higher priority to preempt running jobs; turn it off with --preempt=false
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    preempt: Option<bool>,
    /// How long a job is protected from preemption after it starts [default: 10 minutes]
    #[arg(long, value_name = "DURATION|none", value_parser = time_limit)]
    minimum_run_time: Option<Limit<Duration>>,
}

/// See [`QueueArgs`].
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Order {
    // Short jobs and light users.
    Fairshare,
    // The oldest.
    Fifo,
    // The least GPU-time.
    Leastattained,
    // As Slurm weighs it.
    Multifactor,
}

impl QueueArgs {
    pub(super) fn apply(&self, update: &mut Update) {
        let order = match self.order {
            None => QueueOrder::Unspecified,
            Some(Order::Fairshare) => QueueOrder::Fairshare,
            Some(Order::Fifo) => QueueOrder::Fifo,
            Some(Order::Leastattained) => QueueOrder::Leastattained,
            Some(Order::Multifactor) => QueueOrder::Multifactor,
        };
        let preemption = PreemptionSettings {
            by_priority: self.preempt.unwrap_or(false),
            minimum_run_time: self.minimum_run_time.and_then(|it| it.0),
        };
        let policy = SchedulingPolicy {
            order: order.into(),
            backfill_depth: self.backfill_depth.and_then(|it| it.0),
            half_life: self.half_life.and_then(|it| it.0),
            max_set_back: self.max_set_back.and_then(|it| it.0),
            short_job_time: self.short_job_time.and_then(|it| it.0),
            preemption: Some(preemption).filter(|it| *it != PreemptionSettings::default()),
        };
        update.wanted.scheduling_policy =
            Some(policy).filter(|it| *it != SchedulingPolicy::default());
        update.name(
            "scheduling_policy",
            &[
                ("order", self.order.is_some()),
                ("backfill_depth", self.backfill_depth.is_some()),
                ("half_life", self.half_life.is_some()),
                ("max_set_back", self.max_set_back.is_some()),
                ("short_job_time", self.short_job_time.is_some()),
                ("preemption.by_priority", self.preempt.is_some()),
                (
                    "preemption.minimum_run_time",
                    self.minimum_run_time.is_some(),
                ),
            ],
        );
    }
}

/// Replaces the whole policy, with the schedulers' defaults for omitted options. Options for limits
/// or idle GPUs alone leave the policy unchanged.
pub(super) async fn run(context: &Context, args: &PolicyArgs) -> Result<(), Error> {
    let mut update = Update::of(context, &args.name).await?;
    args.queue.apply(&mut update);
    let has_queue_options = !std::mem::take(&mut update.paths).is_empty();
    args.limits.apply(&mut update);
    args.idle.apply(context, &mut update).await?;
    if has_queue_options || update.paths.is_empty() {
        update.paths.push("scheduling_policy".to_owned());
    }
    let changes = update.send(context).await?;
    let reset = changes
        .iter()
        .filter(|it| it.top() == "schedulingPolicy" && it.to.is_none());
    let reset: Vec<String> = reset
        .filter_map(|it| {
            Some(format!(
                "{} (was {})",
                it.key.rsplit('.').next()?,
                it.from.as_ref()?
            ))
        })
        .collect();
    if !reset.is_empty() {
        warn(&[format!(
            "this command has reset {}; to change single settings, use `trainyard cluster update`",
            reset.join(", ")
        )]);
    }
    Ok(())
}

/// Adds the queue order, preemption, and the other parts of the policy that are set to the details
/// of a cluster.
pub(super) fn describe(details: &mut Details, cluster: &Cluster) {
    let policy = cluster.scheduling_policy.unwrap_or_default();
    let order = match policy.order() {
        QueueOrder::Unspecified => QueueOrder::Fairshare,
        order => order,
    };
    let preemption = policy.preemption.unwrap_or_default();
    let preempts = match (preemption.by_priority, cluster.shared_with.is_empty()) {
        (true, true) => "by priority",
        (true, false) => "by priority, and for workspaces that have a guarantee",
        (false, false) => "only for workspaces that have a guarantee",
        (false, true) => "off",
    };
    let time = |time: Option<Duration>| {
        time.map_or_else(String::new, |time| length(time.seconds.unsigned_abs()))
    };
    let depth = policy.backfill_depth.map(|depth| depth.to_string());
    details
        .add("Queue order", short(order.as_str_name(), "QUEUE_ORDER_"))
        .add("Backfill depth", depth.unwrap_or_default())
        .add("Half-life", time(policy.half_life))
        .add("Maximum set-back", time(policy.max_set_back))
        .add("Short job time", time(policy.short_job_time))
        .add("Preemption", preempts)
        .add("Minimum run time", time(preemption.minimum_run_time));
}

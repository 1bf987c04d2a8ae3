//! `trainyard cluster policy`: sets the order in which a cluster's queued jobs start.

use clap::{Args, ValueEnum};
use prost_types::{Duration, FieldMask};
use trainyard_proto::v1::{
    Cluster, PreemptionSettings, QueueOrder, SchedulingPolicy, UpdateClusterRequest,
};
use trainyard_shared::text::duration;

use super::idle_gpus::IdleArgs;
use super::limits::LimitArgs;
use super::name::NameArg;
use crate::context::Context;
use crate::error::Error;
use crate::output::console::note;
use crate::output::table::Details;
use crate::output::text::{length, short};

#[derive(Debug, Args)]
pub(crate) struct PolicyArgs {
    #[command(flatten)]
    name: NameArg,
    /// Queue order among jobs of the same priority [default: fairshare]
    #[arg(long, value_enum)]
    order: Option<Order>,
    /// Number of blocked jobs that get a reservation, which backfilled jobs must not delay; 0 turns
    /// backfill off [default: 4]
    #[arg(long, value_name = "COUNT")]
    backfill_depth: Option<u32>,
    /// Fair-share half-life: the time after which a user's past GPU time counts half, such as 7d
    /// [default: 7 days]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    half_life: Option<Duration>,
    /// How much later than a longer job a short job can be submitted and still start first, such as
    /// 14d [default: 90 days]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    max_set_back: Option<Duration>,
    /// Allow jobs with a higher priority to preempt running jobs
    #[arg(long)]
    preempt: bool,
    /// How long a job is protected from preemption after it starts [default: 10 minutes]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    minimum_run_time: Option<Duration>,
    #[command(flatten)]
    limits: LimitArgs,
    #[command(flatten)]
    idle: IdleArgs,
}

/// See [`PolicyArgs`].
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

/// Replaces the whole policy, with the schedulers' defaults for omitted options. Options for limits
/// or idle GPUs alone leave the policy unchanged.
pub(super) async fn run(context: &Context, args: &PolicyArgs) -> Result<(), Error> {
    let order = args
        .order
        .map_or(QueueOrder::Unspecified, |order| match order {
            Order::Fairshare => QueueOrder::Fairshare,
            Order::Fifo => QueueOrder::Fifo,
            Order::Leastattained => QueueOrder::Leastattained,
            Order::Multifactor => QueueOrder::Multifactor,
        });
    let policy = SchedulingPolicy {
        order: order.into(),
        backfill_depth: args.backfill_depth,
        half_life: args.half_life,
        max_set_back: args.max_set_back,
        preemption: (args.preempt || args.minimum_run_time.is_some()).then_some(
            PreemptionSettings {
                by_priority: args.preempt,
                minimum_run_time: args.minimum_run_time,
            },
        ),
    };
    let name = args.name.find(context).await?;
    let (limits, mut paths) = args.limits.wanted();
    let job_limits = (!paths.is_empty()).then_some(limits);
    let mut cluster = Cluster {
        name: name.to_string(),
        ..Cluster::default()
    };
    let idle_paths = args.idle.apply(context, &mut cluster).await?;
    let needs_operator = !idle_paths.is_empty();
    paths.extend(idle_paths);
    let mut previous = Details::default();
    let is_reset = paths.is_empty() && policy == SchedulingPolicy::default();
    if is_reset {
        describe(
            &mut previous,
            &context.api()?.get_cluster(name.as_str()).await?,
        );
    }
    if is_reset || policy != SchedulingPolicy::default() {
        paths.push("scheduling_policy".to_owned());
    }
    let request = UpdateClusterRequest {
        cluster: Some(Cluster {
            scheduling_policy: (policy != SchedulingPolicy::default()).then_some(policy),
            job_limits,
            ..cluster
        }),
        update_mask: Some(FieldMask { paths }),
    };
    let updated = match context.api()?.update_cluster(request).await {
        // The role owner, which the scheduler asks for first, would not be enough.
        Err(status) if needs_operator && status.message().contains("the role owner") => {
            let text = "changing the idle-GPU policy needs the role operator; an administrator can grant it with `trainyard user update`";
            return Err(tonic::Status::new(status.code(), text).into());
        }
        updated => updated?,
    };
    if is_reset {
        // A user who only wanted to see the policy can then restore it.
        note("warning: without options, this command resets the scheduling policy, which was:");
        note(previous.render().trim_end());
    }
    context.output().done("updated", &updated)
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
        .add("Preemption", preempts)
        .add("Minimum run time", time(preemption.minimum_run_time));
}

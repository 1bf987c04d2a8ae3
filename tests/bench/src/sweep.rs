//! `sweep`: how arrays of the maximum size affect other clients, and how fast the schedulers
//! restart afterwards.
//!
//! One client creates the arrays one after another. Another client continuously creates single
//! jobs, and its slowest request shows how long the schedulers were blocked. Then all schedulers
//! are killed at once, as in `restart`. Finally the first array is held, released, terminated,
//! retried and deleted, with one request each.

use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};
use trainyard_grpc::job_service_client::JobServiceClient;
use trainyard_proto::v1::{
    ChangeJobsRequest, CreateJobArrayRequest, EnvironmentVariable, Job, JobAction, JobChange,
    JobSpec, ParameterSweep, SweepParameter,
};
use trainyard_runtime::client::{Client, new_request_id};

use crate::calls;
use crate::error::{BenchError, Context, Result};
use crate::restart;
use crate::rig::{Rig, RigArgs, Target};
use crate::stats::{Samples, ms, round};

/// Flags of `sweep`.
#[derive(Clone, Debug, Args)]
pub(crate) struct SweepArgs {
    /// Number of arrays
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..=100))]
    arrays: u16,
    /// Number of jobs per array
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(2..=10_000))]
    jobs: u32,
    /// Number of environment variables per job, 30 bytes each
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(0..=500))]
    variables: u32,
    /// Idle time before the schedulers are killed, in seconds
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=3_600))]
    rest: u64,
}

/// Runs the benchmark.
pub(crate) async fn run(rig_args: &RigArgs, args: &SweepArgs) -> Result<Value> {
    let mut rig = Rig::start(rig_args, 0, 0).await?;
    calls::prepare(&rig.client()?, 0).await?;
    let client = rig.client()?;
    let before = calls::term(&client).await?;
    let mut clients = rig.clients(1, Target::Leader).await?;
    let other = clients
        .pop()
        .ok_or_else(|| BenchError::new("no client".to_owned()))?;
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let writer = tokio::spawn(write(other, stopped));
    let mut arrays = Vec::new();
    let empty = rig.leader_mib().await?;
    for number in 0..args.arrays {
        eprintln!("creating array {number}");
        let begun = Instant::now();
        create(&client, number, args.jobs, args.variables).await?;
        arrays.push(begun.elapsed());
    }
    stop.send_replace(true);
    let others = writer.await.cannot("wait for a client")??;
    let grown = rig.leader_mib().await? - empty;
    let terms = calls::term(&client).await? - before;
    tokio::time::sleep(Duration::from_secs(args.rest)).await;
    let serving = restart::once(&mut rig, "after").await?.serving;
    let client = rig.client()?;
    let hold = change(&client, JobAction::Hold, args.jobs).await?;
    let release = change(&client, JobAction::Release, args.jobs).await?;
    let terminate = change(&client, JobAction::Terminate, args.jobs).await?;
    let retry = change(&client, JobAction::Retry, args.jobs).await?;
    let delete = change(&client, JobAction::Delete, args.jobs).await?;
    let arrays: Samples = arrays.into_iter().collect();
    Ok(json!({
        "arrays": args.arrays,
        "jobs_each": args.jobs,
        "variables": args.variables,
        "rest_s": args.rest,
        "array_p50_ms": arrays.percentile_ms(50),
        "array_max_ms": arrays.max_ms(),
        "other_create_p50_ms": others.percentile_ms(50),
        "other_create_max_ms": others.max_ms(),
        "kib_per_job": round(grown * 1024.0 / f64::from(args.arrays) / f64::from(args.jobs)),
        "leaders_lost": terms,
        "serving_s": round(ms(serving) / 1e3),
        "hold_ms": hold,
        "release_ms": release,
        "terminate_ms": terminate,
        "retry_ms": retry,
        "delete_ms": delete,
        "schedulers": rig_args.schedulers,
        "file_system": rig.file_system(),
    }))
}

/// Milliseconds that a change of all jobs of the first array takes.
async fn change(client: &Client, action: JobAction, jobs: u32) -> Result<f64> {
    let request = ChangeJobsRequest {
        names: vec![format!("{}/jobs/sweep-0", calls::EXPERIMENT)],
        change: Some(JobChange {
            action: action.into(),
            ..JobChange::default()
        }),
        ..ChangeJobsRequest::default()
    };
    let call = |channel| {
        let request = request.clone();
        async move { JobServiceClient::new(channel).change_jobs(request).await }
    };
    let started = Instant::now();
    match client.update(call).await {
        Ok(answer) if answer.changed == u64::from(jobs) => Ok(round(ms(started.elapsed()))),
        Ok(answer) => Err(BenchError::new(format!(
            "{action:?} skipped jobs: {:?}",
            answer.skipped
        ))),
        Err(status) => Err(BenchError::new(format!("{action:?} failed: {status}"))),
    }
}

/// Creates one job after another until it is told to stop.
async fn write(client: Client, stopped: tokio::sync::watch::Receiver<bool>) -> Result<Samples> {
    let spec = calls::empty_job();
    let mut times: Vec<Duration> = Vec::new();
    while !*stopped.borrow() {
        let begun = Instant::now();
        let id = format!("single-{}", times.len());
        calls::create_job(&client, id, &spec)
            .await
            .map_err(|status| BenchError::new(format!("cannot create a job: {status}")))?;
        times.push(begun.elapsed());
    }
    Ok(times.into_iter().collect())
}

/// Creates the array of this number.
pub(crate) async fn create(client: &Client, number: u16, jobs: u32, variables: u32) -> Result<()> {
    let variables = (0..variables).map(|i| EnvironmentVariable {
        name: format!("VARIABLE_{i}"),
        value: format!("{i:030}"),
    });
    let request = CreateJobArrayRequest {
        parent: calls::EXPERIMENT.into(),
        job_id: format!("sweep-{number}"),
        job: Some(Job {
            spec: Some(JobSpec {
                environment_variables: variables.collect(),
                ..calls::job_spec(calls::EMPTY, "train --lr $PARAM_LR", "/tmp", 0)
            }),
            ..Job::default()
        }),
        sweep: Some(ParameterSweep {
            parameters: vec![SweepParameter {
                name: "LR".into(),
                start: Some(0.0),
                end: Some(1.0),
                count: jobs,
                ..SweepParameter::default()
            }],
            ..ParameterSweep::default()
        }),
        request_id: new_request_id(),
        ..CreateJobArrayRequest::default()
    };
    let made = client
        .unary(|channel| {
            let request = request.clone();
            async move {
                let mut client = JobServiceClient::new(channel);
                client.create_job_array(request).await
            }
        })
        .await
        .map_err(|status| BenchError::new(format!("cannot create an array: {status}")))?;
    if made.size == jobs {
        Ok(())
    } else {
        Err(BenchError::new(format!("an array has {} jobs", made.size)))
    }
}

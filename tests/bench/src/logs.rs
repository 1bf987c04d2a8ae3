//! `logs`: the latency of a line from a task to a client that follows the log, and how fast a task
//! writes a long log and one client reads it.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::Args;
use serde_json::{Value, json};
use trainyard_proto::v1::{EnvironmentVariableWithSecretValue, StreamLogsRequest};
use trainyard_runtime::client::Client;

use crate::calls;
use crate::error::{BenchError, Context, Result};
use crate::rig::{Rig, RigArgs};
use crate::stats::{Samples, round};

/// Flags of `logs`.
#[derive(Clone, Debug, Args)]
pub(crate) struct LogsArgs {
    /// Number of lines whose latency is measured, one every 10 ms
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    lines: u32,
    /// Size of the long log, in megabytes
    #[arg(long, value_name = "MB", default_value_t = 400, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    megabytes: u32,
    /// Number of secrets of each job, which are masked in its log
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=1_000))]
    secrets: u32,
}

/// Runs the benchmark.
pub(crate) async fn run(rig_args: &RigArgs, args: &LogsArgs) -> Result<Value> {
    let rig = Rig::start(rig_args, 1, 1).await?;
    let client = rig.client()?;
    calls::prepare(&client, 1).await?;
    let out = rig.task_dir().display().to_string();
    eprintln!("following {} lines", args.lines);
    submit_with_secrets(&client, "lines", &chatter(args.lines), &out, args.secrets).await?;
    let ways = follow(&client, "lines").await?;
    eprintln!("reading {} MB", args.megabytes);
    let bytes = u64::from(args.megabytes) * 1_000_000;
    let command = format!("yes 0123456789abcdef0123456789abcdef | head -c {bytes}");
    let begin = Instant::now();
    submit_with_secrets(&client, "long", &command, &out, args.secrets).await?;
    calls::require_success(&calls::wait_for_job(&client, "long").await?)?;
    let writing = begin.elapsed();
    let took = read(&client, "long", bytes).await?;
    Ok(json!({
        "line_p50_ms": ways.percentile_ms(50),
        "line_p99_ms": ways.percentile_ms(99),
        "line_max_ms": ways.max_ms(),
        "mb_per_second": round(f64::from(args.megabytes) / took.as_secs_f64()),
        "written_mb_per_second": round(f64::from(args.megabytes) / writing.as_secs_f64()),
        "secrets": args.secrets,
        "lines": args.lines,
        "megabytes": args.megabytes,
        "schedulers": rig_args.schedulers,
        "file_system": rig.file_system(),
    }))
}

/// A command that writes the time as a line every 10 ms.
pub(crate) fn chatter(lines: u32) -> String {
    format!("for ((i = 0; i < {lines}; i++)); do echo $EPOCHREALTIME; sleep 0.01; done")
}

/// Creates a job that takes a whole node.
pub(crate) async fn submit(client: &Client, id: &str, command: &str, out: &str) -> Result<()> {
    submit_with_secrets(client, id, command, out, 0).await
}

async fn submit_with_secrets(
    client: &Client,
    id: &str,
    command: &str,
    out: &str,
    secrets: u32,
) -> Result<()> {
    let mut spec = calls::job_spec(calls::BUSY, command, out, 0);
    spec.secrets.extend((1..=secrets).map(|number| {
        let digits = u64::from(number).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        EnvironmentVariableWithSecretValue {
            name: format!("SECRET_{number}"),
            value: format!("{digits:016x}").repeat(2),
            ..Default::default()
        }
    }));
    let made = calls::create_job(client, id.to_owned(), &spec).await;
    made.map(drop)
        .map_err(|status| BenchError::new(format!("cannot create a job: {status}")))
}

fn request(id: &str, follow: bool) -> StreamLogsRequest {
    StreamLogsRequest {
        name: calls::job_name(id),
        follow,
        ..StreamLogsRequest::default()
    }
}

/// How long each line took: it is the time at which it was written.
pub(crate) async fn follow(client: &Client, id: &str) -> Result<Samples> {
    let mut stream = client.stream_logs(request(id, true));
    let mut ways = Vec::new();
    let mut rest = String::new();
    while let Some(chunk) = stream.message().await.cannot("follow a log")? {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let now = now.cannot("read the clock")?;
        rest.push_str(&String::from_utf8_lossy(&chunk.data));
        while let Some((line, after)) = rest.split_once('\n') {
            let written: f64 = line.replace(',', ".").parse().cannot("read a line")?;
            ways.push(now.saturating_sub(Duration::from_secs_f64(written)));
            rest = after.to_owned();
        }
    }
    Ok(ways.into_iter().collect())
}

/// Reads a whole log.
pub(crate) async fn read(client: &Client, id: &str, expected: u64) -> Result<Duration> {
    let begin = Instant::now();
    let mut stream = client.stream_logs(request(id, false));
    let mut bytes = 0;
    while let Some(chunk) = stream.message().await.cannot("read a log")? {
        bytes += chunk.data.len() as u64;
    }
    if bytes == expected {
        return Ok(begin.elapsed());
    }
    Err(BenchError::new(format!(
        "the log has {bytes} bytes and not {expected}"
    )))
}

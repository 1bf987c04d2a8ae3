//! `http`: how fast the schedulers respond to browsers, monitoring and Batch AI programs, compared
//! with the same requests over gRPC, and the cost of scraping a large site.
//!
//! An unsuccessful response, or a response with the wrong length, fails the benchmark.

use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use trainyard_runtime::client::Client;

use crate::calls::{self, ListOf};
use crate::connection::Connection;
use crate::error::{BenchError, Context, Result};
use crate::rig::{Rig, RigArgs, Target};
use crate::site::Site;
use crate::stats::{Samples, round};
use crate::{fill, pages};

/// Jobs of a list over REST and over gRPC.
const PAGE: u32 = 100;
/// How often a scrape is measured.
const SCRAPES: usize = 50;
const GPUS: u32 = 8;

/// Flags of `http`.
#[derive(Clone, Debug, Args)]
pub(crate) struct HttpArgs {
    /// Number of jobs in the state; 90% of them are finished
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(100..=1_000_000))]
    jobs: u32,
    /// Number of concurrent clients, each with its own connection
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=1000))]
    clients: u16,
    /// How long to measure each kind of request, in seconds
    #[arg(long, value_name = "S", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Number of nodes in the site whose metrics scrape is measured
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(10..=100_000))]
    nodes: u32,
    /// Number of busy nodes in the site whose dashboard pages are measured
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    agents: u32,
}

/// Runs the benchmark.
pub(crate) async fn run(rig_args: &RigArgs, args: &HttpArgs) -> Result<Value> {
    eprintln!("summing up {} nodes", args.nodes);
    let tenth = census_ms(args.nodes / 10)?;
    let all = census_ms(args.nodes)?;
    let mut with_http = rig_args.clone();
    with_http.http = true;
    let rig = Rig::start(&with_http, 0, 0).await?;
    fill::fill(&rig, args.jobs).await?;
    let token = calls::token(&rig.client()?).await?;
    let address = rig.http_of_leader().await?;
    let mut report = json!({
        "jobs": args.jobs,
        "clients": args.clients,
        "seconds": args.seconds,
        "nodes": args.nodes,
        "scrape_ms": all,
        "scrape_tenth_ms": tenth,
        "schedulers": rig_args.schedulers,
    });
    let rest = "/subscriptions/s/resourceGroups/trainyard/providers/Microsoft.BatchAI/workspaces/bench/experiments/bench/jobs";
    let job = fill::job_id(args.jobs / 2);
    let version = "api-version=2018-05-01";
    let pages = [
        ("jobs_page", "/ui/jobs".to_owned()),
        ("metrics", "/metrics".to_owned()),
        ("rest_get", format!("{rest}/{job}?{version}")),
        ("rest_list", format!("{rest}?{version}&maxresults={PAGE}")),
    ];
    for (name, path) in pages {
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: {address}\r\nCookie: trainyard={token}\r\nAuthorization: Bearer {token}\r\n\r\n"
        );
        let mut askers = Vec::new();
        for _ in 0..args.clients {
            askers.push(Asker::Http(Connection::open(address, &request).await?));
        }
        measure(&mut report, name, askers, args).await?;
    }
    for (name, is_list) in [("grpc_get", false), ("grpc_list", true)] {
        let clients = rig.clients(args.clients.into(), Target::Leader).await?;
        let asker = |client| {
            if is_list {
                Asker::List(client)
            } else {
                Asker::Get(client, job.clone())
            }
        };
        let askers = clients.into_iter().map(asker).collect();
        measure(&mut report, name, askers, args).await?;
    }
    report["pages"] = pages::run(&rig, &token, args.jobs, args.agents).await?;
    Ok(report)
}

/// Time to sum up a site for monitoring; the text that is made of it has the same length whatever
/// the number of nodes.
fn census_ms(nodes: u32) -> Result<f64> {
    let site = Site::new(nodes, GPUS, None, 1_000)?;
    let now = site.time();
    let times = (0..SCRAPES).map(|_| {
        let begun = Instant::now();
        std::hint::black_box(site.state.census(&std::collections::BTreeSet::new(), &now));
        begun.elapsed()
    });
    Ok(times.collect::<Samples>().percentile_ms(50))
}

/// Who asks one question again and again.
enum Asker {
    Http(Connection),
    Get(Client, String),
    List(Client),
}

impl Asker {
    async fn ask(&mut self) -> Result<()> {
        match self {
            Self::Http(connection) => connection.ask().await.map(drop),
            Self::Get(client, job) => match calls::try_job(client, job).await.flatten() {
                Some(_) => Ok(()),
                None => Err(BenchError::new(format!("{job} cannot be read"))),
            },
            Self::List(client) => {
                let page = ListOf::new(PAGE, "", "").next(client).await?;
                match page.map_or(0, |page| page.len()) {
                    0 => Err(BenchError::new("the list of jobs is empty")),
                    _ => Ok(()),
                }
            }
        }
    }
}

/// Lets all ask for the time that the flags say, and adds what they saw to the report.
async fn measure(
    report: &mut Value,
    name: &str,
    askers: Vec<Asker>,
    args: &HttpArgs,
) -> Result<()> {
    eprintln!("asking: {name}");
    let time = Duration::from_secs(args.seconds);
    let begun = Instant::now();
    let mut tasks = JoinSet::new();
    for mut asker in askers {
        tasks.spawn(async move {
            // The first answer of a connection is not like the others.
            asker.ask().await?;
            let mut times = Vec::new();
            while begun.elapsed() < time {
                let asked = Instant::now();
                asker.ask().await?;
                times.push(asked.elapsed());
            }
            Ok::<_, BenchError>(times)
        });
    }
    let mut times = Vec::new();
    while let Some(done) = tasks.join_next().await {
        times.extend(done.cannot("wait for a client")??);
    }
    let seconds = begun.elapsed().as_secs_f64();
    let times: Samples = times.into_iter().collect();
    report[format!("{name}_per_second")] = round(times.len() as f64 / seconds).into();
    report[format!("{name}_p50_ms")] = times.percentile_ms(50).into();
    report[format!("{name}_p99_ms")] = times.percentile_ms(99).into();
    Ok(())
}

//! Runs the agent of one node of a private site, as the task of a Slurm step.
//!
//! Orders arrive on stdin, which `srun` forwards: a line has the seconds until jobs are stopped,
//! and the end of the input ends the node. The agent's data is on the node's own disk, because it
//! has sockets and locks, and is the `TMPDIR` of jobs.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::Args;
use tokio::signal::unix::{SignalKind, signal};
use toml::Table;

use super::daemons::{self, Supervised};
use super::resources::NODE_CLASS;
use super::site_dir::{SiteDir, path_value, table, write};
use super::{claim, slurm};
use crate::commands::dev::StopSignals;
use crate::error::{Error, cannot};
use crate::output::console::note;

/// More than the longest grace time of a job. The agent exits when its tasks have.
pub(super) const STOP_MAX: Duration = Duration::from_secs(3_700);
/// The file that names the node's local directory.
const LOCAL: &str = "local";
const LOCAL_PREFIX: &str = "trainyard-";

#[derive(Debug, Args)]
pub(super) struct NodeArgs {
    /// Number of the site's start
    claim: u32,
    /// Address of the scheduler
    scheduler: String,
    /// Name of the node
    node: String,
    /// Allocated memory, as Slurm counts it
    memory_mib: u32,
    /// Number of allocated GPUs
    gpus: usize,
}

pub(super) async fn run(site: &SiteDir, args: &NodeArgs) -> Result<u8, Error> {
    let mut stop = StopSignals::new()?;
    // `sbatch --signal` sends these to all steps.
    let _ignored = [SignalKind::user_defined1(), SignalKind::user_defined2()].map(signal);
    let own = |(_, dir): &(u32, PathBuf)| dir.join("nodes").join(&args.node);
    let starts = claim::all(site)?;
    let Some(dir) = starts
        .last()
        .filter(|(number, _)| *number == args.claim)
        .map(own)
    else {
        return Err(Error::failure(format!(
            "{} does not see {}; pass `--data DIR` on a file system that all nodes share",
            args.node,
            site.0.display()
        )));
    };
    for earlier in &starts {
        clear(site, &own(earlier), &args.node);
    }
    daemons::issue(site, &["--node", &args.node], &dir).await?;
    let local = tempfile::Builder::new()
        .prefix(LOCAL_PREFIX)
        .permissions(fs::Permissions::from_mode(0o700))
        .tempdir();
    let local = local.map_err(cannot("write to", &std::env::temp_dir()))?;
    write(&dir.join(LOCAL), local.path().display())?;
    let mut settings = settings(args, local.path())?;
    site.add_settings("agent.toml", &mut settings)?;
    let mut agent = Supervised::start("trainyard-agent", &dir, &settings)?;
    let stop_file = local.keep().join("stop");
    let result = tokio::select! {
        () = stop.received() => Ok(0),
        _ = tokio::task::spawn_blocking(move || read_orders(&stop_file)) => Ok(0),
        error = agent.keep_running() => Err(error),
        never = daemons::adopt_orphans(&dir) => match never {},
    };
    agent.stop(STOP_MAX).await;
    clear(site, &dir, &args.node);
    result
}

fn read_orders(stop_file: &Path) {
    let lines = std::io::stdin().lines().map_while(Result::ok);
    for left_s in lines.filter_map(|line| line.parse::<u64>().ok()) {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        if let Err(error) = write(stop_file, now.as_secs().saturating_add(left_s)) {
            note(&format!("trainyard: jobs get no warning: {error}"));
        }
    }
}

fn settings(args: &NodeArgs, local: &Path) -> Result<Table, Error> {
    let cpus = slurm::number("SLURM_CPUS_ON_NODE")
        .ok_or_else(|| Error::failure("this command is run by `trainyard private start`"))?;
    let allocation = table([
        ("cpus", cpus.into()),
        ("memory_mib", args.memory_mib.into()),
        ("gpus", gpus(args)?.into()),
        ("stop_file", path_value(&local.join("stop"))),
    ]);
    let mut settings = table([
        ("node", args.node.as_str().into()),
        ("schedulers", vec![args.scheduler.as_str()].into()),
        ("listen", "0.0.0.0:0".into()),
        ("data_dir", path_value(&local.join("data"))),
        ("node_class", NODE_CLASS.into()),
        ("job_directory_mode", "0700".into()),
        ("file_server", table([("enabled", false.into())]).into()),
        ("allocation", allocation.into()),
    ]);
    if let Ok(path) = std::env::var("PATH") {
        settings.insert("path".to_owned(), path.into());
    }
    if args.gpus == 0 {
        settings.insert("gpus".to_owned(), 0.into());
    }
    // If Slurm has not bound the step, the CPUs that the agent would choose may be those of another
    // user.
    if !std::thread::available_parallelism().is_ok_and(|usable| usable.get() <= cpus as usize) {
        settings.insert("numa_binding".to_owned(), false.into());
    }
    Ok(settings)
}

/// The step's GPUs, as its programs would select them.
fn gpus(args: &NodeArgs) -> Result<Vec<String>, Error> {
    if args.gpus == 0 {
        return Ok(Vec::new());
    }
    let names = [
        "CUDA_VISIBLE_DEVICES",
        "ROCR_VISIBLE_DEVICES",
        "SLURM_STEP_GPUS",
    ];
    let list = names
        .iter()
        .find_map(|name| std::env::var(name).ok())
        .unwrap_or_default();
    let gpus: Vec<String> = list.split_terminator(',').map(str::to_owned).collect();
    if gpus.len() != args.gpus {
        return Err(Error::failure(format!(
            "cannot tell which GPUs of {} are yours: Slurm allocated {}, but CUDA_VISIBLE_DEVICES is {list:?}; ask the administrator \
             whether gres.conf names the device files",
            args.node, args.gpus
        )));
    }
    Ok(gpus)
}

/// Removes the local directory that `dir` records, after saving what jobs left in their working
/// directories.
fn clear(site: &SiteDir, dir: &Path, node: &str) {
    let local = PathBuf::from(fs::read_to_string(dir.join(LOCAL)).unwrap_or_default());
    let is_own =
        |found: fs::Metadata| found.is_dir() && found.uid() == nix::unistd::geteuid().as_raw();
    let is_named = local
        .file_name()
        .is_some_and(|name| name.to_string_lossy().starts_with(LOCAL_PREFIX));
    if !is_named || !local.symlink_metadata().is_ok_and(is_own) {
        return;
    }
    // The short names of interrupted jobs' TMPDIR.
    for entry in fs::read_dir("/tmp").into_iter().flatten().flatten() {
        if entry
            .file_name()
            .to_string_lossy()
            .starts_with(LOCAL_PREFIX)
            && entry
                .path()
                .read_link()
                .is_ok_and(|target| target.starts_with(&local))
        {
            let _ = fs::remove_file(entry.path());
        }
    }
    let saved = site.storage().join("from-nodes").join(node);
    let result = save_files(&local.join("data/jobs"), &saved).and_then(|files| {
        if files > 0 {
            note(&format!(
                "trainyard: the files that jobs left on {node} are now in {}",
                saved.display()
            ));
        }
        fs::remove_dir_all(&local)
    });
    if let Err(error) = result {
        note(&format!(
            "trainyard: cannot save and remove {} on {node}: {error}",
            local.display()
        ));
    }
}

/// Copies the regular files of all working directories, without the agent's own. Returns how many
/// there were.
fn save_files(jobs: &Path, to: &Path) -> std::io::Result<usize> {
    if !jobs.exists() {
        return Ok(0);
    }
    let mut walk = ignore::WalkBuilder::new(jobs);
    walk.standard_filters(false).filter_entry(|entry| {
        entry.depth() != 2
            || !["tmp", "mounts", "hostfile"]
                .iter()
                .any(|name| entry.file_name() == *name)
    });
    let mut files = 0;
    for entry in walk.build() {
        let entry = entry.map_err(std::io::Error::other)?;
        if entry.file_type().is_some_and(|kind| kind.is_file())
            && !entry.path().ends_with("bin/trainyard-run")
        {
            let target = to.join(
                entry
                    .path()
                    .strip_prefix(jobs)
                    .map_err(std::io::Error::other)?,
            );
            fs::create_dir_all(target.parent().unwrap_or(to))?;
            fs::copy(entry.path(), target)?;
            files += 1;
        }
    }
    Ok(files)
}

//! Runs tools that were written for Slurm, unmodified. Their programs are in `tests/e2e/slurm`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use trainyard_e2e::cluster::Cluster;

use super::Site;

fn repository(path: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let found = root.join(path).canonicalize();
    found.unwrap_or_else(|error| panic!("{path}: {error}; run tests/setup/frameworks"))
}

/// A site with two nodes, the test programs, and an environment of `tests/setup/frameworks` on the
/// PATH.
fn site(environment: Option<&str>) -> Site {
    let builder = Cluster::builder().schedulers(3).nodes(2).gpus(2);
    let mut site = Site::on(builder.start().unwrap(), 2);
    if let Some(name) = environment {
        let programs = repository(&format!("target/frameworks/{name}/bin"));
        site.path = format!("{}:{}", programs.display(), site.path);
    }
    site.run(&format!(
        "cp '{}'/* .",
        repository("tests/e2e/slurm").display()
    ));
    site
}

/// Runs a script that may take minutes, and returns its stdout.
fn run_long(site: &Site, script: &str) -> String {
    let finished = site.background(script).finish(Duration::from_secs(500));
    match finished.and_then(|it| it.success()) {
        Ok(stdout) => stdout,
        Err(error) => {
            let logs =
                site.attempt("sacct; find . -name '*.out' -o -name '*.err' | xargs tail -n 20");
            panic!("{error}\n{}", logs.stdout);
        }
    }
}

/// Submits a script file, and returns the job's number.
fn sbatch(site: &Site, file: &str) -> String {
    let printed = site.run(&format!("sbatch --parsable {file}"));
    printed.trim().to_owned()
}

fn assert_completed(site: &Site, job: &str) -> String {
    let (state, output) = (site.wait(job), site.read(&format!("slurm-{job}.out")));
    assert_eq!(state, "COMPLETED|0:0", "{output}");
    output
}

#[test]
fn nightly_every_case_of_the_check_passes() {
    let site = site(Some("slurm-tools"));
    let host = site.cluster.net().address();
    let script =
        format!("python check.py --gpus --nodes --parallel 2 --patience 200 --host {host}");
    let report = run_long(&site, &script);
    assert!(report.ends_with(" passed, 0 failed\n"), "{report}");
    assert!(!report.contains("skip "), "{report}");
}

#[test]
fn nightly_submitit_runs_arrays_and_resumes_from_a_checkpoint() {
    let site = site(Some("slurm-tools"));
    assert_eq!(
        run_long(&site, "python with_submitit.py"),
        "squares [0, 1, 4, 9]\nranks [(0, 0), (1, 0), (2, 1), (3, 1)]\nresumed in run 2\n"
    );
}

#[test]
fn nightly_hydra_launches_a_sweep() {
    let site = site(Some("slurm-tools"));
    let sweep = "python with_hydra.py --multirun hydra/launcher=submitit_slurm hydra.launcher.gpus_per_node=1 +rate=1,2,3";
    run_long(&site, sweep);
    assert_eq!(site.run("cat rate-*"), "1 0\n2 1\n3 2\n");
}

#[test]
fn nightly_dask_computes_on_workers_and_cancels_them() {
    let site = site(Some("slurm-tools"));
    let script = format!("python with_dask.py {}", site.cluster.net().address());
    assert_eq!(run_long(&site, &script), "2 jobs computed 328350\n");
    site.until("the workers are gone", || site.run("squeue -h").is_empty());
}

#[test]
#[ignore = "needs python3-torch"]
fn nightly_torchx_runs_two_replicas_as_a_heterogeneous_job() {
    let site = super::heterogeneous::ready(site(Some("slurm-tools")));
    // Debian's torchrun needs the last two options with Python 3.11.
    let run = "torchx run --wait -s slurm dist.ddp -j 2x1 --cpu 1 --gpu 2 --script with_torchx.py \
               --tee 1 --env PET_REDIRECTS=9:1";
    let handle = run_long(&site, run);
    let job = handle.trim().rsplit('/').next().unwrap();
    assert_eq!(site.wait(job), "COMPLETED|0:0\nCOMPLETED|0:0");
    assert_eq!(site.run("cat sum-* | sort"), "3 on node-1\n3 on node-2\n");
    let status = site.run(&format!("torchx status {} 2>&1", handle.trim()));
    assert!(status.contains("with_torchx[1]:SUCCEEDED"), "{status}");
}

/// Runs a job with one CPU, one GPU and 1 GiB, whose step holds 100 MiB and computes for three
/// seconds.
fn measured_job(site: &Site) -> String {
    site.write(
        "task.py",
        "import time\nheld = b'x' * (100 << 20)\nwhile time.process_time() < 3.1: pass\n",
    );
    let job = site.submit("--mem=1G --gres=gpu:1", "srun /usr/bin/python3 task.py");
    assert_completed(site, &job);
    job
}

#[test]
fn nightly_reportseff_rates_cpu_time_and_memory() {
    let site = site(Some("slurm-tools"));
    let job = measured_job(&site);
    let report = site.run(&format!(
        "reportseff --parsable --format CPUEff,MemEff,ElapsedRaw {job}"
    ));
    let cells = report.trim().lines().last().unwrap().split('|');
    let values: Vec<f64> = cells.map(|cell| cell.parse().expect(&report)).collect();
    let (cpu_seconds, memory_percent) = (values[0] / 100.0 * values[2], values[1]);
    assert!((2.9..5.0).contains(&cpu_seconds), "{report}");
    assert!((9.7..15.0).contains(&memory_percent), "{report}");
}

#[test]
fn nightly_slurm2sql_imports_a_job_with_its_usage() {
    let site = site(Some("slurm-tools"));
    let job = measured_job(&site);
    site.run(&format!("slurm2sql jobs.db -- -j {job}"));
    let query = "select JobID, State, NGpus, MemReq, cpu_s_used between 3 and 5, MemEff between 0.097 and 0.15 from eff";
    let program = format!("import sqlite3; print(*sqlite3.connect('jobs.db').execute('{query}'))");
    assert_eq!(
        site.run(&format!("python -c \"{program}\"")),
        format!("('{job}', 'COMPLETED', 1.0, 1073741824.0, 1, 1)\n")
    );
}

#[test]
fn nightly_slurm_gpustat_counts_the_gpus_of_running_jobs() {
    let site = site(Some("slurm-tools"));
    site.submit("--hold --gres=gpu:2", "true");
    site.submit("-N2 --gres=gpu:1", "echo yes >started; sleep 600");
    site.until("the job runs", || !site.read("started").is_empty());
    let report = site.run("slurm_gpustat --color 0");
    let words = report.split_whitespace().collect::<Vec<_>>().join(" ");
    // All, online and available GPUs of the model, then the GPUs of the user.
    assert!(words.contains("declared 4 4 2"), "{report}");
    assert!(words.ends_with(" 2 declared: 2"), "{report}");
}

#[test]
#[ignore = "needs tests/setup/frameworks"]
fn lightning_requeues_itself_and_resumes_on_two_nodes() {
    let site = site(Some("torch"));
    let job = sbatch(&site, "lightning.sbatch");
    site.until("it trains", || !site.read("training").is_empty());
    site.run(&format!("scancel --signal=USR1 {job}"));
    let output = assert_completed(&site, &job);
    for rank in 0..2 {
        let first = format!("run 0: rank {rank} of 2 starts at step 0");
        let second = format!("run 1: rank {rank} of 2 starts at step ");
        assert!(
            output.contains(&first) && output.contains(&second),
            "{output}"
        );
        assert!(!output.contains(&format!("{second}0")), "{output}");
    }
}

#[test]
#[ignore = "needs tests/setup/frameworks"]
fn ray_starts_its_head_and_workers_as_steps() {
    let site = site(Some("torch"));
    let output = assert_completed(&site, &sbatch(&site, "ray.sbatch"));
    assert!(output.contains("tasks ran on node-1 node-2"), "{output}");
}

#[test]
fn nightly_mpirun_starts_ranks_on_both_nodes() {
    let site = site(None);
    for flavour in ["openmpi", "mpich"] {
        let body =
            format!("mpicc.{flavour} -o {flavour} ranks.c && mpirun.{flavour} ./{flavour} | sort");
        let job = site.submit("--nodes=2 --ntasks-per-node=2", &body);
        let output = assert_completed(&site, &job);
        let hosts: Vec<&str> = output
            .lines()
            .filter_map(|it| it.split_once(" sum 6 on "))
            .map(|it| it.1)
            .collect();
        assert!(
            matches!(hosts[..], [a, b, c, d] if a == b && c == d && a != c),
            "{flavour}: {output}"
        );
    }
}

#[test]
#[ignore = "needs python3-torch"]
fn nightly_torchrun_survives_a_killed_leader_and_restarted_agents() {
    let mut site = site(None);
    let job = sbatch(&site, "torchrun.sbatch");
    let file = format!("slurm-{job}.out");
    let steps = |site: &Site, rank: u32| {
        let prefix = format!("rank {rank} step ");
        let output = site.read(&file);
        let numbers = output
            .lines()
            .filter_map(|line| line.strip_prefix(&prefix)?.parse().ok());
        numbers.collect::<Vec<usize>>()
    };
    let advance = |site: &Site| {
        let before = steps(site, 1).len();
        site.until("it trains", || steps(site, 1).len() > before + 3);
    };
    advance(&site);
    let leader = site.cluster.leader().unwrap();
    site.cluster.scheduler(leader).daemon.kill().unwrap();
    for name in ["node-1", "node-2"] {
        let node = site.cluster.node(name);
        node.daemon.kill().unwrap();
        node.daemon.start().unwrap();
        node.wait_ready().unwrap();
        advance(&site);
    }
    site.write("stop", "");
    assert_completed(&site, &job);
    let all: Vec<usize> = (0..steps(&site, 0).len()).collect();
    assert_eq!((steps(&site, 0), steps(&site, 1)), (all.clone(), all));
}

//! Runs a row of the matrix with `sbatch -N2` and `srun`. Nodes are paired in the order of their
//! names, so the bad node is the second one.

use std::os::unix::fs::symlink;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use trainyard_e2e::cluster::{Binary, Cluster, JobFile, WORKSPACE, binary, text};
use trainyard_e2e::{output, wait_until};

use super::{BAD, GPUS, JOBS, NODES, Row, TIMEOUT, is_healthy, strike, wait_until_named};

/// The options of `sbatch` and the script that do what the job file does. Each task writes its own
/// log to the share.
fn as_script(cluster: &Cluster, job: &JobFile) -> (Vec<String>, String) {
    let file: Value = serde_json::from_str(&job.text()).unwrap();
    let field = |pointer: &str| text(&file["properties"], pointer);
    let options = [
        ("--chdir", "/workingDirectory"),
        (
            "--container-image",
            "/containerSettings/imageSourceRegistry/image",
        ),
    ];
    let options = options
        .iter()
        .filter(|(_, pointer)| !field(pointer).is_empty());
    let mut options: Vec<String> = options
        .map(|(name, pointer)| format!("{name}={}", field(pointer)))
        .collect();
    let program = match field("/customToolkitSettings/commandLine") {
        "" => {
            let interpreter = field("/caffe2Settings/pythonInterpreterPath");
            format!(
                "{interpreter} {}",
                field("/caffe2Settings/pythonScriptFilePath")
            )
        }
        command => format!("/bin/sh -c '{command}'"),
    };
    // A script in a container would have no `srun`.
    let image = options.pop_if(|option| option.starts_with("--container-image"));
    let (image, logs) = (image.unwrap_or_default(), cluster.logs());
    let log = format!("{}/%j-%t.out", logs.display());
    (options, format!("srun {image} -o {log} -e {log} {program}"))
}

fn submit(cluster: &Cluster, job: &JobFile, count: usize) {
    let (options, script) = as_script(cluster, job);
    let mut sbatch = Command::new(cluster.folder().join("sbatch"));
    sbatch
        .current_dir("/")
        .env_clear()
        .env("PATH", "/usr/bin:/bin")
        .env("TRAINYARD_CONFIG", cluster.client_config())
        .env("TRAINYARD_WORKSPACE", WORKSPACE)
        .args(["-N2", "--gpus-per-node=1", "--output=/dev/null"])
        .arg(format!("--array=1-{count}"))
        .args(options)
        .args(["--wrap", &script]);
    output(&mut sbatch).unwrap();
}

fn jobs(cluster: &Cluster, filter: &str) -> Vec<Value> {
    let list = vec![
        "job", "list", "-w", WORKSPACE, "-e", "slurm", "--filter", filter,
    ];
    let listed = cluster.json(list).unwrap();
    listed.as_array().cloned().unwrap_or_default()
}

fn wait_for_open_jobs(cluster: &Cluster, most: usize) {
    wait_until("the jobs have ended", TIMEOUT, || {
        std::thread::sleep(Duration::from_millis(500));
        let open = jobs(cluster, "state != succeeded AND state != failed");
        Ok((open.len() <= most).then_some(()))
    })
    .unwrap();
}

pub(super) fn check(cluster: &mut Cluster, row: &Row, job: &JobFile) {
    symlink(
        binary(Binary::Slurm).unwrap(),
        cluster.folder().join("sbatch"),
    )
    .unwrap();
    let repair = strike(cluster, row);
    submit(cluster, job, JOBS);
    if row.blocks_steps {
        wait_for_open_jobs(cluster, GPUS as usize);
    } else {
        wait_until_named(cluster, row);
        wait_for_open_jobs(cluster, 0);
    }
    let status = cluster.attempt(["status"]).unwrap().stdout;
    let mut quarantines = status.lines().filter(|line| line.contains("quarantined"));
    assert!(quarantines.all(|line| line.contains(BAD)), "{status}");
    drop(repair);
    wait_for_open_jobs(cluster, 0);

    let failed = jobs(cluster, "state = failed");
    println!("{} of {JOBS} jobs failed", failed.len());
    let most = if row.fails_programs {
        GPUS as usize + 4
    } else {
        0
    };
    assert!(
        failed.len() <= most,
        "{} failed: {:#}",
        failed.len(),
        failed[0]
    );
    for job in &failed {
        let errors = job["executionInfo"]["errors"].to_string();
        assert!(errors.contains("suspectedNode"), "{job:#}");
    }

    cluster.wait_node(BAD, "ready").unwrap();
    // Only the steps on the node can end its probation.
    wait_until("the node has no condition", TIMEOUT, || {
        submit(cluster, job, NODES);
        wait_for_open_jobs(cluster, 0);
        assert_eq!(jobs(cluster, "state = failed").len(), failed.len());
        Ok(is_healthy(cluster)?.then_some(()))
    })
    .unwrap();
}

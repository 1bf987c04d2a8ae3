//! A graceful stop of real programs: the checkpoint that a trainer writes on SIGTERM is whole,
//! whatever runs around it. Left out where PyTorch or an MPI is not installed.

use std::path::Path;

use trainyard_agent::process::shim::ExitReason;

use super::shim::{Scene, wait};

/// Debian's torch belongs to Debian's Python.
const PYTHON: &str = "/usr/bin/python3";

/// Trains for ever. On SIGTERM it finishes its epoch, for which it needs its data loaders, and
/// saves.
const TRAINER: &str = r#"
import os, signal, sys, time, torch
from torch.utils.data import DataLoader, Dataset
rank = os.environ.get("RANK") or os.environ.get("OMPI_COMM_WORLD_RANK") or "0"
stop = []
signal.signal(signal.SIGTERM, lambda *_: stop.append(1))
class Data(Dataset):
    def __len__(self): return 40
    def __getitem__(self, index): time.sleep(0.005); return torch.tensor(float(index))
while True:
    total = 0
    for batch in DataLoader(Data(), batch_size=2, num_workers=2):
        total += batch.sum().item()
        open(f"ready-{rank}", "w").write("1")
    if stop:
        open(f"checkpoint-{rank}", "w").write(f"{total} {len(stop)}")
        print("saved", rank, flush=True)
        sys.exit(0)
"#;

fn has_torch() -> bool {
    Path::new("/usr/lib/python3/dist-packages/torch").is_dir()
}

/// Stops a command in which so many ranks train, and sees that each has saved after one signal.
async fn saves(command: &str, ranks: usize) {
    let mut scene = Scene::new(command);
    scene.spec.stop_grace_ms = 60_000;
    for (name, value) in [
        ("OMP_NUM_THREADS", "1"),
        ("OMPI_ALLOW_RUN_AS_ROOT", "1"),
        ("OMPI_ALLOW_RUN_AS_ROOT_CONFIRM", "1"),
        ("PET_REDIRECTS", "9:1"),
        ("PET_TEE", "9:1"),
        ("HOME", "/tmp"),
    ] {
        scene.spec.env.insert(name.into(), value.into());
    }
    std::fs::write(scene.path("work/train.py"), TRAINER).unwrap();
    let mut handle = scene.spawn().await;
    for rank in 0..ranks {
        scene.number(&format!("work/ready-{rank}")).await;
    }
    handle.stop();
    let record = wait(&mut handle).await;
    let said = scene.read("spool/stdout.txt") + &scene.read("spool/stderr.txt");
    assert_eq!(record.reason, ExitReason::Stopped);
    assert!(record.overdue.is_empty(), "{record:?}\n{said}");
    for rank in 0..ranks {
        let saved = std::fs::read_to_string(scene.path(&format!("work/checkpoint-{rank}")));
        assert_eq!(
            saved.ok().as_deref(),
            Some("780.0 1"),
            "rank {rank}: {said}"
        );
        assert!(said.contains(&format!("saved {rank}")), "{said}");
    }
}

#[tokio::test]
#[ignore = "needs python3-torch"]
async fn a_trainer_with_data_loaders_saves_behind_tee() {
    assert!(has_torch(), "needs python3-torch");
    saves(&format!("{PYTHON} train.py 2>&1 | tee log; echo after"), 1).await;
}

#[tokio::test]
#[ignore = "needs python3-torch with a working torchrun"]
async fn the_workers_of_torchrun_save() {
    assert!(has_torch(), "needs python3-torch");
    let torchrun = "-m torch.distributed.run --standalone --nproc_per_node 2";
    saves(&format!("{PYTHON} {torchrun} train.py"), 2).await;
}

#[tokio::test]
#[ignore = "needs python3-torch and Open MPI"]
async fn the_ranks_of_mpirun_save() {
    assert!(has_torch(), "needs python3-torch");
    assert!(
        Path::new("/usr/bin/mpirun.openmpi").exists(),
        "needs Open MPI"
    );
    let mpirun = "mpirun.openmpi --oversubscribe --bind-to none -np 2";
    saves(&format!("{mpirun} {PYTHON} train.py"), 2).await;
}

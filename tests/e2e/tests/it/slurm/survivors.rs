//! However an attempt loses a rank or a node, the other ranks can save before it ends. Each fault
//! strikes one job of every launcher, with and without Slurm's commands.

use trainyard_e2e::cluster::{Cluster, Timing, text};
use trainyard_e2e::hosts::GpuDriver;
use trainyard_e2e::output;

use super::Site;
use super::faults::{FILL, start_daemons};

/// A name, and the end of a `trainyard run` command or else a batch script. Each starts three
/// times the program `@` on each of two nodes.
type Launcher = (&'static str, &'static str);

const SHELLS: [Launcher; 3] = [
    ("each-node", "--each-node -- '@ & @ & @ & wait -n'"),
    ("srun-k", "srun -K -O -n6 @"),
    ("wrapped", "srun -K -O -n6 bash -o pipefail -c '@ | cat'"),
];
const OTHERS: [Launcher; 4] = [
    ("srun", "srun -O -n6 @"),
    ("torchrun", "--torchrun -- @"),
    (
        "own-torchrun",
        "--each-node -- 'torchrun --node_rank $NODE_RANK --master_addr $MASTER_ADDR --master_port $MASTER_PORT --no_python @; exit'",
    ),
    (
        "srun-torchrun",
        "srun -K sh -c 'exec torchrun --node_rank $SLURM_NODEID --master_addr $0 --no_python @' $SLURMD_NODENAME",
    ),
];
/// Debian's torchrun needs the last two with Python 3.11.
const TORCHRUN: &str = "PET_NNODES=2 PET_NPROC_PER_NODE=3 PET_REDIRECTS=9:1 PET_TEE=9:1";
/// Longer than the 30 seconds after which torchrun and `srun` would kill.
const LONG_SAVE: u32 = 36;

impl Site {
    /// Starts a job on two nodes, and returns its name or number.
    fn launch(&self, (name, line): (&str, &str), program: &str, gpus: u32) -> String {
        let line = line.replace('@', program);
        if line.starts_with("--") {
            self.run(&format!(
                "{TORCHRUN} trainyard run -d -n {name} --here -N 2 --gpus {gpus} --stop-grace-time 60s {line}"
            ));
            return name.to_owned();
        }
        let master = "MASTER_ADDR=$SLURMD_NODENAME MASTER_PORT=$((20000 + SLURM_JOB_ID))";
        let job = self.submit(
            &format!("--hold --no-requeue -N2 --gpus-per-node={gpus}"),
            &format!("export {TORCHRUN} {master}\n{line}"),
        );
        self.run(&format!(
            "trainyard job update {job} --stop-grace-time 60s && scontrol release {job}"
        ));
        job
    }

    fn stop_when_stalled(&self, job: &str) {
        self.run(&format!("trainyard job update {job} --stall-timeout 3s"));
    }

    fn until_first_attempt_ends(&self, job: &str) {
        self.until(&format!("the first attempt of {job} has ended"), || {
            std::thread::sleep(std::time::Duration::from_millis(300));
            !text(&self.show(job), "/attempts/0/endTime").is_empty()
        });
    }
}

struct Job {
    name: &'static str,
    id: String,
    /// `NODE PID` of each rank that must save.
    survivors: Vec<String>,
}

struct Scene {
    site: Site,
    jobs: Vec<Job>,
}

impl Scene {
    fn start(cluster: Cluster, launchers: &[Launcher], save_seconds: u32) -> Scene {
        Scene::on(Site::on(cluster, 2), launchers, save_seconds)
    }

    fn on(site: Site, launchers: &[Launcher], save_seconds: u32) -> Scene {
        site.write("survivor.py", include_str!("../../../slurm/survivor.py"));
        let python = site.run("command -v python3");
        let start = |&(name, line): &Launcher| {
            let program = format!("{} survivor.py {name} {save_seconds}", python.trim());
            let id = site.launch(
                (name, line),
                &program,
                if name == "torchrun" { 3 } else { 1 },
            );
            let ranks = || site.read(&format!("{name}.ranks"));
            site.until(&format!("{name} runs"), || ranks().lines().count() == 6);
            let survivors = ranks().lines().map(str::to_owned).collect();
            Job {
                name,
                id,
                survivors,
            }
        };
        let jobs = launchers.iter().map(start).collect();
        if save_seconds == LONG_SAVE {
            // A shim looks for the workers of torchrun once a second.
            std::thread::sleep(std::time::Duration::from_secs(3));
        }
        Scene { site, jobs }
    }

    /// Signals one rank of each job.
    fn strike(&mut self, node: &str, signal: &str) {
        for job in &mut self.jobs {
            let victim = job.survivors.iter().position(|rank| rank.starts_with(node));
            let victim = job.survivors.remove(victim.unwrap());
            let mut kill = self.site.cluster.node(node).host.command("/bin/kill");
            output(kill.args(["-s", signal, victim.split_once(' ').unwrap().1])).unwrap();
            // As in Slurm, a step without `-K` continues without its task. Debian's torchrun waits
            // five minutes for the other nodes before it reports a failure.
            let is_old = job.name.ends_with("torchrun") && !self.site.path.contains("frameworks");
            if signal == "STOP" || job.name == "srun" || is_old {
                self.site.stop_when_stalled(&job.id);
            }
        }
    }

    fn assert_survivors_saved(&self) {
        let mut missing = Vec::new();
        for job in &self.jobs {
            self.site.until_first_attempt_ends(&job.id);
            let saved = self
                .site
                .run("find . ../logs -ignore_readdir_race -name '*.saved *'");
            let files = job
                .survivors
                .iter()
                .map(|rank| format!("/{}.saved {rank}\n", job.name));
            missing.extend(files.filter(|file| !saved.contains(file)));
        }
        assert!(missing.is_empty(), "{missing:?}");
    }
}

/// Two cores hold only two batch jobs, so each group gets its own site.
fn with_all(scenario: impl Fn(&[Launcher], u32)) {
    scenario(&SHELLS, 3);
    scenario(&OTHERS, LONG_SAVE);
}

fn two_nodes(timing: Timing) -> Cluster {
    Cluster::builder()
        .schedulers(1)
        .nodes(2)
        .gpus(6)
        .timing(timing)
        .start()
        .unwrap()
}

fn lose_rank(launchers: &[Launcher], save_seconds: u32, node: &str, signal: &str) {
    let mut scene = Scene::start(two_nodes(Timing::default()), launchers, save_seconds);
    scene.strike(node, signal);
    scene.assert_survivors_saved();
}

fn lose_node(launchers: &[Launcher], save_seconds: u32, node: &str) {
    let mut scene = Scene::start(two_nodes(Timing::short_lease()), launchers, save_seconds);
    let lost = scene.site.cluster.node(node);
    lost.host.cut().unwrap();
    lost.kill_all().unwrap();
    for job in &mut scene.jobs {
        job.survivors.retain(|rank| !rank.starts_with(node));
    }
    scene.assert_survivors_saved();
}

#[test]
fn ranks_outlive_their_shell_to_save() {
    lose_rank(&SHELLS, 1, "node-1", "KILL");
}

#[test]
fn nightly_a_rank_is_killed_on_the_first_node() {
    with_all(|launchers, seconds| lose_rank(launchers, seconds, "node-1", "KILL"));
}

#[test]
fn nightly_a_rank_fails_on_the_second_node() {
    with_all(|launchers, seconds| lose_rank(launchers, seconds, "node-2", "USR1"));
}

fn with_current_torch(launchers: &[Launcher]) -> Scene {
    let mut site = Site::on(two_nodes(Timing::default()), 2);
    let python = crate::frameworks::interpreter("hangs");
    site.path = format!("{}:{}", python.parent().unwrap().display(), site.path);
    Scene::on(site, launchers, LONG_SAVE)
}

/// torchrun stops its workers long before the node counts as lost.
#[test]
#[ignore = "needs tests/setup/frameworks"]
fn a_current_torchrun_loses_its_rendezvous() {
    let line =
        "srun torchrun --rdzv_backend c10d --rdzv_endpoint $MASTER_ADDR:$MASTER_PORT --no_python @";
    let mut scene = with_current_torch(&[("c10d", line)]);
    scene.site.cluster.node("node-1").kill_all().unwrap();
    scene.jobs[0]
        .survivors
        .retain(|rank| rank.starts_with("node-2"));
    scene.assert_survivors_saved();
}

#[test]
#[ignore = "needs tests/setup/frameworks"]
fn a_current_torchrun_loses_a_rank() {
    let mut scene = with_current_torch(&OTHERS[1..]);
    scene.strike("node-1", "KILL");
    scene.assert_survivors_saved();
}

#[test]
fn nightly_a_rank_freezes() {
    with_all(|launchers, seconds| lose_rank(launchers, seconds, "node-2", "STOP"));
}

#[test]
fn nightly_the_first_node_is_lost() {
    with_all(|launchers, seconds| lose_node(launchers, seconds, "node-1"));
}

#[test]
fn nightly_the_second_node_is_lost() {
    with_all(|launchers, seconds| lose_node(launchers, seconds, "node-2"));
}

#[test]
fn nightly_the_gpus_of_the_first_node_fail() {
    with_all(lose_gpus);
}

fn lose_gpus(launchers: &[Launcher], save_seconds: u32) {
    let builder = Cluster::builder().schedulers(1).nodes(2);
    let mut cluster = builder.gpus_of_driver().prepare().unwrap();
    let drivers = ["node-1", "node-2"].map(|node| {
        let directory = cluster.folder().join(format!("driver-{node}"));
        let driver = GpuDriver::install(&cluster.node(node).host, &directory).unwrap();
        driver.says("count 6\n").unwrap();
        driver
    });
    start_daemons(&mut cluster);
    let scene = Scene::start(cluster, launchers, save_seconds);
    let lost: String = (0..6).map(|gpu| format!("lost {gpu}\n")).collect();
    drivers[0].says(&format!("count 6\n{lost}")).unwrap();
    scene.assert_survivors_saved();
}

#[test]
fn nightly_a_rank_fails_on_a_full_disk() {
    with_all(fill_disk);
}

fn fill_disk(launchers: &[Launcher], save_seconds: u32) {
    let builder = Cluster::builder().schedulers(1).nodes(2);
    let mut cluster = builder.gpus(6).prepare().unwrap();
    let data = cluster.open_folder("data/node-2").unwrap();
    let mut mount = cluster.node("node-2").host.command("/bin/mount");
    mount.args(["-t", "tmpfs", "-o", "size=400m,mode=755", "none"]);
    output(mount.arg(data)).unwrap();
    start_daemons(&mut cluster);
    let mut scene = Scene::start(cluster, launchers, save_seconds);
    scene.site.on_second_host(FILL);
    scene.strike("node-2", "USR1");
    scene.assert_survivors_saved();
}

const SAME_WEIGHTS: &str = "import sys, torch
a, b = (torch.load(path)['model'] for path in sys.argv[1:])
assert a and all(torch.equal(a[name], b[name]) for name in a)";

/// Each job continues from the checkpoints of the one before.
#[test]
fn nightly_the_ddp_recipe_has_the_same_weights_after_twenty_strikes() {
    let site = Site::on(two_nodes(Timing::default()), 2);
    site.write(
        "train_ddp.py",
        include_str!("../../../../../examples/recipes/train_ddp.py"),
    );
    site.write("struck.py", include_str!("../../../slurm/struck.py"));
    let launch = |name: &str, seed: usize, options: &str| {
        let line = ["--each-node -- @", "srun -K @", "--torchrun -- @"][seed % 3];
        site.launch(
            (name, line),
            &format!("/usr/bin/python3 struck.py {seed} {options}"),
            1,
        )
    };
    let mut saved = 0;
    for seed in 1..=20 {
        let job = launch(&format!("strike-{seed}"), seed, "--steps 100000000");
        let struck = || site.read(&format!("struck-{seed}")).parse::<u32>();
        site.until(&format!("strike {seed}"), || struck().is_ok());
        // The victim freezes or hangs.
        if seed % 4 >= 2 {
            site.stop_when_stalled(&job);
        }
        site.until_first_attempt_ends(&job);
        let latest = site.run("ls checkpoints/*-survivor.pt | tail -n 1 | tr -dc 0-9");
        saved = latest.trim().parse::<u32>().unwrap();
        // The victim may have been one update ahead.
        assert!(saved + 1 >= struck().unwrap(), "strike {seed}: {saved}");
    }
    let steps = saved + 10;
    for name in ["checkpoints", "undisturbed"] {
        let job = launch(name, 0, &format!("--steps {steps} --checkpoints {name}"));
        site.run(&format!("trainyard job wait {job}"));
    }
    let log = site.run("trainyard logs checkpoints");
    assert!(
        log.contains(&format!("starts after {saved} steps")),
        "{log}"
    );
    site.run(&format!(
        "python3 -c \"{SAME_WEIGHTS}\" {{checkpoints,undisturbed}}/step-{steps:09}-regular.pt"
    ));
}

//! MPI programs under `srun`, on three nodes.

use std::process::Command;

use trainyard_e2e::output;

use super::Site;
use super::containers::{assert_contains, run_job};
use crate::containers::Image;

const JOB: &str = "-N3 -n5";
/// `sum ARGUMENTS` runs a step, and prints its status and how many ranks have the right sum.
const SUM: &str = r#"sum() { rm -f done.*; srun "$@" >step.out 2>>job.err; echo "$? $(sort -u step.out | grep -c '^rank . sum 10$')"; }"#;

fn site() -> Site {
    let site = Site::start(3);
    let sources = concat!(env!("CARGO_MANIFEST_DIR"), "/slurm");
    site.run(&format!("for mpi in openmpi mpich; do mpicc.$mpi -o $mpi '{sources}/sum.c' || exit; done; gcc -o pmi2 '{sources}/pmi2.c' -lpmi2"));
    site
}

fn assert_steps(site: &Site, steps: &[(&str, &str)]) {
    let script: String = steps
        .iter()
        .map(|(step, _)| format!("\nsum {step}"))
        .collect();
    let printed = run_job(site, JOB, &format!("{SUM}{script}"));
    let found: Vec<_> = steps
        .iter()
        .map(|(step, _)| *step)
        .zip(printed.lines())
        .collect();
    assert_eq!(found, steps, "{}", site.read("job.err"));
}

#[test]
fn nightly_each_mpi_reduces_over_three_nodes() {
    let site = site();
    site.write("sum.py", "from mpi4py.MPI import COMM_WORLD as all\nprint(f'rank {all.rank} sum {all.allreduce(all.rank)}')\n");
    let steps = [
        "--mpi=pmi2 ./mpich",
        "--mpi=pmix -m cyclic ./mpich",
        "--mpi=pmi2 ./pmi2",
        "--mpi=pmix ./openmpi",
        "--mpi=pmix_v4 -m cyclic ./openmpi",
        "--mpi=pmix -N2 -r1 ./openmpi",
        "--mpi=pmix -N1 ./openmpi",
        "--mpi=pmix sh -c './openmpi >/dev/null && ./openmpi'",
        "--mpi=pmix /usr/bin/python3 sum.py",
    ];
    assert_steps(&site, &steps.map(|step| (step, "0 5")));
    assert_eq!(site.read("job.err"), "");
}

#[test]
fn nightly_a_task_that_fails_or_aborts_ends_its_mpi_step() {
    let site = site();
    assert_steps(
        &site,
        &[
            ("--mpi=pmi2 ./mpich abort", "7 5"),
            ("--mpi=pmix ./openmpi abort", "7 5"),
            ("--mpi=pmi2 ./mpich exit", "5 5"),
            ("--mpi=pmix ./openmpi exit", "5 5"),
            (
                "--mpi=pmi2 sh -c '[ $PMI_RANK = 4 ] || exec ./mpich'",
                "1 0",
            ),
            (
                "--mpi=pmix sh -c '[ $PMIX_RANK = 1 ] && exit 3; exec ./openmpi'",
                "3 0",
            ),
            // Tasks that do not use MPI remain independent.
            (
                "--mpi=pmix sh -c '[ $PMI_RANK = 0 ] && exit 4; sleep 1; echo rank $PMI_RANK sum 10'",
                "4 4",
            ),
        ],
    );
    assert_contains(
        &site.read("job.err"),
        &[
            "task 4 called MPI_Abort with status 7",
            "task 4 failed before MPI_Finalize",
            "task 1 has exited",
        ],
    );
}

#[test]
fn nightly_a_plain_srun_forms_one_world_or_fails() {
    let site = site();
    site.write(
        "indirect.py",
        "import ctypes, time\nctypes.CDLL('libmpich.so.12')\ntime.sleep(60)\n",
    );
    assert_steps(
        &site,
        &[
            ("sh -c ./mpich", "0 5"),
            ("./openmpi", "0 5"),
            ("--mpi=none ./mpich", "0 0"),
            ("printenv PMIX_RANK PMI_RANK", "1 0"),
            ("--mpi=pmi2 printenv PMIX_RANK", "1 0"),
            ("python3 indirect.py", "1 0"),
        ],
    );
    assert_contains(&site.read("job.err"), &["has loaded MPICH"]);
    let of_submitter = site.run(&format!(
        "SLURM_MPI_TYPE=pmi2 sbatch -W {JOB} -o own.out --wrap 'srun ./pmi2' && cat own.out"
    ));
    assert_contains(&of_submitter, &["rank 4 sum 10"]);
    site.write("site.yaml", "slurm: {defaultMpi: pmix}\n");
    site.run("trainyard apply -f site.yaml");
    assert_steps(
        &site,
        &[
            ("./mpich", "0 5"),
            ("./openmpi", "0 5"),
            ("--mpi=none ./mpich", "0 0"),
            ("-n1 sh -c './mpich && ./mpich && ./openmpi'", "0 0"),
            (
                "-n1 python3 -c 'import subprocess; subprocess.check_call(\"./mpich\")'",
                "0 0",
            ),
            ("-n1 srun -n2 --mpi=none printenv PMI_FD", "1 0"),
        ],
    );
    assert_contains(
        &site.run(&format!("srun {JOB} ./openmpi")),
        &["rank 4 sum 10"],
    );
    assert_contains(
        &run_job(&site, JOB, "mpirun.openmpi ./openmpi"),
        &["rank 4 sum 10"],
    );
}

#[test]
fn nightly_mpi_starts_in_a_container() {
    let image = Image(format!(
        "localhost/trainyard-test-srun-mpi:{}",
        std::process::id()
    ));
    let site = site();
    let mut make = Command::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../data/frameworks/make-image"
    ));
    make.current_dir(&site.directory).arg(&image.0);
    make.args(
        "/bin/sh /bin/openmpi=./openmpi /bin/mpich=./mpich -- openmpi-common libopenmpi3 libpmix2"
            .split(' '),
    );
    output(&mut make).unwrap();
    let step = |program| {
        format!(
            "--mpi=pmix --container-image={} --container-mounts=$PWD:/shared --container-workdir=/shared /bin/{program}",
            image.0
        )
    };
    assert_steps(&site, &[(&step("openmpi"), "0 5"), (&step("mpich"), "0 5")]);
    assert_steps(&site, &[(&step("mpich").replace("--mpi=pmix", ""), "1 0")]);
    assert_contains(
        &site.read("job.err"),
        &["/bin/mpich uses MPI", "pass --mpi=pmix"],
    );
}

#[test]
fn nightly_mpi_starts_although_all_agents_restart_meanwhile() {
    let mut site = site();
    let late = "--mpi=pmix sh -c './pmi2 >first.$PMI_RANK; while [ $PMI_RANK = 4 -a ! -e go ]; do sleep .1; done; ./openmpi'";
    let leftovers =
        "srun sh -c 'while ls -A $AZ_BATCHAI_JOB_TEMP | grep -q ^.mpi-; do sleep .1; done'";
    let job = site.submit(
        &format!("{JOB} -o job.out"),
        &format!("{SUM}\nsum {late}\n{leftovers}"),
    );
    site.until("the first program has run", || {
        (0..5).all(|rank| !site.read(&format!("first.{rank}")).is_empty())
    });
    for name in ["node-1", "node-2", "node-3"] {
        let node = site.cluster.node(name);
        node.daemon.kill().unwrap();
        node.daemon.start().unwrap();
        node.wait_ready().unwrap();
    }
    site.write("go", "");
    assert_eq!(site.wait(&job), "COMPLETED|0:0");
    assert_eq!(site.read("job.out"), "0 5\n", "{}", site.read("job.err"));
}

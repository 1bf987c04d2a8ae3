//! Commands that name one step, and the usage of steps.

use super::Site;
use super::containers::assert_contains;

/// Holds 100 MiB, computes for half a second, and reports SIGUSR1.
const TASK: &str = "import os, signal, time
mark = lambda name: open(name + os.environ['SLURM_PROCID'], 'w').close()
signal.signal(signal.SIGUSR1, lambda *_: mark('signalled'))
held = b'x' * (100 << 20)
while time.process_time() < 0.55: pass
mark('ready')
time.sleep(600)
";

#[test]
fn a_step_is_measured_signalled_and_cancelled_without_its_job() {
    let site = Site::start(2);
    site.write("task.py", TASK);
    let script = "srun true; srun python3 task.py; echo $?; srun -n1 sh -c 'scancel $SLURM_JOB_ID.2 && sleep 600'; echo $?";
    let job = site.submit("-N2 --mem=1G -o job.out -e job.err", script);
    let both =
        |name: &str| (0..2).all(|rank| site.directory.join(format!("{name}{rank}")).exists());
    let number = |command: String| -> f64 {
        let text = site.run(&command);
        text.trim()
            .trim_start_matches("00:")
            .trim_end_matches('K')
            .parse()
            .expect(&text)
    };
    let held = 102_400.0..150_000.0;
    site.until("the tasks run", || both("ready"));
    assert_eq!(
        site.run(&format!("sstat -anP -j {job} -o JobID")),
        format!("{job}.batch\n{job}.1\n")
    );
    assert!(held.contains(&number(format!("sstat -nP {job} -o AveRSS"))));

    let token = site.run("trainyard user create -n ann --grant contributor:lab >&2 && trainyard token create --user ann");
    let other = site.attempt(&format!("TRAINYARD_TOKEN={} scancel {job}.1", token.trim()));
    other.refused(1, &["ann"]).unwrap();
    site.attempt(&format!("scancel {job}.0"))
        .refused(1, &["not running"])
        .unwrap();
    site.run(&format!("scancel -s USR1 {job}.1"));
    site.until("the tasks have the signal", || both("signalled"));
    site.run(&format!("scancel {job}.1"));
    assert_eq!(site.wait(&job), "COMPLETED|0:0");
    assert_eq!(
        site.read("job.out"),
        "137\n137\n",
        "{}",
        site.read("job.err")
    );

    assert_eq!(
        site.run(&format!("sacct -nP -j {job}.1 -o State")),
        "CANCELLED\n"
    );
    assert!(held.contains(&number(format!("sacct -nP -j {job}.1 -o MaxRSS"))));
    assert!(number(format!("sacct -nP -j {job}.batch -o MaxRSS")) < held.start);
    let of_step = number(format!("sacct -nP -j {job}.1 -o TotalCPU"));
    assert!(of_step >= 1.0 && number(format!("sacct -nXP -j {job} -o TotalCPU")) >= of_step);
    assert_contains(
        &site.run(&format!("seff {job}")),
        &[
            "State: COMPLETED (exit code 0)",
            "Memory Utilized: 2",
            "% of 2.00 GB",
        ],
    );
}

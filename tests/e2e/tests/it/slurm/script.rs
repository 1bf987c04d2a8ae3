//! The script of a Slurm job on its nodes: its files, its host names, its signals, and `mpirun`.

use super::Site;

#[test]
fn a_script_has_slurms_files_names_and_signals() {
    let site = Site::start(2);

    // A step saves on SIGTERM although the shell dies at once, and `srun` relays its last output.
    site.write(
        "task.sh",
        "trap 'echo usr1 $SLURM_PROCID' USR1; trap 'sleep 0.3; echo saved $SLURM_PROCID; exit' TERM
         getent hosts ${SLURM_NODELIST%%,*} >master-$SLURM_PROCID; echo ready; while :; do sleep 0.05; done 2>/dev/null",
    );
    let body =
        "trap 'echo shell' USR2; head -n 1 $0; srun bash task.sh & while :; do sleep 0.05; done";
    let job = site.submit("-N2 -o logs/%j.out -e logs/%j.err", body);
    let output = format!("logs/{job}.out");
    let shows = |text: &str, count| {
        site.until(text, || site.read(&output).matches(text).count() == count);
    };
    shows("ready", 2);
    assert_ne!(site.read("master-0"), "");
    let address = |file| site.read(file).split(' ').next().map(str::to_owned);
    assert_eq!(address("master-0"), address("master-1"));
    site.run(&format!("scancel --signal=USR1 {job}"));
    shows("usr1", 2);
    site.run(&format!("scancel --batch --signal=USR2 {job}"));
    shows("shell", 1);
    site.run(&format!("scancel {job}"));
    assert!(site.wait(&job).starts_with("CANCELLED"));
    let text = site.read(&output);
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    assert_eq!(
        lines.join(","),
        "#!/bin/bash,ready,ready,saved 0,saved 1,shell,usr1 0,usr1 1"
    );
    let errors = site.read(&format!("logs/{job}.err"));
    assert!(errors.contains(&format!("JOB {job} ON ")), "{errors}");

    // Steps that ignore SIGTERM do not delay the end, and the script's signal is the job's result.
    let body = "srun sh -c 'trap \"\" TERM; touch up-$SLURM_PROCID; sleep 600' &
                until [ -e up-0 -a -e up-1 ]; do sleep 0.05; done; kill -KILL $$";
    let killed = site.submit("-N2 -o /dev/null", body);
    assert_eq!(site.wait(&killed), "FAILED|0:9");

    let unwritten = site.submit("-o /dev/full", "echo result");
    assert_eq!(site.wait(&unwritten), "COMPLETED|0:0");
    let result = site.run(&format!("trainyard job wait {unwritten} 2>&1"));
    let warning = "the output file /dev/full is incomplete: No space left";
    assert!(result.contains(warning), "{result}");
    site.run(&format!("trainyard run --depends-on {unwritten} -- true"));

    let lost = site.submit("--chdir missing", "true");
    assert!(site.wait(&lost).starts_with("FAILED"));
    assert!(!site.directory.join("missing").exists());
}

#[test]
fn nightly_mpirun_in_a_script_reaches_all_nodes() {
    let site = Site::start(2);
    for (mpirun, rank) in [
        ("mpirun.openmpi", "OMPI_COMM_WORLD_RANK"),
        ("mpirun.mpich", "PMI_RANK"),
    ] {
        let body = format!("export LATE=set; {mpirun} sh -c 'echo ${rank} $LATE' | sort");
        let job = site.submit("-N2 --ntasks-per-node=1 -o out -e err", &body);
        assert_eq!(site.wait(&job), "COMPLETED|0:0", "{}", site.read("err"));
        assert_eq!(site.read("out"), "0 set\n1 set\n", "{mpirun}");
    }
}

//! `squeue`, `sacct` and `scontrol show job`, and job numbers in the `trainyard` command.

use super::Site;

#[test]
fn jobs_are_listed_with_their_states_reasons_and_steps() {
    let site = Site::start(1);
    let failed = site.submit(
        "-J 'my run' --comment=why",
        "srun -J probe false; echo hello; kill -9 $$",
    );
    let array = site.submit("-H -a 1-7:2%2", "true");
    let dependent = site.submit(&format!("-d afterany:{array}"), "true");
    assert_eq!(site.wait(&failed), "FAILED|0:9");
    site.run(&format!("scancel {array}_5"));

    assert_eq!(
        site.run("squeue -h --me -t all -S i -o '%i %t %r %E'"),
        format!(
            "{failed} F RaisedSignal (null)\n{array}_[1,3,7%2] PD JobHeldUser (null)\n{array}_5 CA None (null)\n\
             {dependent} PD Dependency afterany:{array}(unfulfilled)\n"
        )
    );
    assert_eq!(
        site.run(&format!(
            "sacct -nP -j {failed},{array}_5 -o JobID,JobName,State,ExitCode"
        )),
        format!(
            "{failed}|my run|FAILED|0:9\n{failed}.batch|batch|FAILED|0:9\n{failed}.0|probe|FAILED|1:0\n\
             {array}_5|job.sh|CANCELLED by 0|0:0\n"
        )
    );
    assert_eq!(
        site.run("sacct -nXP --name 'my run' -S now-1hour -E now -o JobIDRaw"),
        format!("{failed}\n")
    );
    assert!(
        site.attempt("squeue -j 67000000")
            .stderr
            .contains("Invalid job id specified")
    );

    let output = site
        .directory
        .join(format!("slurm-{failed}.out"))
        .display()
        .to_string();
    assert!(
        site.run(&format!("scontrol show job {failed}"))
            .contains(&format!("StdOut={output}\n"))
    );
    let shown = site.run(&format!("trainyard job show {failed}"));
    for part in [
        "my run",
        "why",
        &output,
        "step 0 (probe): 1 task on 1 node, exit code 1",
    ] {
        assert!(shown.contains(part), "{part} in {shown}");
    }
    assert!(
        site.run(&format!("trainyard job explain {array}_3"))
            .contains("held")
    );
    let note = |id: &str| site.attempt(&format!("trainyard job explain {id}")).stderr;
    assert!(note(&array).contains("only the first job of the array"));
    assert_eq!(note(&format!("{array}_1")) + &note(&failed), "");
    site.attempt(&format!("trainyard job delete -y -n {failed}"))
        .refused(1, &["there is no job named", "pass its name"])
        .unwrap();
    for command in ["cancel", "job cancel", "job hold", "job retry"] {
        site.attempt(&format!("trainyard {command} {array}_3 nope"))
            .refused(1, &["there is no job nope", "none of the jobs was changed"])
            .unwrap();
    }
    assert!(
        site.attempt(&format!("trainyard job show -e other {failed}"))
            .success()
            .is_err()
    );
}

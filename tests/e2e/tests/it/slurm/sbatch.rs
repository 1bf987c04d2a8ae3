//! Submission with `sbatch`, and changes with `scancel` and `scontrol`.

use super::Site;

#[test]
fn jobs_are_submitted_changed_and_cancelled() {
    let site = Site::start(1);
    first_submissions_and_refusals(&site);
    pending_jobs_are_changed(&site);
    dependencies_and_exit_statuses(&site);
    a_job_requeues_itself_and_submits_another(&site);
}

fn first_submissions_and_refusals(site: &Site) {
    // The first submissions race to create the experiment.
    let numbers =
        site.run("for i in 1 2 3; do sbatch --parsable -H -J first --wrap true & done; wait");
    assert_eq!(numbers.lines().count(), 3, "{numbers}");
    let mail = site
        .run("sbatch -QH -J first --mail-type=END --mail-user=ann@lab.example --wrap true 2>&1");
    assert!(
        mail.starts_with("sbatch: warning: --mail-type is ignored: ") && mail.lines().count() == 1,
        "{mail}"
    );
    let statuses = site.run(
        "for words in --test-only '--test-only -a 1-3' --gres=gpu:3 '-d afterok:60000000' '-w absent' '-t soon'; do
           sbatch -H -J first $words --wrap true; echo -n \"$? \"
         done",
    );
    assert_eq!(statuses, "0 0 1 1 1 255 \n");
    let refused = site.run(
        "SCANCEL_NAME=first scancel; echo $?; scancel -M other --me; echo $?; squeue -h -n ''; echo $?",
    );
    assert_eq!(refused, "1\n1\n255\n");
    assert_eq!(
        site.run("squeue -h | wc -l; scancel --name=first; squeue -h"),
        "4\n"
    );
}

fn pending_jobs_are_changed(site: &Site) {
    let array = site.submit("-H -t 10 -a 1-7:2", "true");
    let rows = site.run(&format!(
        "set -e
         scancel {array}_[1,5]
         scontrol update JobId={array} TimeLimit=+5 JobName=renamed
         scontrol update JobId={array}_7 QOS=low Comment='a b'
         squeue -hr -o '%K %l %j %q'
         scancel --signal=USR1 {array} || echo $?
         scancel -t PENDING --me
         scancel {array} 60000000
         scontrol release {array} || echo $?"
    ));
    assert_eq!(rows, "3 15:00 renamed normal\n7 15:00 renamed low\n1\n1\n");
}

fn dependencies_and_exit_statuses(site: &Site) {
    let array = site.submit("-H -a 0,3", "exit $SLURM_ARRAY_TASK_ID");
    let never = site.submit(&format!("-d afterok:{array}"), "true");
    let status = site.run(&format!(
        "scontrol release {array}
         sbatch -QW -d afterok:{array}_0,afternotok:{array} -a 2,5,4%1 --wrap 'exit $SLURM_ARRAY_TASK_ID'; echo $?
         sbatch -QW -d afterany:{array} --wrap 'kill -KILL $$'; echo $?"
    ));
    assert_eq!(status, "5\n1\n");
    assert!(site.wait(&never).starts_with("CANCELLED"));
}

fn a_job_requeues_itself_and_submits_another(site: &Site) {
    let job = site.submit(
        "-n 1 -o again.out --open-mode=append",
        "if [ -z \"$SLURM_RESTART_COUNT\" ]; then trap : TERM; scontrol requeuehold $SLURM_JOB_ID; echo requeued $?; exit 1; fi
         sbatch -QW --gres=gpu:1 -o child.out --wrap 'echo ${SLURM_NTASKS-none} ${SLURM_RESTART_COUNT-none}'",
    );
    let is_held = || site.run(&format!("squeue -h -j {job} -o %r")) == "JobHeldUser\n";
    site.until("the job is held", || {
        is_held() && site.read("again.out").contains("requeued 0")
    });
    site.run(&format!("scontrol release {job}"));
    assert_eq!(site.wait(&job), "COMPLETED|0:0");
    assert_eq!(site.read("child.out"), "none none\n");
}

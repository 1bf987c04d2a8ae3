//! What a job gets for its options, and what it waits for.

use super::Site;

fn until_state(site: &Site, job: &str, wanted: &str) {
    site.until(&format!("job {job} is {wanted}"), || {
        site.run(&format!("squeue -h -j {job} -o '%t %D %r'"))
            .trim()
            == wanted
    });
}

#[test]
fn jobs_get_the_nodes_cpus_and_memory_that_slurm_would_give() {
    let site = Site::start(2);
    let mib = site.run("sinfo -h -o %m");
    let seen = site.run(
        "sbatch -QW -o own --mem=0 --wrap 'nproc; srun nproc; echo $SLURM_MEM_PER_NODE'; cat own",
    );
    assert_eq!(seen, format!("1\n1\n{mib}"));
    let half = mib.trim().parse::<u64>().unwrap() / 2;
    let range = site.submit(&format!("-N1-4 --gres=gpu:1 --mem={half}"), "sleep 600");
    until_state(&site, &range, "R 2 None");
    let shown = site.run(&format!("scontrol show job -d {range}"));
    assert!(
        shown.contains("JOB_GRES=gpu:") && shown.matches(":1(IDX:").count() == 2,
        "{shown}"
    );
    let nodes = site.run(&format!(
        "srun -n2 --gpus-per-task=1 --mem={half} printenv SLURMD_NODENAME | sort"
    ));
    assert_eq!(nodes, "node-1\nnode-2\n");
    let all = site.submit("--mem=0", "true");
    until_state(&site, &all, "PD 1 Resources");
    site.run(&format!("scontrol update JobId={all} MinMemoryNode=200"));
    assert_eq!(site.wait(&all), "COMPLETED|0:0");
    site.attempt("sbatch --gpus=5 --wrap true")
        .refused(1, &["needs 3 nodes"])
        .unwrap();
}

#[test]
fn pending_jobs_and_elements_of_arrays_wait_for_what_they_name() {
    let site = Site::start(2);
    let first = site.submit("-a 0-4:2%1 --begin=now+1day -o %A_%a.out", "[ $SLURM_ARRAY_TASK_ID != 0 ] || { scancel $SLURM_JOB_ID; sleep 600; }; echo $SLURMD_NODENAME");
    until_state(&site, &first, "PD 1 BeginTime");
    let second = site.submit(&format!("-a 0,4 -d aftercorr:{first}"), "true");
    let last = site.submit(
        &format!("-d afterok:{first} -o last.out"),
        "echo $SLURM_NNODES",
    );
    let row = site.run(&format!(
        "set -e
         scontrol update JobId={last} Dependency=afterany:{first}:{second} NumNodes=2
         scontrol update JobId={first} ArrayTaskThrottle=2 ExcNodeList=node-1
         trainyard job explain {first} | grep 'begin time' >&2
         squeue -h -j {first} -o %i
         scontrol update JobId={first} StartTime=now+2"
    ));
    assert_eq!(row, format!("{first}_[0,2,4%2]\n"));
    assert_eq!(site.wait(&last), "COMPLETED|0:0");
    let states = site.run(&format!(
        "sacct -nXP -j {first},{second} -o State | cut -c1-3 | xargs"
    ));
    assert_eq!(states, "CAN COM COM CAN COM\n");
    assert_eq!(
        site.read(&format!("{first}_4.out")) + &site.read("last.out"),
        "node-2\n2\n"
    );
}

//! A site's old names, `sinfo` and `scontrol show`, for a user with one role and from inside a job.

use super::Site;

const SITE_FILE: &str = "
workspaces: [{name: team}, {name: other}]
clusters:
  - {name: lab/gpu, sharedWith: [team], jobLimits: {maxTime: P2D}}
  - {name: other/hidden}
users: [{name: ann, roles: ['contributor:team']}]
slurm:
  clusterName: hpc
  defaultPartition: batch
  accounts: {p123: team}
  partitions: {batch: lab/gpu}
  qos: {debug: low}
  features: {skylake: ''}
";

#[test]
fn old_names_work_for_a_user_and_for_a_job_without_the_submitters_files() {
    let site = Site::start(2);
    site.write("site.yaml", SITE_FILE);
    site.run(
        "trainyard apply -f site.yaml && trainyard export >export.yaml && trainyard user enforce",
    );
    assert_eq!(
        site.run("trainyard apply --prune -f export.yaml"),
        "nothing to change\n"
    );
    assert!(site.run("trainyard audit").contains("UpdateSlurmConfig"));
    let token = site.run("trainyard token create --user ann");
    let as_ann = |script: &str| {
        format!(
            "unset TRAINYARD_WORKSPACE; export TRAINYARD_TOKEN={}\n{script}",
            token.trim()
        )
    };

    let nodes = site.run(&as_ann("sinfo -hN -p gpu -o %N"));
    let drained = nodes.lines().last().unwrap();
    site.run(&format!("trainyard node drain -n {drained} --reason fans"));
    for (command, wanted) in [
        (
            "sinfo -h -o '%P %l %F'",
            "batch* 2-00:00:00 0/1/1/2\ngpu 2-00:00:00 0/1/1/2\n".to_owned(),
        ),
        ("sinfo -hR -o '%N %t %E'", format!("{drained} drain fans\n")),
        (
            "sacctmgr -nP -s list user $(id -un) format=account",
            "p123\nteam\n".to_owned(),
        ),
        (
            "scontrol show config | grep -c 'ClusterName *= hpc'",
            "1\n".to_owned(),
        ),
        (
            "scontrol -o show node | grep -c 'gres/gpu=2'",
            "2\n".to_owned(),
        ),
    ] {
        assert_eq!(site.run(&as_ann(command)), wanted, "{command}");
    }
    for (command, words) in [
        ("sbatch -p hidden --wrap true", "you can use batch, gpu"),
        ("sbatch -A lab --wrap true", "you can use p123, team"),
        ("sbatch -C nvme --wrap true", "Invalid feature"),
        (
            "scontrol update NodeName=n1 State=DRAIN",
            "trainyard node drain",
        ),
    ] {
        site.attempt(&as_ann(command)).refused(1, &[words]).unwrap();
    }

    site.write(
        "job.sh",
        "#!/bin/bash\n#SBATCH -A p123 -p batch -q debug -C skylake --gres=gpu:1 -o job.out\n\
         export TRAINYARD_CONFIG=/missing/config.toml HOME=/missing TRAINYARD_TOKEN=ty_expired TRAINYARD_WORKSPACE=other\n\
         echo $SLURM_CLUSTER_NAME $SLURM_JOB_ACCOUNT $SLURM_JOB_PARTITION $SLURM_JOB_QOS\n\
         sinfo -h -t mixed,allocated -p batch -o '%P %D'\n\
         squeue -h -u $(id -un) -o %j\n\
         sbatch --test-only --wrap true 2>/dev/null\n",
    );
    let finished = site.attempt(&as_ann("sbatch --wait job.sh"));
    assert_eq!(
        site.read("job.out"),
        "hpc p123 batch debug\nbatch* 1\njob.sh\n",
        "{}",
        finished.stderr
    );
    finished.success().unwrap();
}

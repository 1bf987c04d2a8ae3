//! How steps share their job: waiting for each other, and the GPUs that each task sees.

use super::Site;
use super::containers::run_job;

#[test]
fn a_step_waits_for_what_other_steps_hold() {
    let site = Site::start(2);
    let script = r#"
        hold() { srun -n1 "${@:2}" sh -c "touch $1; until [ -e go ]; do sleep .05; done" & until [ -e $1 ]; do sleep .05; done; }
        waits() { srun -n1 "${@:2}" sh -c "test -e go && echo $1" 2>$1.err & until grep -qs "hold the $1" $1.err; do sleep .05; done; }
        hold first --exclusive --mem=300M
        hold second --exact --mem=300M
        waits CPUs --exact --gres=none
        kill $!; wait $! || echo cancelled; rm CPUs.err
        srun -n1 --immediate true 2>/dev/null || echo busy
        srun -n1 --exact --overlap echo overlaps
        srun -n1 --mem=501M true 2>&1 | grep -c 'the job has 500'
        { waits GPUs; waits CPUs --exclusive --gres=none; waits memory --mem=300M --gres=none; touch go; wait; } | sort
        srun -n1 --exact srun --exact -w $SLURMD_NODENAME echo nested"#;
    assert_eq!(
        run_job(&site, "-N2 --gpus-per-node=2 --mem=500M", script),
        "cancelled\nbusy\noverlaps\n1\nCPUs\nGPUs\nmemory\nnested\n"
    );
}

#[test]
fn plain_steps_that_exceed_the_cpus_of_their_job_cause_one_warning() {
    let site = Site::start(1);
    let script = r#"
        for n in 1 2 3 4; do
            srun -n1 sh -c "echo up >&2; until [ -e go ]; do sleep .05; done" 2>$n.err &
            until grep -qsx up $n.err; do sleep .05; done
        done
        touch go; wait; grep -l 'warning: .*--exact' ?.err"#;
    assert_eq!(run_job(&site, "-n2", script), "3.err\n");
}

#[test]
fn tasks_see_the_gpus_of_their_binding() {
    let site = Site::start(2);
    let script = r#"
        show() { srun -l "$@" printenv CUDA_VISIBLE_DEVICES | sort | cut -d' ' -f2 | xargs; }
        show
        SLURM_GPU_BIND=map_gpu:1,0 show
        show --gpus-per-task=1 --gpu-bind=none
        show --gpu-bind=map_gpu:2 2>&1 | grep -c 'needs 3 GPUs'"#;
    assert_eq!(
        run_job(
            &site,
            "-N2 -n4 --gpus-per-node=2 --gpu-bind=single:1",
            script
        ),
        "0 1 0 1\n1 0 1 0\n0,1 0,1 0,1 0,1\n1\n"
    );
}

#[test]
fn a_binding_must_fit_its_job_but_not_every_step() {
    let site = Site::start(2);
    let refusal = site.run("! sbatch -G2 --gpu-bind=map_gpu:3 --wrap true 2>&1");
    assert!(refusal.contains("needs 4 GPUs on a node"), "{refusal}");
    let script = "srun -n1 --gpus=1 --gres=fpga printenv CUDA_VISIBLE_DEVICES 2>warnings; grep -c 'is ignored' warnings";
    assert_eq!(
        run_job(&site, "-n2 -G2 --gpu-bind=map_gpu:1,0", script),
        "0\n2\n"
    );
}

#[test]
#[ignore = "needs cgroup controllers"]
fn accounting_names_a_step_that_ran_out_of_memory() {
    let site = Site::start(1);
    let job = site.submit(
        "--mem=200M",
        "srun --overlap bash -c 'touch up; until [ -e over ]; do sleep 0.05; done; kill -9 $$' &
         until [ -e up ]; do sleep 0.05; done
         srun dd if=/dev/zero of=/dev/null bs=600M count=1
         touch over; wait; srun true",
    );
    site.wait(&job);
    let steps = format!("sacct -nP -j {job}.0,{job}.1,{job}.2 -o State,ExitCode");
    assert_eq!(
        site.run(&steps),
        "CANCELLED|0:9\nOUT_OF_MEMORY|0:125\nCOMPLETED|0:0\n"
    );
}

#[test]
fn nightly_nodes_that_are_held_for_a_user_do_not_stall() {
    let site = Site::start(4);
    site.run("trainyard cluster policy -n $(sinfo -ho %R) --stall-timeout 4s");
    site.submit("-J held --no-requeue", "sleep infinity");
    site.submit("-J held --no-requeue", "hostname\nsrun sleep 8h");
    site.submit("-J held --no-requeue", "sleep 900 &\ntail -f /dev/null");
    site.run("salloc -J held --no-shell");
    let _allocation = site.background("salloc -J held sleep 300");
    let _shell = site.background("sleep 300 | script -qc 'srun -J held --pty sh' /dev/null");
    let running = || site.run("squeue -h -t R -n held").lines().count();
    site.until("they run", || running() == 6);
    let hung = site.submit(
        "--no-requeue",
        "for n in $(seq 9); do echo step $n; sleep 1; done\nsleep 600",
    );
    assert_eq!(site.wait(&hung), "FAILED|1:0");
    assert_eq!(running(), 6);
    let jobs = site.run("trainyard job list -e slurm");
    assert!(!jobs.contains(" stalled "), "{jobs}");
    site.run("scancel -n held");
    site.until("they have ended", || site.run("squeue -h").is_empty());
}

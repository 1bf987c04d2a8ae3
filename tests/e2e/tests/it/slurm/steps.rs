//! The agents' side of steps: placement, input, background processes, stopping and bounds.

use super::Site;

/// How many files and KiB the agents keep for steps.
fn kept(site: &Site) -> (usize, u64) {
    let root = site.directory.parent().unwrap().display();
    let find = format!("find {root} -path '*/attempts/*step*' -type f -printf '%k\\n' || true");
    let sizes = site.run(&find);
    let sizes: Vec<u64> = sizes.lines().map(|it| it.parse().unwrap()).collect();
    (sizes.len(), sizes.iter().sum())
}

#[test]
fn steps_are_placed_fed_and_removed() {
    let site = Site::start(2);
    let script = r#"
        last=$(scontrol show hostnames | tail -n1)
        srun -N1 -w $last sh -c "test \$SLURMD_NODENAME = $last && echo \$SLURM_PROCID" | sort | xargs
        # A step of a step, from the other node.
        srun -N1 -n1 -w $last srun -N2 -n2 sh -c 'echo $SLURM_NODEID' | sort | xargs
        # The first task never reads.
        head -c 3000000 /dev/zero | srun sh -c '[ $SLURM_PROCID = 0 ] && until [ -e read ]; do sleep .05; done || { wc -c; touch read; }' | xargs
        for step in 1 2; do
            srun -N1 -n1 -w $last --gpus-per-task=1 sh -c 'echo $CUDA_VISIBLE_DEVICES >>gpus; until [ $(wc -l <gpus) = 2 ]; do sleep .05; done' &
        done
        wait; sort -u gpus | wc -l
        # The child of rank 0 outlives it, but not the step.
        srun -N1 -n2 sh -c 'if [ $SLURM_PROCID = 0 ]; then sleep 100 & echo $! >child; else sleep .3; until [ -s child ]; do sleep .05; done; kill -0 $(cat child) && echo alive; fi'
        kill -0 $(cat child) 2>/dev/null || echo gone
        srun -n1 no-such-program 2>/dev/null; echo $?
        srun -n100 true 2>&1 | grep -c 'needs 100 CPUs'
        srun -N1 -n1 -w $last sh -c 'echo $$ >task; exec sleep 100' &
        until [ -s task ]; do sleep .05; done
        kill -KILL $!
        while kill -0 $(cat task); do sleep .05; done 2>/dev/null
        touch idle; until [ -e go ]; do sleep .05; done
        srun -N2 -n2 sh -c 'trap "sleep .3; echo saved; exit 0" TERM; touch ready.$SLURM_PROCID; while :; do sleep .05; done' >last.out"#;
    let job = site.submit("-N2 -n4 --gpus-per-node=2 -o job.out -e job.err", script);
    let exists = |name: &str| site.directory.join(name).exists();
    site.until("the steps have run", || exists("idle"));
    let expected = "0 1 2 3\n0 1\n3000000 3000000 3000000\n2\nalive\ngone\n2\n1\n";
    assert_eq!(site.read("job.out"), expected, "{}", site.read("job.err"));
    site.until("only the history is left", || kept(&site).0 == 1);

    site.write("go", "");
    site.until("the tasks run", || exists("ready.0") && exists("ready.1"));
    site.run(&format!("scancel {job}"));
    assert!(site.wait(&job).starts_with("CANCELLED"));
    assert_eq!(site.read("last.out"), "saved\nsaved\n");
    let steps = site.run(&format!("sacct -nP -j {job} -o JobID,ExitCode"));
    assert!(steps.contains(&format!("{job}.8|0:9\n")), "{steps}");
    assert!(steps.contains(&format!("{job}.9|0:0\n")), "{steps}");
}

#[test]
fn steps_wait_for_gpus_and_inherit_limits_and_the_script_stays_private() {
    let site = Site::start(1);
    let script = r#"
        for step in 1 2 3 4; do
            srun --gpus=1 sh -c 'mkdir "gpu-$CUDA_VISIBLE_DEVICES" && sleep .3 && rmdir "gpu-$CUDA_VISIBLE_DEVICES" && echo alone' &
        done
        wait
        srun --gpus=2 sh -c 'touch held; until [ -e shared ]; do sleep .05; done' &
        until [ -e held ]; do sleep .05; done
        srun --gpus=1 --overlap touch shared
        ulimit -Sn 1000
        srun sh -c 'ulimit -n; env | grep -c SLURM_RLIMIT'
        touch idle; until [ -e go ]; do sleep .05; done"#;
    let job = site.submit("--gpus=2 -o job.out -e job.err", script);
    site.until("the steps have run", || {
        site.directory.join("idle").exists()
    });
    let expected = "alone\nalone\nalone\nalone\n1000\n0\n";
    assert_eq!(site.read("job.out"), expected, "{}", site.read("job.err"));

    let list = format!("trainyard job file list -n {job} -d workdir");
    assert!(site.run(&list).contains("slurm_script"));
    let token = site.run(
        "trainyard user create -n ann --grant reader:lab >&2 && trainyard token create --user ann",
    );
    let reader = site.attempt(&format!("TRAINYARD_TOKEN={} {list}", token.trim()));
    reader.refused(1, &["ann"]).unwrap();
    site.write("go", "");
    assert_eq!(site.wait(&job), "COMPLETED|0:0");

    let literal = site.attempt("sbatch -o '~/logs/%j.out' --wrap true");
    literal.refused(1, &["not expanded"]).unwrap();
}

#[test]
fn nightly_output_and_input_of_steps_take_bounded_space() {
    let site = Site::start(2);
    let script = r#"
        srun sh -c 'yes $(seq 100) | head -c 120M' | { until [ -e go ]; do sleep .1; done; wc -c; }
        head -c 70M /dev/zero | srun sh -c '[ $SLURM_PROCID = 0 ] && until [ -e read ]; do sleep .1; done || { wc -c; touch read; }'
        for step in $(seq 70); do srun true; done"#;
    let job = site.submit("-N2 -o job.out -e job.err", script);
    site.until("the spools are full", || kept(&site).1 >= 128 << 10);
    std::thread::sleep(std::time::Duration::from_secs(1));
    assert!(kept(&site).1 < 220 << 10, "{:?}", kept(&site));
    site.write("go", "");
    for lines in [1, 2] {
        let has_counted = || site.read("job.out").lines().count() >= lines;
        site.until("the bytes are counted", has_counted);
    }
    assert_eq!(site.wait(&job), "COMPLETED|0:0");
    assert_eq!(site.read("job.out"), "251658240\n73400320\n");
    assert!(site.read("job.err").contains("stdin was closed early"));
    assert_eq!(kept(&site).0, 0);
    let steps = site.run(&format!("sacct -nP -j {job} -o JobID"));
    assert!(steps.ends_with(&format!("{job}.71\n")), "{steps}");
}

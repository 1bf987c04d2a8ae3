//! Steps and scripts in podman containers, with the options of pyxis.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use trainyard_e2e::cluster::WORKSPACE;
use trainyard_e2e::output;

use super::Site;
use crate::containers::Image;

/// An image without bash, whose working directory is `/etc`.
fn image(name: &str) -> Image {
    let image = format!("localhost/trainyard-test-{name}:{}", std::process::id());
    let program = concat!(env!("CARGO_MANIFEST_DIR"), "/../data/frameworks/make-image");
    let mut command = Command::new(program);
    command
        .env("IMAGE_ENV", "KEPT=image SLURM_PROCID=9 PYTORCH_VERSION=2")
        .env(
            "IMAGE_ENTRYPOINT",
            r#"["/bin/sh", "-c", "echo entered $SLURM_PROCID; exec \"$@\"", "sh"]"#,
        )
        .env("IMAGE_WORKDIR", "/etc");
    output(command.args([&image, "/bin/sh", "/bin/cat", "/bin/sleep"])).unwrap();
    Image(image)
}

pub(super) fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is missing in\n{text}");
    }
}

/// Runs a script that must succeed, and returns its output.
pub(super) fn run_job(site: &Site, options: &str, script: &str) -> String {
    let job = site.submit(&format!("-o job.out {options}"), script);
    assert_eq!(site.wait(&job), "COMPLETED|0:0", "{}", site.read("job.out"));
    site.read("job.out")
}

#[test]
fn steps_run_in_a_named_container_with_their_own_mounts() {
    let (image, site) = (image("steps"), Site::start(2));
    site.run("mkdir -p data/sub out closed/open; echo input >data/file; echo single >single");
    fs::set_permissions(
        site.directory.join("closed"),
        fs::Permissions::from_mode(0o700),
    )
    .unwrap();
    let script = r#"export FROM_IMAGE=caller KEPT=caller OTHER=caller
        srun -N1 sh -c 'echo shared >/dev/shm/$SLURM_JOB_ID'
        srun -n4 -O --container-image=IMAGE --container-name=a --container-env=KEPT \
            sh -c 'echo $SLURMD_NODENAME >/tmp/kept; echo "$SLURM_PROCID: $PWD $FROM_IMAGE $KEPT $OTHER $CUDA_VISIBLE_DEVICES"'
        echo NCCL_SOCKET_IFNAME=fast0 >nccl.conf
        NCCL_CONF_FILE=/w/nccl.conf srun --container-name=a --container-mounts=.:/w \
            sh -c 'echo "rank $RANK of $WORLD_SIZE at $MASTER_ADDR by ${NCCL_SOCKET_IFNAME-the file}"'
        srun --container-name=a --container-workdir=/data --container-mounts=./out:/data/sub,./data:/data:ro,./single:/etc/new/file \
            sh -c 'echo $(cat /tmp/kept file /etc/new/file) $(cat /etc/os-release) >sub/$SLURM_NODEID; echo >new' 2>&1
        first="srun -N1 -w $SLURMD_NODENAME --container-name=a"
        $first sh -c 'cat /data/file /dev/shm/$SLURM_JOB_ID; cat /etc/hosts >/data/sub/hosts'
        cmp /etc/hosts out/hosts && echo same names
        $first --container-entrypoint sh -c 'echo "$0"' 'two $words'
        srun --container-name=b sh -c 'echo RAN' || echo no name
        srun --container-image=./a.sqsh sh -c 'echo RAN' || echo no file
        $first bash -c 'echo RAN' || echo no program
        $first --container-mounts=./closed/open:/a sh -c 'echo RAN' || echo refused"#;
    let text = run_job(
        &site,
        "-N2 --gpus-per-node=1",
        &script.replace("IMAGE --", &format!("{} --", image.0)),
    );
    assert_contains(
        &text,
        &[
            "0: /etc yes caller caller 0\n",
            "3: /etc yes caller caller 0\n",
            "rank 1 of 2 at node-",
            " by the file\n",
            "new: Read-only file system",
            "input\nshared\nsame names\n",
            "closed/open: Permission denied",
            "refused\n",
            "entered 0\ntwo $words\n",
            "no container named b",
            "no name\n",
            "a.sqsh needs enroot",
            "no file\n",
            "no program\n",
        ],
    );
    assert!(!text.contains("RAN"), "{text}");
    assert_eq!(text.matches("entered").count(), 1, "{text}");
    let written = [site.read("out/0"), site.read("out/1")].concat();
    let expected = |node| format!("{node} input single PRETTY_NAME=\"an image for tests\"\n");
    assert_contains(&written, &[&expected("node-1"), &expected("node-2")]);
    assert_eq!(site.run("ls -A data/sub"), "");
    for (command, rest) in [("sbatch", "--wrap true"), ("srun", "true")] {
        let line = format!("! {command} --container-image=./a.sqsh {rest} 2>&1");
        assert_contains(
            &site.run(&line),
            &["every node that could run the job refuses", "needs enroot"],
        );
    }
    assert_eq!(image.containers(), 0);
}

#[test]
fn nightly_containers_of_steps_survive_an_agent_restart_and_are_removed() {
    let (image, mut site) = (image("step-restart"), Site::start(1));
    let script = r#"srun --container-image=IMAGE --container-name=a sh -c 'echo named >/tmp/kept'
        srun --container-image=IMAGE --container-mounts=.:/w \
            sh -c 'echo unnamed >/tmp/kept; echo >/w/started; until [ -e /w/go ]; do sleep 0.1; done; cat /tmp/kept'
        srun --container-name=a cat /tmp/kept
        srun --container-image=IMAGE cat /tmp/kept || echo fresh
        srun --container-image=localhost#no-such-image sh -c 'echo RAN' || echo no image
        echo finished; sleep 1000"#;
    let job = site.submit("-o job.out", &script.replace("IMAGE", &image.0));
    site.until("the step runs", || !site.read("started").is_empty());
    let agent = &mut site.cluster.node("node-1").daemon;
    agent.kill().unwrap();
    agent.start().unwrap();
    site.cluster.wait_ready().unwrap();
    std::thread::sleep(std::time::Duration::from_secs(2));
    assert_eq!(image.containers(), 2);
    site.write("go", "");
    // The script's output reaches its file through the node's relay, after a delay.
    site.until("the steps have run", || {
        site.read("job.out").contains("finished\n")
    });
    let text = site.read("job.out");
    assert_contains(
        &text,
        &[
            "unnamed\nnamed\n",
            "fresh\n",
            "cannot run a container of localhost/no-such-image",
            "no image\n",
        ],
    );
    assert!(!text.contains("RAN"), "{text}");
    site.until("only the named container is left", || {
        image.containers() == 1
    });
    site.run(&format!("scancel {job}"));
    assert!(site.wait(&job).starts_with("CANCELLED"));
    assert_eq!(image.containers(), 0);
}

#[test]
fn nightly_a_script_runs_in_its_container_and_starts_steps_there() {
    let (image, site) = (image("script"), Site::start(2));
    let binding = format!("bound={}", image.0);
    for binding in [binding.as_str(), "native=host"] {
        let update = [
            "workspace",
            "update",
            "-n",
            WORKSPACE,
            "--bind-image",
            binding,
        ];
        site.cluster.command(update).unwrap();
    }
    site.write(
        "inside.sh",
        r#"#!/bin/sh
#SBATCH -N2 -o job.out --container-image=bound --container-mounts=.:/w --container-name=job
echo "script: $PWD $FROM_IMAGE $(cat os-release)"
echo kept >/tmp/kept; cd /w; export FROM_IMAGE=changed
srun sh -c 'echo "step $SLURM_PROCID: $PWD $FROM_IMAGE $(cat /etc/os-release)"'
srun -N1 -w $SLURMD_NODENAME --container-name=job cat /tmp/kept
srun -N1 -w $SLURMD_NODENAME --container-image=bound cat /tmp/kept || echo separate
"#,
    );
    site.run("sbatch --wait inside.sh || { cat job.out; sacct; false; } >&2");
    assert_contains(
        &site.read("job.out"),
        &[
            "script: /etc yes PRETTY_NAME=\"an image for tests\"\n",
            "step 0: /w changed PRETTY_NAME=\"an image for tests\"\n",
            "step 1: /w changed PRETTY_NAME=\"an image for tests\"\n",
            "\nkept\n",
            "separate\n",
        ],
    );
    // Outside a job too. No mount may hide the job's own directory or replace the image.
    let alone = site.run("srun --container-image=bound cat os-release");
    assert_eq!(alone, "PRETTY_NAME=\"an image for tests\"\n");
    site.run("sbatch -W -o entered.out --container-image=bound --container-entrypoint --wrap 'echo script'");
    let entered = site.read("entered.out");
    assert!(entered.ends_with("entered 0\nscript\n"), "{entered}");
    let script = r#"srun --container-image=native bash -c 'echo on the host'
        srun --container-image=native --container-mounts=.:/w true
        srun --container-image=bound --container-mounts=.:${TRAINYARD_STEP_SOCKET%/*/*} sh -c 'echo RAN' || echo hidden"#;
    let text = run_job(&site, "", script);
    assert_contains(
        &text,
        &[
            "on the host\n",
            "binds native to the host",
            "which the job needs",
            "hidden\n",
        ],
    );
    assert_eq!(image.containers(), 0);
}

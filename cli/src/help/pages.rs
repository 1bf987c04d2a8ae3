//! The examples and groups of the help pages. A command or an option that no group names is still
//! listed.

/// A heading, and the names of its subcommands or long options, separated by spaces.
pub(super) type Group = (&'static str, &'static str);

/// What is added to the help of one command.
pub(super) struct Page {
    pub(super) path: &'static str,
    pub(super) examples: &'static [&'static str],
    pub(super) commands: &'static [Group],
    pub(super) options: &'static [Group],
}

const JOB_OPTIONS: &[Group] = &[
    ("Resources", "gpus nodes cpus memory time"),
    (
        "Code and environment",
        "here no-here context directory image venv no-venv setup env env-file secret set",
    ),
    ("Distributed training", "torchrun mpi each-node"),
    (
        "Job arrays (parameter sweeps)",
        "param sweep-mode max-running max-failures cancel-running samples seed",
    ),
    (
        "Queue and notifications",
        "try priority begin depends-on singleton notify notify-to",
    ),
    ("Choice of nodes", "gpu-model gpu-memory node-label exclude"),
    (
        "Retries and hangs",
        "max-retries retry-on stall-timeout progress-file progress-pattern fail-on-nan",
    ),
    (
        "Stopping",
        "max-wall-clock-time warning-time warning-signal stop-signal stop-grace-time",
    ),
    (
        "Storage",
        "mount output-storage no-output-storage context-storage unpack-on logs",
    ),
    (
        "Credentials",
        "credential no-registry-login registry-password-file",
    ),
    (
        "Mounts as in Azure Batch AI",
        "nfs nfs-mount-path afs-name afs-mount-path bfs-name bfs-mount-path storage-account-name",
    ),
];

const WORKSPACE_OPTIONS: &[Group] = &[
    (
        "Storage and images",
        "bind-storage unbind-storage bind-image unbind-image",
    ),
    (
        "Administration",
        "keep-jobs-for keep-jobs weight guaranteed-nodes allow-root",
    ),
];

const SSH_EXAMPLES: &[&str] = &[
    "trainyard ssh-config train >>~/.ssh/config",
    "ssh train",
    "rsync -a src/ train:src/",
];

pub(super) const PAGES: &[Page] = &[
    Page {
        path: "trainyard",
        examples: &[
            "trainyard run --gpus 1 -- python train.py  # run a script on one GPU",
            "trainyard ps                               # list your jobs",
            "trainyard logs train-1 --follow",
            "trainyard job explain train-1              # why it waits, or why it failed",
            "trainyard cancel train-1",
            "trainyard dev                              # try Trainyard on this machine",
        ],
        commands: &[
            (
                "Daily use",
                "run ps logs cancel job experiment file ssh-config notification usage",
            ),
            ("Setup", "login logout config token completion dev private"),
            (
                "Administration of machines",
                "status events node node-class cluster file-server pause resume",
            ),
            (
                "Administration of teams",
                "workspace user group trusted-host apply export audit",
            ),
            (
                "Administration of schedulers",
                "member cert backup support-bundle",
            ),
        ],
        options: &[],
    },
    Page {
        path: "trainyard run",
        examples: &[
            "trainyard run --gpus 1 -- python train.py --lr 0.1",
            "trainyard run --gpus 1 --time 2h --context . -- python train.py",
            "trainyard run --nodes 2 --torchrun -- python train.py",
            "trainyard run --gpus 1 -it            # an interactive shell",
            "trainyard run -- 'nvidia-smi | head'  # bash runs a single argument with spaces",
        ],
        commands: &[],
        options: JOB_OPTIONS,
    },
    Page {
        path: "trainyard logs",
        examples: &[
            "trainyard logs --follow  # your latest job",
            "trainyard logs train-1 --tail 20 --grep loss",
        ],
        commands: &[],
        options: &[],
    },
    Page {
        path: "trainyard cancel",
        examples: &[
            "trainyard cancel train-1 train-2",
            "trainyard cancel --filter 'state = queued'",
        ],
        commands: &[],
        options: &[],
    },
    Page {
        path: "trainyard ssh-config",
        examples: SSH_EXAMPLES,
        commands: &[],
        options: &[],
    },
    Page {
        path: "trainyard job ssh-config",
        examples: SSH_EXAMPLES,
        commands: &[],
        options: &[],
    },
    Page {
        path: "trainyard job",
        examples: &[
            "trainyard job create train -f job.yaml --follow",
            "trainyard job explain train",
            "trainyard job update train --time 12h",
        ],
        commands: &[
            ("Submit", "create validate retry"),
            (
                "Inspect",
                "list show logs explain wait top stacks file export",
            ),
            ("Change", "cancel update hold release requeue signal delete"),
            ("Work inside a running job", "shell exec forward ssh-config"),
        ],
        options: &[],
    },
    Page {
        path: "trainyard job create",
        examples: &[
            "trainyard job create train -f job.yaml --follow",
            "trainyard job create large -f job.yaml --nodes 4 --time 12h",
            "trainyard job create rate -f job.yaml --param RATE=0.1,0.01",
        ],
        commands: &[],
        options: JOB_OPTIONS,
    },
    Page {
        path: "trainyard job list",
        examples: &[
            "trainyard job list --watch",
            "trainyard job list --filter 'state = failed'",
        ],
        commands: &[],
        options: &[],
    },
    Page {
        path: "trainyard job update",
        examples: &[
            "trainyard job update train --time 12h --priority high",
            "trainyard job update sweep --max-running 4",
        ],
        commands: &[],
        options: &[
            (
                "Limits",
                "time max-wall-clock-time max-retries stop-grace-time stall-timeout max-running",
            ),
            ("Queue", "priority cluster begin depends-on singleton"),
            ("Nodes", "nodes memory exclude only-nodes"),
        ],
    },
    Page {
        path: "trainyard node",
        examples: &[
            "trainyard node list",
            "trainyard node drain 'gpu[01-04]'",
            "trainyard node test gpu01",
        ],
        commands: &[
            ("Daily use", "list show top"),
            (
                "Maintenance",
                "drain undrain reboot reserve release test exec",
            ),
            ("After a fault", "retry accept lost"),
            ("Add and remove nodes", "token delete"),
        ],
        options: &[],
    },
    Page {
        path: "trainyard node test",
        examples: &[
            "trainyard node test 'gpu[01-04]'",
            "trainyard node test --all --min-bandwidth 100",
            "trainyard node test gpu01 --full --report report.json",
        ],
        commands: &[],
        options: &[("Nodes to test", "name filter cluster workspace all")],
    },
    Page {
        path: "trainyard cluster",
        examples: &[
            "trainyard cluster show gpu  # its nodes and its queue",
            "trainyard cluster resize gpu --target 8",
        ],
        commands: &[
            ("Daily use", "list show node"),
            (
                "Administration",
                "create update resize auto-scale policy share unshare delete",
            ),
        ],
        options: &[],
    },
    Page {
        path: "trainyard cluster create",
        examples: &[
            "trainyard cluster create gpu -w demo --target 4",
            "trainyard cluster create gpu -w demo --min 0 --max 8",
        ],
        commands: &[],
        options: &[
            ("Size", "target min max initial idle-time"),
            ("Choice of nodes", "vm-size image vm-priority"),
            (
                "Setup of nodes",
                "interface user-name nfs nfs-mount-path setup-task setup-task-output",
            ),
        ],
    },
    Page {
        path: "trainyard cluster update",
        examples: &[
            "trainyard cluster update gpu --default-time 12h --max-time 3d",
            "trainyard cluster update gpu --idle-timeout 2h",
        ],
        commands: &[],
        options: &[],
    },
    Page {
        path: "trainyard workspace create",
        examples: &["trainyard workspace create demo --bind-storage files=hostPath:/srv/files"],
        commands: &[],
        options: WORKSPACE_OPTIONS,
    },
    Page {
        path: "trainyard workspace update",
        examples: &["trainyard workspace update demo --keep-jobs-for 90d"],
        commands: &[],
        options: WORKSPACE_OPTIONS,
    },
    Page {
        path: "trainyard file-server create",
        examples: &[
            "trainyard file-server create data --address nas --export /data",
            "trainyard file-server create data --managed --node gpu01",
        ],
        commands: &[],
        options: &[
            ("An existing server", "address export"),
            (
                "A managed server",
                "managed node directory vm-size disk-size disk-count",
            ),
        ],
    },
    Page {
        path: "trainyard usage quota set",
        examples: &[
            "trainyard usage quota set -w demo --gpu-hours 5000 --period 30d",
            "trainyard usage quota set -w demo --each-user --gpus 8",
        ],
        commands: &[],
        options: &[],
    },
    Page {
        path: "trainyard user",
        examples: &[
            "trainyard user show  # who you are",
            "trainyard user invite ben --grant contributor:demo",
        ],
        commands: &[
            ("Daily use", "show"),
            (
                "Administration",
                "list invite create update link suspend resume delete enforce",
            ),
        ],
        options: &[],
    },
];

/// The options that `trainyard run -h` shows.
pub(super) const DAILY_OPTIONS: &str = "name experiment detach continue new gpus nodes time here context image setup env torchrun param try depends-on";

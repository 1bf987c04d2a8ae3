//! The options that `sbatch`, `srun` and `salloc` have in common.

use crate::getopt::Opt;

const NO_TOPOLOGY: &str =
    "nodes are chosen by their number of CPUs; use --cpus-per-task or --constraint";
const NO_FREQUENCY: &str = "jobs cannot change clock frequencies";
const OWN_PLACEMENT: &str = "the scheduler always chooses nodes that are close to each other";
const USE_QOS: &str = "choose a priority with --qos";
const USE_IMAGE: &str = "use --container-image";
const OWN_USER: &str = "jobs run as the user who submits them; submit the job as that user";
const NO_BUFFERS: &str = "there are no burst buffers; copy the data in the script";

#[rustfmt::skip]
pub(crate) const OPTIONS: &[Opt] = &[
    // The job is created in its experiment `slurm`, with the name `job-ID`.
    Opt::value("account", "NAME").short('A').env(&["ACCOUNT"]).works("Workspace, or an alias of one"),
    Opt::value("partition", "NAME,...").short('p').env(&["PARTITION"]).works("Cluster or alias; the job starts in the first that has room"),
    // Another name causes a warning.
    Opt::value("qos", "NAME").short('q').env(&["QOS"]).works("Priority: low, normal, high, or an alias"),
    Opt::value("clusters", "NAME").short('M').aliases(&["cluster"]).env(&["CLUSTERS"]).works("Only all, or the name of this installation"),
    // At most 1,024 bytes.
    Opt::value("job-name", "NAME").short('J').env(&["JOB_NAME"]).works("Name of the job"),
    // At most 1,024 bytes.
    Opt::value("comment", "TEXT").works("Any text"),
    // Also `M:S`, `D-H:M` and `D-H:M:S`, rounded up to minutes. `0` and `UNLIMITED` mean the
    // partition's maximum.
    Opt::value("time", "TIME").short('t').env(&["TIMELIMIT"]).works("Time limit: MINUTES, HH:MM:SS, DAYS-HH or UNLIMITED"),
    // Default: the current directory.
    Opt::value("chdir", "PATH").short('D').works("Working directory"),
    // `ALL` (default) passes on your environment, and `ALL,A=1` adds to it. `A=1,B` and `NONE`
    // start from a login's environment, and `NIL` from an empty one. Steps inherit the choice.
    Opt::value("export", "ALL|NONE|NAME[=VALUE],...").env(&["EXPORT", "EXPORT_ENV"]).works("Environment variables to pass on"),
    // The others are `AS`, `CORE`, `CPU`, `DATA`, `FSIZE`, `MEMLOCK` and `NPROC`, and no value
    // means `ALL`. The node's hard limits apply. Default: `CORE,STACK`, and `ALL` for `srun` on a
    // node of its job.
    Opt::optional("propagate", "LIMIT,...").works("Soft resource limits to pass on: ALL, NONE, STACK, NOFILE, ..."),
    // With a range such as `2-4` or `-4`, the job gets as many as are free.
    Opt::value("nodes", "N[-MAX]").short('N').works("Number of nodes"),
    Opt::flag("use-min-nodes").works("Prefer the fewest nodes of a range to the most"),
    // It applies to a new job, which gets `SLURM_JOB_SEGMENT_SIZE`, and not to a step.
    Opt::value("segment", "N").env(&["SEGMENT_SIZE"]).works("Keep each N consecutive nodes in one topology domain"),
    // Default: one on each node.
    Opt::value("ntasks", "N").short('n').works("Number of tasks"),
    Opt::value("ntasks-per-node", "N").aliases(&["tasks-per-node"]).works("Tasks on each node"),
    Opt::value("ntasks-per-gpu", "N").works("Tasks for each GPU"),
    // Default: one, or the cluster's CPUs per GPU if that is more. The job sees only its own CPUs.
    Opt::value("cpus-per-task", "N").short('c').works("CPUs for each task"),
    Opt::value("cpus-per-gpu", "N").env(&["CPUS_PER_GPU"]).works("CPUs for each GPU"),
    Opt::value("mincpus", "N").works("Minimum number of CPUs on each node"),
    Opt::flag("overcommit").short('O').env(&["OVERCOMMIT"]).works("Allow more tasks than CPUs"),
    // Default: `block`. What follows a `:` has no effect.
    Opt::value("distribution", "block|cyclic").short('m').env(&["DISTRIBUTION"]).works("How ranks are assigned to nodes"),
    // Default: the cluster's memory per GPU, or else no reservation.
    Opt::value("mem", "SIZE").env(&["MEM_PER_NODE"]).works("Memory on each node, in MiB or with K, M, G or T; 0 means all"),
    Opt::value("mem-per-cpu", "SIZE").env(&["MEM_PER_CPU"]).works("Memory for each CPU"),
    Opt::value("mem-per-gpu", "SIZE").env(&["MEM_PER_GPU"]).works("Memory for each GPU"),
    // All have one type. Default: none. Other resources need an alias, and are not counted.
    Opt::value("gres", "gpu[:TYPE][:N]").env(&["GRES"]).works("GPUs on each node"),
    Opt::value("gpus", "[TYPE:]N").short('G').env(&["GPUS"]).works("GPUs of the whole job"),
    Opt::value("gpus-per-node", "[TYPE:]N").env(&["GPUS_PER_NODE"]).works("GPUs on each node"),
    Opt::value("gpus-per-task", "[TYPE:]N").env(&["GPUS_PER_TASK"]).works("GPUs for each task"),
    // Indexes count from the step's first GPU on the node, as in `map_gpu:1,0*2` or
    // `mask_gpu:0x3,0xc`. `closest` acts as `none`, and it and `verbose` cause a warning. Steps
    // inherit the value of `sbatch` or `salloc`.
    Opt::value("gpu-bind", "TYPE").env(&["GPU_BIND"]).works("GPUs that each task sees: none, single:N, per_task:N, map_gpu:LIST, mask_gpu:LIST"),
    // The values `user`, `mcs` and `topo` do the same.
    Opt::optional("exclusive", "user").env(&["EXCLUSIVE"]).works("Take whole nodes"),
    Opt::flag("oversubscribe").short('s').works("Share nodes with other jobs (default)"),
    // GPU models and aliases work too. Counts and brackets are refused.
    Opt::value("constraint", "FEATURES").short('C').env(&["CONSTRAINT"]).works("Labels that the nodes must have: a&b, a|b, a&(b|c)"),
    // A host list, or a file that contains one. The job uses only these nodes, and all of them
    // unless `--nodes` asks for fewer. A list with too few nodes is refused.
    Opt::value("nodelist", "NODES").short('w').works("Nodes to use"),
    Opt::value("nodefile", "PATH").short('F').works("File that lists the nodes to use"),
    // A host list, or a file that contains one.
    Opt::value("exclude", "NODES").short('x').works("Nodes not to use"),
    // Jobs use the nodes that are reserved for their workspace automatically.
    Opt::value("reservation", "NAME").env(&["RESERVATION"]).works("A reservation for which the site has an alias"),
    Opt::value("licenses", "NAME[:N],...").short('L').works("Licences for which the site has aliases; they are not counted"),
    // Times are local. `22:00`, `midnight` and `05/17` mean their next occurrence.
    Opt::value("begin", "TIME").short('b').works("Start no earlier than this: 22:00, tomorrow, now+2hours, 2031-05-17T08:30"),
    // Name jobs, arrays or elements of the same account. With `aftercorr`, each element waits for
    // the success of the element with its index, which must exist. `+MINUTES` and `?` are refused.
    Opt::value("dependency", "TYPE:JOB,...").short('d').works("Wait for other jobs: after, afterok, afternotok, afterany, aftercorr, singleton"),
    Opt::flag("hold").short('H').works("Keep the job pending until scontrol release"),
    // Default: 60 seconds.
    Opt::value("signal", "[B:]SIGNAL[@SECONDS]").env(&["SIGNAL"]).works("Signal the tasks, or with B: the script, before the time limit"),
    // `TIME_LIMIT` reports at 99% of the limit. If the site cannot deliver the messages, the job is
    // submitted with a warning.
    Opt::value("mail-type", "TYPE,...").works("Events to report: BEGIN, END, FAIL, REQUEUE, ALL, TIME_LIMIT_90, ..."),
    // Addresses, subscriptions, or user names at the site's `default_email_domain`.
    Opt::value("mail-user", "ADDRESS,...").works("Recipients of those reports"),
    // Default: `contributor`. `srun` refuses it in a job.
    Opt::value("credential", "contributor|reader|none").env(&["CREDENTIAL"]).works("What the job's own credential allows; Slurm has no such option"),
    Opt::flag("quiet").short('Q').works("Print no informational messages"),

    Opt::value("acctg-freq", "").no_effect(),
    Opt::value("delay-boot", "").no_effect(),
    // A CPU is a hardware thread, and tasks are not bound to cores.
    Opt::value("gres-flags", "").no_effect(),
    // A CPU is a hardware thread, and tasks are not bound to cores.
    Opt::value("hint", "").no_effect(),
    // A CPU is a hardware thread, and tasks are not bound to cores.
    Opt::value("ntasks-per-core", "").no_effect(),
    // A CPU is a hardware thread, and tasks are not bound to cores.
    Opt::value("threads-per-core", "").no_effect(),
    // The job gets its whole time limit.
    Opt::value("time-min", "").no_effect(),
    Opt::value("tmp", "").no_effect(),
    Opt::flag("stepmgr").no_effect(),
    Opt::flag("verbose").short('v').no_effect(),
    // This is always the case.
    Opt::value("wait-all-nodes", "").no_effect(),
    Opt::value("wckey", "").no_effect(),

    Opt::value("cores-per-socket", "").warns(NO_TOPOLOGY),
    Opt::value("sockets-per-node", "").warns(NO_TOPOLOGY),
    Opt::value("extra-node-info", "").short('B').warns(NO_TOPOLOGY),
    Opt::value("core-spec", "").short('S').warns(NO_TOPOLOGY),
    Opt::value("thread-spec", "").warns(NO_TOPOLOGY),
    Opt::value("ntasks-per-socket", "").warns("tasks are not bound to sockets; use --ntasks-per-node"),
    Opt::value("mem-bind", "").aliases(&["mem_bind"]).warns("the memory of single tasks is not bound"),
    Opt::value("tres-bind", "").warns("use --gpu-bind"),
    Opt::value("cpu-freq", "").warns(NO_FREQUENCY),
    Opt::value("gpu-freq", "").warns(NO_FREQUENCY),
    Opt::value("power", "").warns(NO_FREQUENCY),
    Opt::flag("contiguous").warns(OWN_PLACEMENT),
    Opt::value("switches", "").warns(OWN_PLACEMENT),
    Opt::flag("consolidate-segments").warns(OWN_PLACEMENT),
    Opt::flag("spread-segments").warns(OWN_PLACEMENT),
    Opt::flag("spread-job").warns("the job gets the fewest nodes that fit; use --nodes"),
    Opt::value("network", "").warns("jobs use the network of their nodes as it is"),
    Opt::optional("resv-ports", "").warns("no ports are reserved"),
    Opt::value("prefer", "").warns("features can only be required; use --constraint"),
    Opt::value("cluster-constraint", "").warns("there is no federation; use --partition"),
    Opt::value("extra", "").warns("use --comment for text, and --constraint to choose nodes"),
    Opt::value("mcs-label", "").warns("use --exclusive to keep other jobs off the nodes"),
    Opt::optional("nice", "").warns(USE_QOS),
    Opt::value("priority", "").warns(USE_QOS),
    Opt::optional("no-kill", "").short('k').warns("a job that loses a node is stopped"),
    Opt::optional("oom-kill-step", "").warns("use srun --kill-on-bad-exit"),
    Opt::optional("x11", "").warns("X11 is not forwarded; use trainyard job forward for a web interface"),
    Opt::value("profile", "").warns("usage is always recorded; see trainyard job top --history"),

    Opt::value("deadline", "").refused("use --time, and cancel the job if it starts too late"),
    Opt::value("bb", "").refused(NO_BUFFERS),
    Opt::value("bbf", "").refused(NO_BUFFERS),
    Opt::value("uid", "").refused(OWN_USER),
    Opt::value("gid", "").refused(OWN_USER),
    Opt::flag("reboot").refused("ask an operator to run trainyard node reboot"),
    Opt::value("gpus-per-socket", "").refused("use --gpus-per-node"),
    Opt::value("tres-per-task", "").refused("use --cpus-per-task and --gpus-per-task"),
    Opt::value("container", "").refused(USE_IMAGE),
    Opt::value("container-id", "").refused("use --container-name"),
    Opt::value("environment", "").refused(USE_IMAGE),
    Opt::value("image", "").refused(USE_IMAGE),
    Opt::value("module", "").refused("run module load in the script, or use --container-image"),
];

/// Options of `sbatch` and `srun`.
#[rustfmt::skip]
pub(crate) const FILE_OPTIONS: &[Opt] = &[
    // A pattern relative to the working directory, or `none`. Default for `sbatch`: `slurm-%j.out`,
    // or `slurm-%A_%a.out` in an array. `srun` also takes `all`, or a rank whose output alone is
    // shown. The nodes write its files with `%t`, `%n` or `%N`; `srun` writes other files, and all
    // files with `--label`.
    Opt::value("output", "PATTERN").short('o').env(&["OUTPUT"]).works("File for stdout, and for stderr unless --error is given"),
    Opt::value("error", "PATTERN").short('e').env(&["ERROR"]).works("File for stderr"),
    // `srun` also takes a rank, `none`, or `all` (default), which copies stdin to every task.
    Opt::value("input", "PATTERN").short('i').env(&["INPUT"]).works("File for stdin"),
    // Default: `truncate`, also after a requeue.
    Opt::value("open-mode", "append|truncate").env(&["OPEN_MODE"]).works("How existing output files are opened"),
];

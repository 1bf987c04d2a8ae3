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
    Opt::value("account", "NAME").short('A').env(&["ACCOUNT"]).works("Workspace, or an alias of one"),
    Opt::value("partition", "NAME,...").short('p').env(&["PARTITION"]).works("Cluster or alias; the job starts in the first that has room"),
    Opt::value("qos", "NAME").short('q').env(&["QOS"]).works("Priority: low, normal, high, or an alias"),
    Opt::value("clusters", "NAME").short('M').aliases(&["cluster"]).env(&["CLUSTERS"]).works("Only all, or the name of this installation"),
    Opt::value("job-name", "NAME").short('J').env(&["JOB_NAME"]).works("Name of the job"),
    Opt::value("comment", "TEXT").works("Any text"),
    Opt::value("time", "TIME").short('t').env(&["TIMELIMIT"]).works("Time limit: MINUTES, HH:MM:SS, DAYS-HH or UNLIMITED"),
    Opt::value("chdir", "PATH").short('D').works("Working directory"),
    Opt::value("export", "ALL|NONE|NAME[=VALUE],...").env(&["EXPORT", "EXPORT_ENV"]).works("Environment variables to pass on"),
    Opt::value("nodes", "N[-MAX]").short('N').works("Number of nodes"),
    Opt::value("ntasks", "N").short('n').works("Number of tasks"),
    Opt::value("ntasks-per-node", "N").aliases(&["tasks-per-node"]).works("Tasks on each node"),
    Opt::value("ntasks-per-gpu", "N").works("Tasks for each GPU"),
    Opt::value("cpus-per-task", "N").short('c').works("CPUs for each task"),
    Opt::value("cpus-per-gpu", "N").env(&["CPUS_PER_GPU"]).works("CPUs for each GPU"),
    Opt::value("mincpus", "N").works("Minimum number of CPUs on each node"),
    Opt::flag("overcommit").short('O').env(&["OVERCOMMIT"]).works("Allow more tasks than CPUs"),
    Opt::value("distribution", "block|cyclic").short('m').env(&["DISTRIBUTION"]).works("How ranks are assigned to nodes"),
    Opt::value("mem", "SIZE").env(&["MEM_PER_NODE"]).works("Memory on each node, in MiB or with K, M, G or T; 0 means all"),
    Opt::value("mem-per-cpu", "SIZE").env(&["MEM_PER_CPU"]).works("Memory for each CPU"),
    Opt::value("mem-per-gpu", "SIZE").env(&["MEM_PER_GPU"]).works("Memory for each GPU"),
    Opt::value("gres", "gpu[:TYPE][:N]").env(&["GRES"]).works("GPUs on each node"),
    Opt::value("gpus", "[TYPE:]N").short('G').env(&["GPUS"]).works("GPUs of the whole job"),
    Opt::value("gpus-per-node", "[TYPE:]N").env(&["GPUS_PER_NODE"]).works("GPUs on each node"),
    Opt::value("gpus-per-task", "[TYPE:]N").env(&["GPUS_PER_TASK"]).works("GPUs for each task"),
    Opt::optional("exclusive", "user").env(&["EXCLUSIVE"]).works("Take whole nodes"),
    Opt::flag("oversubscribe").short('s').works("Share nodes with other jobs (default)"),
    Opt::value("constraint", "FEATURES").short('C').env(&["CONSTRAINT"]).works("Labels that the nodes must have: a&b, a|b, a&(b|c)"),
    Opt::value("nodelist", "NODES").short('w').works("Nodes to use"),
    Opt::value("nodefile", "PATH").short('F').works("File that lists the nodes to use"),
    Opt::value("exclude", "NODES").short('x').works("Nodes not to use"),
    Opt::value("reservation", "").env(&["RESERVATION"]).works("Only an empty value, which overrides a script's"),
    Opt::value("dependency", "TYPE:JOB,...").short('d').works("Wait for other jobs: after, afterok, afternotok, afterany, singleton"),
    Opt::flag("hold").short('H').works("Keep the job pending until scontrol release"),
    Opt::value("signal", "[B:]SIGNAL[@SECONDS]").env(&["SIGNAL"]).works("Signal the tasks, or with B: the script, before the time limit"),
    Opt::value("mail-type", "TYPE,...").works("Events to report: BEGIN, END, FAIL, REQUEUE, ALL, TIME_LIMIT_90, ..."),
    Opt::value("mail-user", "ADDRESS,...").works("Recipients of those reports"),
    Opt::flag("quiet").short('Q').works("Print no informational messages"),

    Opt::value("acctg-freq", "").no_effect(),
    Opt::value("delay-boot", "").no_effect(),
    Opt::value("gres-flags", "").no_effect(),
    Opt::value("hint", "").no_effect(),
    Opt::value("ntasks-per-core", "").no_effect(),
    Opt::value("threads-per-core", "").no_effect(),
    Opt::value("time-min", "").no_effect(),
    Opt::value("tmp", "").no_effect(),
    Opt::flag("use-min-nodes").no_effect(),
    Opt::flag("stepmgr").no_effect(),
    Opt::flag("verbose").short('v').no_effect(),
    Opt::value("wait-all-nodes", "").no_effect(),
    Opt::value("wckey", "").no_effect(),

    Opt::value("cores-per-socket", "").warns(NO_TOPOLOGY),
    Opt::value("sockets-per-node", "").warns(NO_TOPOLOGY),
    Opt::value("extra-node-info", "").short('B').warns(NO_TOPOLOGY),
    Opt::value("core-spec", "").short('S').warns(NO_TOPOLOGY),
    Opt::value("thread-spec", "").warns(NO_TOPOLOGY),
    Opt::value("ntasks-per-socket", "").warns("tasks are not bound to sockets; use --ntasks-per-node"),
    Opt::value("mem-bind", "").aliases(&["mem_bind"]).warns("the memory of single tasks is not bound"),
    Opt::value("gpu-bind", "").warns("only --gpus-per-task and --ntasks-per-gpu bind tasks to GPUs"),
    Opt::value("tres-bind", "").warns("only --gpus-per-task and --ntasks-per-gpu bind tasks to GPUs"),
    Opt::value("cpu-freq", "").warns(NO_FREQUENCY),
    Opt::value("gpu-freq", "").warns(NO_FREQUENCY),
    Opt::value("power", "").warns(NO_FREQUENCY),
    Opt::flag("contiguous").warns(OWN_PLACEMENT),
    Opt::value("switches", "").warns(OWN_PLACEMENT),
    Opt::value("segment", "").warns(OWN_PLACEMENT),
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
    Opt::optional("propagate", "").warns("resource limits come from the node; call ulimit in the script, which also applies to its steps"),
    Opt::value("profile", "").warns("usage is always recorded; see trainyard job metrics"),

    Opt::value("begin", "").short('b').refused("submit the job with --hold, and run scontrol release at that time"),
    Opt::value("deadline", "").refused("use --time, and cancel the job if it starts too late"),
    Opt::value("licenses", "").short('L').refused("limit concurrent jobs with --array=...%N or --dependency=singleton"),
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
    Opt::value("output", "PATTERN").short('o').env(&["OUTPUT"]).works("File for stdout, and for stderr unless --error is given"),
    Opt::value("error", "PATTERN").short('e').env(&["ERROR"]).works("File for stderr"),
    Opt::value("input", "PATTERN").short('i').env(&["INPUT"]).works("File for stdin"),
    Opt::value("open-mode", "append|truncate").env(&["OPEN_MODE"]).works("How existing output files are opened"),
];

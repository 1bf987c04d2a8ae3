//! The situations. Nodes are `n1`, `n2` and so on, and times are in seconds.

use trainyard_proto::v1::SchedulingPriority;

/// How jobs fail on a faulty node.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Fault {
    /// The program exits with an error after this time.
    Crash(i64),
    /// It exits at once in every second attempt, at random.
    Intermittent,
    /// It exits at once if it has this GPU.
    Gpu(u32),
    /// Its rank hangs, and the job is stopped after this time. The stacks name the node if `true`.
    Stall(i64, bool),
    /// Its rank hangs, and the other ranks time out after this time. If `true`, they all exit
    /// before they are stopped; otherwise only the first does.
    PeersTimeOut(i64, bool),
    /// The agent reports this error instead of starting the program.
    NoStart(&'static str),
    /// The loss is NaN after this time.
    Nan(i64),
    /// The job reaches its time limit after this time.
    Slow(i64),
}

/// Which attempts fail on any node.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Bug {
    None,
    /// Those of the jobs from the first index to before the second.
    Jobs(usize, usize),
    /// Those of this percentage of the jobs.
    Parameters(u32),
    /// This percentage of all attempts.
    Flaky(u32),
    /// Those before this time, at which a missing file appears.
    Until(i64),
    /// This many attempts of each job, each after this time.
    First(u32, i64),
    /// Those that run from the first time to before the second, in which a server is down.
    Outage(i64, i64),
}

/// How the jobs of a batch are submitted.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Pace {
    Together,
    /// One a second.
    Loop,
    /// Each three seconds after the previous job has finished.
    ByHand,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Batch {
    pub(crate) count: usize,
    /// The jobs belong to these users in turn. Each letter is a user.
    pub(crate) users: &'static str,
    pub(crate) has_one_script: bool,
    pub(crate) nodes: u32,
    pub(crate) gpus: u32,
    pub(crate) retries: u32,
    pub(crate) priority: SchedulingPriority,
    pub(crate) run_s: i64,
    pub(crate) from_s: i64,
    pub(crate) pace: Pace,
    pub(crate) bug: Bug,
}

#[derive(Debug, Clone)]
pub(crate) struct Situation {
    pub(crate) name: &'static str,
    /// Nodes, and GPUs of each.
    pub(crate) size: (u32, u32),
    /// The cluster takes nodes from the pool as its jobs need them.
    pub(crate) is_auto: bool,
    pub(crate) faults: Vec<(&'static str, Fault)>,
    pub(crate) batches: Vec<Batch>,
    /// Most jobs that may fail because of a faulty node or an outage.
    pub(crate) most_lost: usize,
    /// Most GPU-seconds for which healthy GPUs may be idle while a job waits that they could run.
    pub(crate) most_idle_s: i64,
}

impl Situation {
    fn loses(self, most_lost: usize) -> Self {
        Self { most_lost, ..self }
    }

    fn idles(self, most_idle_s: i64) -> Self {
        Self {
            most_idle_s,
            ..self
        }
    }
}

const SWEEP: Batch = Batch {
    count: 24,
    users: "a",
    has_one_script: true,
    nodes: 1,
    gpus: 1,
    retries: 0,
    priority: SchedulingPriority::Normal,
    run_s: 60,
    from_s: 40,
    pace: Pace::Together,
    bug: Bug::None,
};

#[rustfmt::skip]
pub(crate) fn all() -> Vec<Situation> {
    use Fault::{Crash, Gpu, Intermittent, Nan, NoStart, PeersTimeOut, Slow, Stall};
    let row = |name, size, faults: &[_], batches: &[Batch]| Situation {
        name, size, is_auto: false, faults: faults.to_vec(), batches: batches.to_vec(), most_lost: 0, most_idle_s: 0,
    };
    let auto = |name, size, faults: &[_], batches: &[Batch]| Situation { is_auto: true, ..row(name, size, faults, batches) };
    let busy = |users, count, run_s| Batch { users, count, run_s, from_s: 0, ..SWEEP };
    let broken = Batch { bug: Bug::Jobs(0, usize::MAX), ..SWEEP };
    let debugging = Batch { count: 8, pace: Pace::ByHand, ..broken };
    let varied = Batch { has_one_script: false, ..SWEEP };
    let retried = Batch { retries: 3, ..varied };
    let gang = |nodes| Batch { count: 1, nodes, run_s: 3_600, ..retried };
    let fails = |attempts, after_s, batch| Batch { bug: Bug::First(attempts, after_s), ..batch };
    let waiting = |priority| Batch { priority, from_s: 45, ..busy("y", 4, 20_000) };
    let (low, normal) = (waiting(SchedulingPriority::Low), waiting(SchedulingPriority::Normal));
    let singles = Batch { count: 24, users: "abcdefgh", pace: Pace::ByHand, ..varied };
    vec![
        row("debugging on an idle cluster", (4, 1), &[], &[debugging]),
        row("debugging beside a baseline", (4, 1), &[], &[busy("a", 1, 600), debugging]),
        row("debugging on the only free node", (2, 1), &[], &[busy("a", 1, 600), debugging]),
        row("debugging on the only free GPU", (1, 4), &[], &[busy("a", 3, 600), debugging]),
        row("debugging until it works", (4, 1), &[], &[busy("a", 1, 600), Batch { bug: Bug::Jobs(0, 5), ..debugging }]),
        row("debugging with retries", (4, 1), &[], &[busy("a", 1, 600), Batch { retries: 2, ..debugging }]).idles(200),
        row("debugging a gang", (5, 1), &[], &[busy("a", 1, 600), Batch { nodes: 2, ..debugging }]),
        row("a class runs a broken script in turn", (4, 4), &[], &[Batch { count: 10, users: "abcdefghij", ..debugging }]),
        row("a class runs it on a full cluster", (4, 1), &[], &[busy("z", 3, 600), Batch { users: "abcdefghijkl", ..broken }]).idles(100),
        row("a broken sweep", (4, 2), &[], &[broken]),
        row("a broken sweep on the only free node", (4, 1), &[], &[busy("z", 3, 600), broken]).idles(700),
        row("the last batch sizes are too large", (4, 4), &[], &[Batch { gpus: 4, bug: Bug::Jobs(3, 24), ..SWEEP }]).idles(300),
        row("a block of bad parameters", (4, 1), &[], &[Batch { bug: Bug::Jobs(7, 15), ..SWEEP }]).idles(100),
        row("30% bad parameters", (4, 4), &[], &[Batch { count: 120, bug: Bug::Parameters(30), ..SWEEP }]).idles(500),
        row("60% bad parameters", (6, 1), &[], &[Batch { count: 120, bug: Bug::Parameters(60), ..SWEEP }]).idles(600),
        row("a flaky sweep with retries", (4, 1), &[], &[Batch { count: 120, retries: 3, bug: Bug::Flaky(40), ..SWEEP }]).idles(900),
        row("flaky jobs of three users", (4, 2), &[], &[Batch { count: 120, users: "abc", run_s: 5, bug: Bug::Flaky(40), ..retried }]).idles(700),
        row("an input appears late", (4, 4), &[], &[Batch { count: 4, bug: Bug::Until(41), ..retried }]),
        row("a gang fails once on a busy cluster", (3, 2), &[], &[Batch { gpus: 2, ..busy("z", 1, 20_000) }, fails(1, 600, Batch { gpus: 2, ..gang(2) }), low]),
        row("it fails once while its equals wait", (3, 1), &[], &[busy("z", 1, 20_000), fails(1, 600, gang(2)), normal]),
        row("it fails three times at its start", (3, 1), &[], &[busy("z", 1, 20_000), fails(3, 10, gang(2)), normal]).idles(200),
        row("a job exits to be resumed", (2, 1), &[], &[busy("z", 1, 20_000), fails(3, 600, gang(1))]),
        row("a job fails once on a workstation", (1, 4), &[], &[busy("z", 3, 20_000), fails(1, 10, gang(1))]),
        row("a broken sweep with retries", (4, 2), &[], &[Batch { count: 80, retries: 3, ..broken }]).idles(600),
        row("it runs on the only free node", (2, 1), &[], &[busy("z", 1, 2_000), Batch { retries: 3, ..broken }]).idles(2_500),
        row("an outage stops long jobs", (2, 4), &[], &[Batch { count: 8, run_s: 7_200, bug: Bug::Outage(3_000, 3_060), ..retried }, low]).idles(800),
        row("an outage stops them on one node", (2, 4), &[], &[busy("z", 4, 20_000), Batch { count: 4, run_s: 7_200, bug: Bug::Outage(3_000, 3_001), ..retried }, low]).idles(300),
        row("an outage meets a sweep on the only free node", (2, 8), &[], &[busy("z", 8, 20_000), Batch { count: 60, bug: Bug::Outage(0, 100), ..retried }]).idles(1_700),
        auto("a job fails once beside the pool", (3, 1), &[], &[busy("z", 1, 20_000), fails(1, 10, gang(1))]),
        auto("a gang fails once, and the pool is empty", (3, 1), &[], &[busy("z", 1, 20_000), fails(1, 600, gang(2)), low]),

        row("a sweep", (4, 1), &[("n2", Crash(1))], &[SWEEP]).loses(5),
        row("a sweep of hour-long jobs", (4, 1), &[("n2", Crash(1))], &[Batch { run_s: 3_600, ..SWEEP }]).loses(8),
        row("a sweep on nodes with four GPUs", (4, 4), &[("n2", Crash(1))], &[SWEEP]).loses(7),
        row("a loop of named jobs", (4, 1), &[("n2", Crash(2))], &[Batch { pace: Pace::Loop, ..varied }]).loses(5),
        row("a sweep on the only free node", (4, 1), &[("n4", Crash(1))], &[busy("z", 3, 1_800), SWEEP]).loses(6),
        row("a sweep that crashes after 305 s", (4, 1), &[("n2", Crash(305))], &[Batch { run_s: 3_600, ..SWEEP }]).loses(7),
        row("a sweep with some bad parameters", (4, 1), &[("n2", Crash(1))], &[Batch { bug: Bug::Parameters(10), ..SWEEP }]).loses(5),
        row("a sweep on an intermittent node", (4, 1), &[("n2", Intermittent)], &[Batch { count: 80, ..SWEEP }]).loses(15),
        row("a sweep and one bad GPU", (2, 4), &[("n1", Gpu(1))], &[SWEEP]).loses(4),
        row("a workstation with one bad GPU", (1, 4), &[("n1", Gpu(0))], &[varied]).loses(5),
        row("retries on that workstation", (1, 4), &[("n1", Gpu(0))], &[retried]),
        row("two bad nodes", (6, 1), &[("n2", Crash(1)), ("n5", Crash(1))], &[Batch { count: 48, ..SWEEP }]).loses(11),
        row("sweeps of two users", (4, 2), &[("n4", Crash(1))], &[Batch { count: 48, users: "ab", ..varied }]).loses(11),
        row("different scripts with one retry", (4, 1), &[("n4", Crash(1))], &[Batch { count: 30, retries: 1, ..varied }]),
        // No rule saves a lone job from a node that reports nothing, without idling a healthy one.
        row("retries while the others are busy for hours", (3, 1), &[("n3", Crash(1))], &[busy("z", 2, 10_000), Batch { count: 2, ..retried }]).loses(2),
        row("jobs with retries, one after another", (3, 1), &[("n1", Crash(1))], &[Batch { count: 8, pace: Pace::ByHand, ..retried }]),
        row("jobs stall on a busy cluster", (4, 1), &[("n2", Stall(30, false))], &[Batch { run_s: 300, ..retried }]),
        row("jobs cannot start", (4, 2), &[("n2", NoStart("LaunchError"))], &[varied]),
        row("a node reports its fault", (4, 2), &[("n2", NoStart("NodeError"))], &[varied]),
        row("a sweep of gangs", (4, 1), &[("n2", Crash(1))], &[Batch { nodes: 2, ..SWEEP }]).loses(6),
        row("a sweep of gangs whose peers time out", (6, 1), &[("n2", PeersTimeOut(10, false))], &[Batch { nodes: 2, ..SWEEP }]).loses(5),
        row("a sweep of gangs on three nodes", (3, 1), &[("n2", PeersTimeOut(10, false))], &[Batch { nodes: 2, ..SWEEP }]).loses(6),
        row("gangs stall on a busy cluster", (6, 1), &[("n4", Stall(30, true))], &[Batch { count: 8, run_s: 300, ..gang(2) }]),
        row("gangs time out on a busy cluster", (6, 1), &[("n4", PeersTimeOut(30, false))], &[Batch { count: 12, run_s: 300, ..gang(2) }]),
        row("single jobs of eight users", (4, 2), &[("n1", Crash(1))], &[singles]).loses(3),
        row("single jobs and one bad GPU", (1, 4), &[("n1", Gpu(0))], &[singles]).loses(3),
        row("single jobs on a node that gives NaN", (4, 2), &[("n1", Nan(20))], &[singles]).loses(3),
        row("a sweep on a node that gives NaN", (4, 1), &[("n2", Nan(5))], &[SWEEP]).loses(5),
        row("single jobs on a slow node", (4, 2), &[("n1", Slow(120))], &[singles]).loses(3),
        row("a node breaks during a sweep of hours", (4, 1), &[("n4", Crash(1))], &[busy("a", 3, 3_600), Batch { run_s: 3_600, ..SWEEP }]).loses(8),
        row("retries of eight users on the only free node", (3, 1), &[("n3", Crash(1))], &[busy("z", 2, 600), Batch { count: 16, users: "abcdefgh", ..retried }]).loses(3).idles(100),
        auto("single jobs beside the pool", (4, 2), &[("n1", Crash(1))], &[singles]).loses(3),
        auto("a retry beside the pool", (3, 1), &[("n2", Crash(1))], &[busy("z", 1, 20_000), Batch { retries: 1, ..gang(1) }]),
        auto("a job cannot start beside the pool", (3, 1), &[("n2", NoStart("LaunchError"))], &[busy("z", 1, 20_000), Batch { retries: 0, ..gang(1) }]),
        auto("a sweep takes the pool", (4, 1), &[("n2", Crash(1))], &[SWEEP]).loses(5),
        auto("a gang stalls beside the pool", (5, 1), &[("n3", Stall(30, false))], &[gang(3)]).idles(100),
        row("a stall names a node twice on a busy cluster", (3, 1), &[("n3", Stall(300, true))], &[busy("z", 1, 1_000), gang(2), Batch { count: 1, ..low }]).loses(1).idles(500),
        row("a stall names one of four nodes", (5, 1), &[("n4", Stall(30, true))], &[gang(4)]),
        row("a stall names none of three nodes", (4, 1), &[("n3", Stall(30, false))], &[gang(3)]).idles(300),
        row("a stall names none of eight nodes", (12, 1), &[("n7", Stall(30, false))], &[gang(8)]),
        // No rule saves a lone job from a node that reports nothing, without idling a healthy one.
        row("a gang crashes after 305 s on a busy cluster", (4, 1), &[("n4", Crash(305))], &[busy("z", 2, 1_500), gang(2)]).loses(1),
        row("one peer times out after 30 minutes", (4, 1), &[("n3", PeersTimeOut(1_800, false))], &[gang(3)]),
        row("all peers time out after 305 s", (5, 1), &[("n4", PeersTimeOut(305, true))], &[gang(4)]),
    ]
}

//! All events of the simulation. `life` identifies one start of a process, and an event for an
//! earlier start is dropped.

use crate::call::{Answer, Call};
use crate::clock::Nanos;
use crate::group::Step;
use crate::questions::Question;
use crate::work::Work;
use bytes::Bytes;
use trainyard_agent::layout::AttemptKey;
use trainyard_proto::v1::{
    AgentMessage, Hello, Observed, SchedulerMessage, agent_message, scheduler_message,
};
use trainyard_replication::Encoded;

/// Something that happens at one moment of simulated time.
#[derive(Debug)]
pub(crate) enum Event {
    /// A scheduler's clock ticks.
    Tick {
        /// The member.
        member: u64,
        /// Its life.
        life: u64,
    },
    /// A scheduler's replication thread looks at what has gathered.
    Turn {
        /// The member.
        member: u64,
        /// Its life.
        life: u64,
    },
    /// A job of a scheduler's engine has ended.
    Worked {
        /// The member.
        member: u64,
        /// Its life.
        life: u64,
        /// Whether it needs the disk.
        disk: bool,
        /// The job.
        work: Work,
    },
    /// The leader's own duties may have something to do.
    Duties {
        /// The member.
        member: u64,
        /// Its life.
        life: u64,
    },
    /// A member's state is encoded for a snapshot.
    Encoded {
        /// The member.
        member: u64,
        /// Its life.
        life: u64,
        /// The result.
        encoded: Encoded,
    },
    /// A message of the consensus.
    Peer {
        /// The sender's raft id.
        from: u64,
        /// The receiver's raft id.
        to: u64,
        /// What it is.
        packet: Packet,
    },
    /// A change of the membership continues.
    Membership(Step),
    /// A poll of progress, an outage of storage, or a pause of the site.
    Stalls(StallStep),
    /// A round of automatic repairs.
    Repairs,
    /// Starts a scheduler that is down.
    StartMember(u64),
    /// A request reaches a scheduler.
    Call {
        /// The scheduler.
        member: u64,
        /// The request.
        call: Call,
    },
    /// An answer reaches a client.
    Answer {
        /// The client.
        client: usize,
        /// Which of its calls.
        call: u64,
        /// What it says.
        answer: Answer,
    },
    /// A client continues, or has waited long enough for the answer to `call`.
    Client {
        /// The client.
        client: usize,
        /// The call that is given up.
        call: u64,
    },
    /// The next message of a session arrives.
    Stream {
        /// The session's connection.
        link: u64,
        /// Towards the scheduler.
        up: bool,
    },
    /// An agent does something.
    Agent {
        /// The GPU host.
        host: usize,
        /// The agent's life.
        life: u64,
        /// What.
        step: AgentStep,
    },
    /// A host asks a witness whether it has no leader either.
    Question(Question),
    /// Starts the agent of a host, if it does not run.
    StartAgent(usize),
    /// Something happens to a task, whether the agent lives or not.
    Task {
        /// The GPU host.
        host: usize,
        /// The boot of the host.
        boot: u64,
        /// Whose.
        key: AttemptKey,
        /// What.
        step: TaskStep,
    },
    /// Something goes wrong.
    Fault(Fault),
    /// All faults are repaired.
    Heal,
    /// Looks whether the cluster has come to rest.
    Look,
}

/// What one scheduler sends another.
#[derive(Debug, Clone)]
pub(crate) enum Packet {
    /// A message.
    Message(Bytes),
    /// A snapshot with its announcement.
    Snapshot(Bytes, Bytes),
    /// The sender's process has ended.
    Gone,
    /// The first thing in a stream: who calls.
    Hello,
    /// The receiver of this was removed from the group.
    Removed,
    /// The fate of a snapshot that the receiver of this had sent.
    SnapshotTaken(bool),
}

/// One message of a session.
#[derive(Debug)]
pub(crate) enum Frame {
    /// Opens the session.
    Hello(Box<Hello>),
    /// From the agent.
    Up(AgentMessage),
    /// From the scheduler.
    Down(SchedulerMessage),
    /// The other side has ended the session; it may name the leader.
    End(Option<u64>),
}

impl Frame {
    /// For the trace. Heartbeats are too many.
    pub(crate) fn text(&self) -> Option<String> {
        let observed = |view: &Observed| {
            let attempts = view.attempts.iter().map(|a| {
                let phase = a.status.as_ref().map(|s| s.phase().as_str_name());
                format!("{}#{} {}", a.job, a.attempt, phase.unwrap_or("?"))
            });
            attempts.collect::<Vec<_>>().join(", ")
        };
        Some(match self {
            Frame::Hello(hello) => {
                let view = hello.observed.as_ref().map(observed);
                format!("Hello with {}", view.unwrap_or_default())
            }
            Frame::Up(AgentMessage {
                kind: Some(agent_message::Kind::Observed(view)),
            }) => format!("has {}", observed(view)),
            Frame::Down(SchedulerMessage {
                kind: Some(scheduler_message::Kind::Desired(view)),
            }) => {
                let orders = view.assignments.iter();
                let orders =
                    orders.map(|a| format!("{}#{} {}", a.job, a.attempt, a.phase().as_str_name()));
                let orders: Vec<_> = orders.collect();
                format!("{} wants {}", view.revision, orders.join(", "))
            }
            Frame::Down(SchedulerMessage {
                kind: Some(scheduler_message::Kind::Welcome(welcome)),
            }) => format!("Welcome to term {}", welcome.term),
            Frame::End(leader) => format!("End, leader {leader:?}"),
            Frame::Up(_) | Frame::Down(_) => return None,
        })
    }
}

/// What an agent does.
#[derive(Debug)]
pub(crate) enum AgentStep {
    /// Looks for a scheduler.
    Connect,
    /// Sends a heartbeat in this connection.
    Beat(u64),
    /// Looks whether this connection is still good.
    Quiet(u64),
    /// Its lease may be over.
    Lease,
    /// The next step of an attempt is done.
    Attempt(AttemptKey),
    /// A task has ended.
    Ended(AttemptKey),
    /// An attempt may have reached its time limit.
    Limit(AttemptKey),
    /// It may be time to ask the witnesses.
    AskWitnesses,
    /// A witness confirms the outage in this round.
    Confirmed(u64),
    /// Takes the next step of its host's shutdown.
    ShutDown,
}

/// What happens to a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TaskStep {
    /// Its shim has started it.
    Start,
    /// It ends by itself.
    Exit,
    /// Its shim looks at the lease.
    Lease,
    /// The signal that was sent has ended it.
    Die,
    /// Its shim is killed.
    Lose,
}

/// What goes wrong.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Fault {
    /// The network is cut somewhere.
    Partition,
    /// A cut of this number is mended.
    Mend(u64),
    /// A scheduler dies.
    MemberCrash,
    /// All schedulers lose their power at once.
    Blackout,
    /// A scheduler stands still.
    MemberPause,
    /// A scheduler's disk takes long for a write: its replication stands still, the rest of it
    /// continues.
    DiskHang,
    /// The leader shall hand over soon.
    Transfer,
    /// It is asked to, maybe to a member that does not answer any more.
    HandOver,
    /// A scheduler's disk is full, or fails.
    Disk,
    /// A scheduler's disk works again.
    DiskRepaired(u64),
    /// A scheduler's disk is lost.
    DiskLoss,
    /// A bit on a scheduler's disk flips.
    BitFlip,
    /// An agent dies.
    AgentCrash,
    /// An agent stands still.
    AgentPause,
    /// A GPU host loses its power.
    HostCrash,
    /// A wall clock jumps.
    WallJump,
    /// All schedulers are gone for minutes, or no host reaches any.
    Outage,
    /// Somebody copies the disk of a GPU host to another one and starts its agent there.
    Copy,
    /// The disk of a GPU host is full.
    HostFull,
    /// There is room on the disk of this one again.
    HostRoom(usize),
    /// One host is cut off from the schedulers for long.
    Siege,
    /// The other hosts lose the schedulers for a moment, again and again until this time.
    Flicker(Nanos),
    /// The fence command switches a host off, or fails.
    Fence(FenceRun),
    /// The leader learns whether it succeeded.
    FenceResult(FenceRun, bool),
}

/// One run of the fence command.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FenceRun {
    pub(crate) member: u64,
    pub(crate) term: u64,
    pub(crate) host: usize,
}

/// What happens next in a history with stalls.
#[derive(Debug)]
pub(crate) enum StallStep {
    /// Each leader polls the attempts that are due.
    Look,
    /// The storage starts or stops hanging.
    Storage,
    /// The agent of this host checks the storage.
    Notice(usize),
    /// The operator wants to pause the site, or to resume it.
    Operator,
}

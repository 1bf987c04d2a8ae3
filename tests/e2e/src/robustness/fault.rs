//! The faults that can be injected into a cluster, and how each is repaired.
//!
//! Some faults are single events. Others persist, for [`HOLD`] unless something else ends them.
//! Clients can reach every scheduler unless its link is down, so a leader that is partitioned from
//! its peers still gets requests and must not answer them from stale state.

use std::fmt;
use std::fs;
use std::net::Ipv4Addr;
use std::str::FromStr;
use std::thread::sleep;
use std::time::Duration;

use nix::sys::signal::Signal;

use crate::cluster::{Cluster, WallClock};
use crate::error::{Context, Result, RigError};
use crate::process::{output, wait_until};

/// How long a fault lasts that nothing ends: several elections.
const HOLD: Duration = Duration::from_secs(3);
/// How many members must die before a deadly place of the code has been tried.
const DEATHS: usize = 3;
const DEATHS_TIMEOUT: Duration = Duration::from_secs(120);
/// Packets lost of a hundred.
const LOSS_PERCENT: u8 = 20;
/// Room for the data of a member whose disk is to fill up, in MiB.
const DISK_MIB: u32 = 48;

/// What a member does at a place of its code, in a test build.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Dies at once.
    Crash,
    /// Finds that its disk fails.
    Error,
    /// Is held up.
    Wait,
}

/// A fault. Its text is its name on the command line, such as `kill-leader` or `crash-at-PLACE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL of the leader.
    KillLeader,
    /// SIGKILL of a follower.
    KillFollower,
    /// SIGKILL of every member at once.
    KillAll,
    /// SIGSTOP of the leader, and SIGCONT when others have long gone on.
    PauseLeader,
    /// The leader's cable is pulled.
    CutLeader,
    /// The cables of a majority are pulled, not the leader's.
    CutMajority,
    /// The leader, with as many others as make no majority, is parted from the rest.
    SplitLeader,
    /// The leader's peers hear it, and it hears none of them.
    DeafLeader,
    /// The leader hears its peers, and none of them hears it.
    MuteLeader,
    /// Every member loses packets.
    LosePackets,
    /// The leader's disk fills up.
    FillDisk,
    /// The leader's clock jumps an hour ahead, then to an hour behind.
    JumpClock,
    /// Every member does this now and then at this place of its code
    /// (`trainyard_replication::failpoint`).
    At(Action, &'static str),
}

impl Fault {
    /// Every fault that is tried.
    pub const ALL: [Self; 22] = [
        Self::KillLeader,
        Self::KillFollower,
        Self::KillAll,
        Self::PauseLeader,
        Self::CutLeader,
        Self::CutMajority,
        Self::SplitLeader,
        Self::DeafLeader,
        Self::MuteLeader,
        Self::LosePackets,
        Self::FillDisk,
        Self::JumpClock,
        Self::At(Action::Crash, "persist"),
        Self::At(Action::Crash, "sync"),
        Self::At(Action::Crash, "send"),
        Self::At(Action::Crash, "apply"),
        Self::At(Action::Crash, "answer"),
        Self::At(Action::Crash, "snapshot"),
        Self::At(Action::Error, "persist"),
        Self::At(Action::Error, "sync"),
        Self::At(Action::Wait, "sync"),
        Self::At(Action::Wait, "apply"),
    ];

    /// Sets the hosts up before any member runs.
    pub(super) fn prepare(self, cluster: &mut Cluster) -> Result<()> {
        let folder = cluster.folder().to_owned();
        let install = cluster.install().to_owned();
        for (id, member) in cluster.schedulers() {
            if self == Self::FillDisk {
                let data = install.join(format!("members/{id}/data"));
                fs::create_dir(&data).cannot("make a data directory")?;
                let size = format!("size={DISK_MIB}m,mode=700");
                let mount = ["-t", "tmpfs", "-o", &size, "tmpfs"];
                output(member.host.command("mount").args(mount).arg(&data))?;
            }
            if self == Self::JumpClock {
                WallClock::new(member, folder.join(format!("clock-{id}")))?;
            }
        }
        Ok(())
    }

    /// Brings it upon a cluster that works, lets it last, and undoes it. Every member runs
    /// afterwards.
    pub(super) fn strike(self, cluster: &mut Cluster) -> Result<()> {
        let leader = cluster.leader()?;
        let others: Vec<u64> = members(cluster)
            .into_iter()
            .filter(|id| *id != leader)
            .collect();
        let (with_leader, majority) = others.split_at((others.len() / 2).saturating_sub(1));
        match self {
            Self::KillLeader => kill(cluster, &[leader]),
            Self::KillFollower => kill(cluster, &others[..1]),
            Self::KillAll => kill(cluster, &members(cluster)),
            Self::PauseLeader => {
                cluster.scheduler(leader).daemon.signal(Signal::SIGSTOP)?;
                sleep(HOLD);
                cluster.scheduler(leader).daemon.signal(Signal::SIGCONT)
            }
            Self::CutLeader => cut(cluster, &[leader]),
            Self::CutMajority => cut(cluster, majority),
            Self::SplitLeader => {
                let minority = [&[leader], with_leader].concat();
                lose(cluster, &[(&minority, majority), (majority, &minority)])
            }
            Self::DeafLeader => lose(cluster, &[(&[leader], &others)]),
            Self::MuteLeader => lose(cluster, &[(&others, &[leader])]),
            Self::LosePackets => {
                for (_, member) in cluster.schedulers() {
                    member.host.lose_percent(LOSS_PERCENT)?;
                }
                sleep(HOLD);
                cluster
                    .schedulers()
                    .try_for_each(|(_, member)| member.host.lose_nothing())
            }
            Self::FillDisk => fill_disk(cluster, leader),
            Self::JumpClock => {
                let clock = cluster.folder().join(format!("clock-{leader}"));
                for offset in ["+3600", "-3600", "+0"] {
                    fs::write(&clock, offset).cannot("set a clock")?;
                    sleep(HOLD / 2);
                }
                Ok(())
            }
            Self::At(action, place) => at_place(cluster, action, place),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self {
            Self::KillLeader => "kill-leader",
            Self::KillFollower => "kill-follower",
            Self::KillAll => "kill-all",
            Self::PauseLeader => "pause-leader",
            Self::CutLeader => "cut-leader",
            Self::CutMajority => "cut-majority",
            Self::SplitLeader => "split-leader",
            Self::DeafLeader => "deaf-leader",
            Self::MuteLeader => "mute-leader",
            Self::LosePackets => "lose-packets",
            Self::FillDisk => "fill-disk",
            Self::JumpClock => "jump-clock",
            Self::At(Action::Crash, place) => return write!(out, "crash-at-{place}"),
            Self::At(Action::Error, place) => return write!(out, "error-at-{place}"),
            Self::At(Action::Wait, place) => return write!(out, "wait-at-{place}"),
        };
        out.write_str(name)
    }
}

impl FromStr for Fault {
    type Err = RigError;

    fn from_str(name: &str) -> Result<Self> {
        let known = Self::ALL
            .into_iter()
            .find(|fault| fault.to_string() == name);
        known.ok_or_else(|| {
            let names: Vec<_> = Self::ALL.iter().map(Self::to_string).collect();
            RigError::new(format!(
                "no fault is called {name}; there are: {}",
                names.join(", ")
            ))
        })
    }
}

fn members(cluster: &Cluster) -> Vec<u64> {
    cluster.members().iter().map(|(id, _)| *id).collect()
}

/// SIGKILL of these at one moment. They come back once others have gone on, or at once if too few
/// are left for that.
fn kill(cluster: &mut Cluster, victims: &[u64]) -> Result<()> {
    for id in victims {
        cluster.scheduler(*id).daemon.signal(Signal::SIGKILL)?;
    }
    for id in victims {
        cluster.scheduler(*id).daemon.wait(DEATHS_TIMEOUT)?;
    }
    if victims.len() <= (members(cluster).len() - 1) / 2 {
        cluster.leader()?;
    }
    for id in victims {
        cluster.scheduler(*id).daemon.start()?;
    }
    cluster.wait_ready()
}

/// Pulls these cables, and puts them back.
fn cut(cluster: &mut Cluster, victims: &[u64]) -> Result<()> {
    for id in victims {
        cluster.scheduler(*id).host.cut()?;
    }
    sleep(HOLD);
    for id in victims {
        cluster.scheduler(*id).host.heal()?;
    }
    Ok(())
}

/// The members of the first list of each pair do not hear those of the second.
fn lose(cluster: &mut Cluster, pairs: &[(&[u64], &[u64])]) -> Result<()> {
    for (deaf, unheard) in pairs {
        let unheard: Vec<Ipv4Addr> = unheard
            .iter()
            .map(|id| cluster.scheduler(*id).host.address())
            .collect();
        for id in *deaf {
            cluster.scheduler(*id).host.lose_from(&unheard)?;
        }
    }
    sleep(HOLD);
    for id in pairs.iter().flat_map(|(deaf, _)| *deaf) {
        cluster.scheduler(*id).host.lose_nothing()?;
    }
    Ok(())
}

/// Leaves a member no room. It must end, since it cannot keep what it promises, and come back when
/// there is room again.
fn fill_disk(cluster: &mut Cluster, victim: u64) -> Result<()> {
    let filler = cluster
        .install()
        .join(format!("members/{victim}/data/filler"));
    let member = cluster.scheduler(victim);
    // dd fails, which is the point.
    let fill = format!(
        "dd if=/dev/zero of={} bs=64k 2>/dev/null || true",
        filler.display()
    );
    output(member.host.command("/bin/sh").args(["-c", &fill]))?;
    let status = member.daemon.wait(DEATHS_TIMEOUT)?;
    if status.code() != Some(1) {
        let text = format!(
            "a full disk ended it with {status}\n{}",
            member.daemon.log_tail()
        );
        return Err(RigError::new(text));
    }
    output(member.host.command("rm").arg(&filler))?;
    member.daemon.start()?;
    cluster.wait_ready()
}

/// Starts every member with a failpoint, lets it do its work, and starts them without it.
fn at_place(cluster: &mut Cluster, action: Action, place: &str) -> Result<()> {
    let percent = match place {
        "snapshot" => 30,
        "answer" => 5,
        _ => 1,
    };
    let what = match action {
        Action::Crash => "return(crash)",
        Action::Error => "return(error)",
        Action::Wait => "sleep(100)",
    };
    restart(cluster, &format!("{place}={percent}%{what}"))?;
    if action == Action::Wait {
        sleep(HOLD);
    } else {
        let mut deaths = 0;
        wait_until(&format!("members died at {place}"), DEATHS_TIMEOUT, || {
            for (_, member) in cluster.schedulers() {
                // It says why the daemon ended, which is known here.
                let _ = member.daemon.check_alive();
                if member.daemon.pid().is_none() {
                    deaths += 1;
                    member.daemon.start()?;
                }
            }
            Ok((deaths >= DEATHS).then_some(()))
        })?;
    }
    restart(cluster, "")
}

fn restart(cluster: &mut Cluster, failpoints: &str) -> Result<()> {
    for (_, member) in cluster.schedulers() {
        // It may have died by itself just now.
        let _ = member.daemon.kill();
        member.daemon.set_env("FAILPOINTS", failpoints);
        member.daemon.start()?;
    }
    Ok(())
}

//! Injects the faults of a history, and repairs them at the end.

use trainyard_core::State;

use super::World;
use crate::clock::{Clock, MS, Nanos, SECOND};
use crate::conditions::pick;
use crate::event::{Event, Fault};
use crate::member::{Doom, Member};
use crate::place::Place;

impl World {
    /// Plans the next fault of a kind.
    pub(super) fn again(&mut self, fault: Fault) {
        let conditions = &self.env.conditions;
        let mean = match fault {
            Fault::Partition => conditions.partitions,
            Fault::MemberCrash => conditions.member_crashes,
            Fault::Blackout => conditions.blackouts,
            Fault::MemberPause => conditions.member_pauses,
            Fault::DiskHang => conditions.disk_hangs,
            Fault::Transfer => conditions.transfers,
            Fault::Disk => conditions.disk_faults,
            Fault::BitFlip => conditions.bit_flips,
            Fault::DiskLoss => conditions.disk_losses,
            Fault::AgentCrash => conditions.agent_crashes,
            Fault::AgentPause => conditions.agent_pauses,
            Fault::HostCrash => conditions.host_crashes,
            Fault::WallJump => conditions.wall_jumps,
            Fault::Outage => conditions.outages,
            Fault::Copy => conditions.copies,
            Fault::HostFull => conditions.full_hosts,
            Fault::Siege => conditions.sieges,
            Fault::Flicker(_) | Fault::Fence(_) | Fault::FenceResult(..) => 0,
            Fault::HostRoom(_) | Fault::HandOver | Fault::Mend(_) | Fault::DiskRepaired(_) => 0,
        };
        if mean > 0 {
            let delay = self.env.between(MS, 2 * mean);
            self.env.after(delay, Event::Fault(fault));
        }
    }

    pub(crate) fn any_member(&mut self) -> &mut Member {
        let id = self.env.any_server();
        let leader = self
            .members
            .values()
            .find(|member| member.leading().is_some())
            .map(|member| member.id);
        // The leader is the one that matters.
        let id = leader.filter(|_| self.env.rng.bool()).unwrap_or(id);
        self.members.entry(id).or_insert_with(|| {
            // All members exist from the start.
            Member::new(id, Clock::new(0, 0))
        })
    }

    pub(super) fn fault(&mut self, fault: Fault) {
        if self.env.healed {
            return;
        }
        self.again(fault);
        self.env.haste_until = self.env.now + 1_500 * MS;
        let hosts = self.hosts.len();
        match fault {
            Fault::Outage => self.outage(),
            Fault::Copy => self.copy(),
            Fault::Siege => self.siege(),
            Fault::Flicker(until) => self.flicker(until),
            Fault::Fence(run) => {
                let succeeds = self.env.rng.u32(..5) > 0;
                if succeeds {
                    self.hosts[run.host].lose_power(&mut self.env);
                }
                // The host may be back before the leader knows.
                let delay = self.env.between(MS, 8_000 * MS);
                let result = Fault::FenceResult(run, succeeds);
                self.env.after(delay, Event::Fault(result));
            }
            Fault::FenceResult(run, succeeded) => {
                let member = self.members.get_mut(&run.member);
                let duties = member.and_then(|member| member.process.as_mut()?.duties.as_mut());
                if let Some(duties) = duties.filter(|duties| duties.term == run.term) {
                    let result = succeeded.then_some(()).ok_or_else(|| "no BMC".to_owned());
                    duties.fence_results.push((run.host, result));
                }
            }
            Fault::HostFull => {
                let host = self.env.rng.usize(..hosts);
                self.hosts[host].fill(&mut self.env);
            }
            Fault::HostRoom(host) => self.hosts[host].make_room(&mut self.env),
            Fault::Partition => self.partition(),
            Fault::Mend(number) => self.mend(number),
            Fault::MemberCrash => {
                let id = self.any_member().id;
                let messages = self.env.rng.usize(0..4);
                let doom = match self.env.rng.u32(..6) {
                    0 => Some(Doom::BeforeSync),
                    1 => Some(Doom::AfterMessages(messages)),
                    2 => Some(Doom::BeforeAnswers),
                    3 => Some(Doom::AtNewTerm),
                    _ => None,
                };
                if doom == Some(Doom::AtNewTerm) {
                    // They all stand for election at about the same time, and who votes dies again
                    // while other requests are on their way.
                    self.env.slow_until = self.env.now + 2_000 * MS;
                    for member in self.members.values_mut() {
                        member.flicker(&mut self.env, "for a moment");
                        member.doom = doom;
                    }
                } else if let Some(member) = self.members.get_mut(&id) {
                    match doom {
                        Some(_) => member.doom = doom,
                        None => {
                            let power = self.env.rng.bool();
                            member.crash(&mut self.env, power, "killed");
                        }
                    }
                }
            }
            Fault::Blackout => {
                // Some are in the middle of a turn.
                for member in self.members.values_mut() {
                    if self.env.rng.bool() {
                        member.doom = Some(Doom::BeforeSync)
                    } else {
                        member.crash(&mut self.env, true, "no power anywhere")
                    }
                }
            }
            Fault::MemberPause => {
                let until = self.env.now + self.env.rng.u64(50..20_000) * MS;
                let member = self.any_member();
                // What waits for the end of a pause must not be overtaken by what comes later.
                member.paused_until = member.paused_until.max(until);
                let id = member.id;
                self.env
                    .note(|| format!("member {id} stands still until {} s", until / SECOND));
            }
            Fault::DiskHang => {
                let until = self.env.now + self.env.rng.u64(50..60_000) * MS;
                let member = self.any_member();
                member.hangs_until = member.hangs_until.max(until);
                let id = member.id;
                self.env
                    .note(|| format!("disk of member {id} hangs until {} s", until / SECOND));
            }
            Fault::Transfer => {
                // Clients are in a hurry by then.
                let delay = self.env.between(100 * MS, 1_000 * MS);
                self.env.after(delay, Event::Fault(Fault::HandOver));
            }
            Fault::HandOver => {
                let deaf = self.env.rng.u32(..3) == 0;
                let to = deaf.then(|| self.env.rng.u64(1..=self.env.conditions.members));
                let leading = |member: &&mut Member| member.leading().is_some();
                if let Some(member) = self.members.values_mut().find(leading) {
                    let id = member.id;
                    self.env
                        .note(|| format!("member {id} shall hand over to {to:?}"));
                    member.transfer(&mut self.env, to);
                    if let Some(to) = to.filter(|to| *to != id) {
                        // It never hears of it, and nothing comes of the transfer.
                        self.cut(vec![(Place::Member(id), Place::Member(to))], 4_000 * MS);
                    }
                }
            }
            Fault::Disk => {
                let full = self.env.rng.bool();
                let member = self.any_member();
                let id = member.id;
                if full {
                    member.platter.set_full(true)
                } else {
                    member.platter.set_failing(true)
                }
                self.env
                    .note(|| format!("disk of member {id} fails, full: {full}"));
                let delay = self.env.between(100 * MS, 10_000 * MS);
                self.env.after(delay, Event::Fault(Fault::DiskRepaired(id)));
            }
            Fault::DiskRepaired(id) => {
                if let Some(member) = self.members.get(&id) {
                    member.platter.set_full(false);
                    member.platter.set_failing(false);
                }
            }
            Fault::BitFlip => self.flip(),
            Fault::DiskLoss => self.lose_disk(),
            Fault::AgentCrash => {
                let host = self.env.rng.usize(..hosts);
                self.hosts[host].crash(&mut self.env);
            }
            Fault::AgentPause => {
                let host = self.env.rng.usize(..hosts);
                let until = self.env.now + self.env.rng.u64(50..40_000) * MS;
                let host_until = &mut self.hosts[host].paused_until;
                *host_until = (*host_until).max(until);
                self.env
                    .note(|| format!("agent n{host} stands still until {} s", until / SECOND));
            }
            Fault::HostCrash => {
                let host = self.env.rng.usize(..hosts);
                if self.env.conditions.shutdowns {
                    self.hosts[host].shut_down(&mut self.env);
                } else {
                    self.hosts[host].lose_power(&mut self.env);
                }
            }
            Fault::WallJump => {
                let ahead_ms = *pick(
                    &mut self.env.rng,
                    &[0, 700, -700, 30_000, -30_000, 7_200_000, -7_200_000],
                );
                let host = self.env.rng.usize(..hosts);
                if self.env.rng.bool() {
                    self.any_member().clock.set_wall(ahead_ms);
                } else {
                    self.hosts[host].clock.set_wall(ahead_ms);
                }
            }
        }
    }

    /// In patient histories jobs must keep running: leases are longer than this, or witnesses
    /// extend them.
    fn outage(&mut self) {
        let conditions = &self.env.conditions;
        let most = if conditions.patient && conditions.witnesses {
            400
        } else {
            150
        };
        let longest = self.env.between(20 * SECOND, most * SECOND);
        if self.env.rng.bool() {
            let until = self.env.now + longest;
            for member in self.members.values_mut() {
                member.off_until = until;
                member.crash(&mut self.env, true, "no power for long");
            }
        } else {
            self.env.note(|| "no host reaches any scheduler".to_owned());
            self.cut(self.ways_to_members(0..self.hosts.len()), longest);
        }
    }

    /// The host can keep its lease for as long as the witnesses keep losing the leader, although
    /// they also keep finding it.
    fn siege(&mut self) {
        let host = self.env.rng.usize(..self.hosts.len());
        self.env.note(|| format!("n{host} reaches no scheduler"));
        self.cut(self.ways_to_members(host..host + 1), 120 * SECOND);
        match self.env.rng.u32(..3) {
            0 => {}
            1 => self.flicker(self.env.now + 60 * SECOND),
            _ => {
                let other = self.env.rng.usize(..self.hosts.len());
                self.env.note(|| format!("n{other} reaches no scheduler"));
                self.cut(self.ways_to_members(other..other + 1), 120 * SECOND);
            }
        }
    }

    fn flicker(&mut self, until: Nanos) {
        let lease = self.env.conditions.lease;
        let ways = self.ways_to_members(0..self.hosts.len());
        self.cut(ways, 6 * lease.heartbeat_ms * MS);
        if self.env.now < until {
            let again = Event::Fault(Fault::Flicker(until));
            self.env.after(lease.lease_ms * MS * 2 / 3, again);
        }
    }

    fn ways_to_members(&self, hosts: std::ops::Range<usize>) -> Vec<(Place, Place)> {
        let ways = hosts.map(Place::Host).flat_map(|host| {
            let members = self.members.keys().copied().map(Place::Member);
            members.flat_map(move |member| [(host, member), (member, host)])
        });
        ways.collect()
    }

    fn copy(&mut self) {
        let host = self.env.rng.usize(..self.hosts.len());
        let node = format!("nodes/n{host}");
        let is_known = |state: &State| state.node(&node).is_some();
        if self.hosts[host].is_copy() || !self.env.witness.with_state(is_known) {
            return;
        }
        let index = self.hosts.len();
        let clock = Clock::new(self.env.now, 0);
        self.env.note(|| format!("n{index} is a copy of n{host}"));
        let copy = self.hosts[host].copy(index, clock);
        self.hosts.push(copy);
        self.env.after(SECOND, Event::StartAgent(index));
    }

    /// Damages a disk and kills its member, so that it has to read it. Never more than the cluster
    /// can do without.
    fn flip(&mut self) {
        let damaged = self.members.values().filter(|member| member.damaged);
        if damaged.count() as u64 >= (self.env.conditions.members - 1) / 2 {
            return;
        }
        let id = self.any_member().id;
        if self.env.conditions.changes > 0 && !self.may_lose_disk(id) {
            return;
        }
        if let Some(member) = self.members.get_mut(&id) {
            let keys = member.platter.keys();
            if keys.is_empty() {
                return;
            }
            let key = &keys[self.env.rng.usize(..keys.len())];
            member.platter.flip(key, self.env.rng.usize(..100_000));
            member.damaged = true;
            member.crash(&mut self.env, false, "a bit of its disk flipped");
        }
    }

    fn partition(&mut self) {
        let mut places: Vec<Place> = self.members.keys().copied().map(Place::Member).collect();
        if self.env.rng.bool() {
            places.extend((0..self.hosts.len()).map(Place::Host));
            places.extend((0..self.clients.len()).map(Place::Client));
        }
        self.env.rng.shuffle(&mut places);
        let size = self.env.rng.usize(1..=places.len());
        let (one, other) = places.split_at(size);
        let both = self.env.rng.u32(..3) > 0;
        let mut ways = Vec::new();
        for from in one {
            for to in other {
                ways.push((*from, *to));
                if both {
                    ways.push((*to, *from));
                }
            }
        }
        self.env
            .note(|| format!("the network is cut, both ways: {both}: {one:?} from {other:?}"));
        self.cut(ways, 40_000 * MS);
    }

    fn cut(&mut self, ways: Vec<(Place, Place)>, longest: Nanos) {
        self.env.cuts.extend(ways.iter().copied());
        self.cut_number += 1;
        let number = self.cut_number;
        self.cuts.insert(number, ways);
        let delay = self.env.between(100 * MS, longest);
        self.env.after(delay, Event::Fault(Fault::Mend(number)));
    }

    fn mend(&mut self, number: u64) {
        self.cuts.remove(&number);
        self.env.cuts = self.cuts.values().flatten().copied().collect();
        self.env
            .note(|| "a cut of the network is mended".to_owned());
    }

    pub(super) fn heal(&mut self) {
        let env = &mut self.env;
        env.note(|| "all faults are repaired".to_owned());
        env.healed = true;
        env.slow_until = 0;
        env.conditions.heal();
        env.cuts.clear();
        self.cuts.clear();
        // Pauses end by themselves, soon.
        for member in self.members.values_mut() {
            member.doom = None;
            member.off_until = 0;
            member.platter.set_full(false);
            member.platter.set_failing(false);
            member.clock.set_wall(0);
            env.after(MS, Event::StartMember(member.id));
        }
        for host in &mut self.hosts {
            host.clock.set_wall(0);
            if host.is_copy() {
                host.lose_power(env);
            } else if env.conditions.full_hosts > 0 {
                host.make_room(env);
            }
        }
        env.after(SECOND, Event::Look);
    }
}

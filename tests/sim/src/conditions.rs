//! The conditions of a history, drawn from the seed: the size of the cluster and its faults.
//!
//! Each history has a random subset of the faults, each with a random intensity. With all faults
//! enabled, most histories would end in the same few states, and many bugs appear only when some
//! things work (swarm testing, Groce et al. 2012).

use fastrand::Rng;
use trainyard_core::lease::LeaseTimes;

use crate::clock::{MS, Nanos, SECOND};

/// The histories of seeds with this bit have job sets. Half of all random seeds have it.
pub const WITH_SETS: u64 = 1 << 47;

/// The size of the cluster and its fault rates. Times between faults are means, and 0 means never.
#[derive(Debug, Clone)]
pub struct Conditions {
    /// Schedulers.
    pub members: u64,
    /// GPU hosts.
    pub hosts: usize,
    /// Clients that work at the same time.
    pub clients: usize,
    /// Leases of the hosts.
    pub lease: LeaseTimes,
    /// Leases outlast all faults together: no host may ever lose one.
    pub patient: bool,
    /// Clients do much, and wait for little, while a fault is fresh: what is wrong for moments only
    /// is seen by those who look then.
    pub hasty: bool,
    /// Two workspaces share the hosts, and take them back from each other.
    pub shared: bool,
    /// An administrator drains hosts, and takes some out.
    pub tended: bool,
    /// Jobs have a stall timeout, the storage of all hosts hangs now and then, and an operator
    /// pauses the site.
    pub stalling: bool,
    /// When all faults are repaired.
    pub heal_at: Nanos,
    /// Messages lost, of a thousand.
    pub loss: u32,
    /// Messages between members that come twice, of a thousand.
    pub duplicate: u32,
    /// Shortest and longest way through the network.
    pub delay: (Nanos, Nanos),
    /// Longest time for a write to become durable.
    pub sync_max: Nanos,
    /// Clocks run wrong by up to so many parts per million.
    pub drift_ppm: i64,
    /// Committed bytes of log between snapshots, and bytes kept behind one.
    pub snapshot_bytes: (u64, u64),
    /// Between partitions.
    pub partitions: Nanos,
    /// Between crashes of members.
    pub member_crashes: Nanos,
    /// Between power cuts that hit all members at once.
    pub blackouts: Nanos,
    /// Between pauses of members.
    pub member_pauses: Nanos,
    /// Between writes that hang on the disks of members.
    pub disk_hangs: Nanos,
    /// Between requested changes of the leader.
    pub transfers: Nanos,
    /// Between full or failing disks of members.
    pub disk_faults: Nanos,
    /// Between flipped bits.
    pub bit_flips: Nanos,
    /// Between crashes of agents.
    pub agent_crashes: Nanos,
    /// Between pauses of agents.
    pub agent_pauses: Nanos,
    /// Between power cuts of GPU hosts.
    pub host_crashes: Nanos,
    /// Between jumps of wall clocks.
    pub wall_jumps: Nanos,
    /// Between changes of the membership.
    pub changes: Nanos,
    /// Between disks of members that are lost.
    pub disk_losses: Nanos,
    /// Between outages of minutes, of all schedulers or of the whole network.
    pub outages: Nanos,
    /// Between copies of a host's identity on another host.
    pub copies: Nanos,
    /// Between full disks of GPU hosts.
    pub full_hosts: Nanos,
    /// Witnesses extend leases. With `patient`, outages of the schedulers last for many leases, and
    /// still no host may lose one.
    pub witnesses: bool,
    /// Between sieges, in which one host is cut off from the schedulers for long, and the others
    /// for moments.
    pub sieges: Nanos,
    /// The leader switches silent hosts off.
    pub fences: bool,
    /// GPUs fail, and the leader has them reset.
    pub repairs: bool,
    /// Hosts shut down in order instead of losing their power.
    pub shutdowns: bool,
    /// Node n1 has a rack of its own, and gangs of two nodes require one rack.
    pub racks: bool,
    /// Jobs run in an image whose tag keeps changing.
    pub images: bool,
    /// The jobs whose names all clients use continue each other.
    pub continues: bool,
    /// Half of the clients' jobs are sets.
    pub sets: bool,
    /// Jobs belong to three users, half of them ask for a trial, and a trial takes three seconds.
    pub trials: bool,
    /// With witnesses, the leader also abandons unstarted attempts on silent nodes.
    pub abandons: bool,
    /// Every job fails on one host until the history heals, and on no other. No host loses its
    /// power then.
    pub bad_host: Option<BadHost>,
}

impl Conditions {
    /// Draws the conditions of a history.
    pub fn draw(rng: &mut Rng) -> Self {
        // Some histories have one or two kinds of faults, so that what these break is not mended by
        // the next one.
        let few = rng.u32(..4) == 0;
        let mut every = |chance: u32, least: u64, most: u64| {
            if rng.u32(..100) < if few { chance / 4 } else { chance } {
                rng.u64(least..=most) * SECOND
            } else {
                0
            }
        };
        let partitions = every(50, 5, 30);
        let member_crashes = every(60, 4, 30);
        let blackouts = every(35, 8, 30);
        let member_pauses = every(30, 5, 30);
        let transfers = every(40, 3, 20);
        let disk_faults = every(25, 10, 40);
        let bit_flips = every(10, 10, 40);
        let agent_crashes = every(40, 4, 30);
        let agent_pauses = every(25, 8, 40);
        let host_crashes = every(30, 10, 40);
        let wall_jumps = every(25, 5, 30);
        let disk_hangs = every(25, 5, 30);
        let members = *pick(rng, &[1, 3, 3, 3, 3, 3, 5]);
        let far = match rng.u32(..10) {
            0 => 150 * MS,
            1..4 => 20 * MS,
            _ => 2 * MS,
        };
        // From a generator of their own: histories without them stay what they were.
        let mut own = rng.clone();
        let mut every = |chance: u32, least: u64, most: u64| {
            if own.u32(..100) < chance {
                own.u64(least..=most) * SECOND
            } else {
                0
            }
        };
        let changes = every(35, 2, 15);
        let disk_losses = match changes {
            0 => 0,
            _ => every(50, 8, 40),
        };
        let copies = every(25, 5, 30);
        let patient = own.u32(..6) == 0;
        let shared = own.clone().u32(..4) == 0;
        let tended = !patient && own.clone().u64(..).is_multiple_of(5);
        let stalling = !patient && own.clone().u64(..).is_multiple_of(7);
        let outages = if patient {
            own.u64(10..=60) * SECOND
        } else {
            0
        };
        let hosts = rng.usize(1..=5);
        let clients = rng.usize(1..=4);
        let short = *pick(
            rng,
            &[
                [20_000, 10_000, 2_000],
                [10_000, 5_000, 1_000],
                [6_000, 4_000, 500],
            ],
        );
        let [lease_ms, fence_ms, heartbeat_ms] = if patient {
            [300_000, LeaseTimes::fence_of(300_000), 2_000]
        } else {
            short
        };
        let hasty = rng.u32(..3) == 0;
        let heal_at = if patient {
            own.u64(60..=180)
        } else {
            rng.u64(30..=90)
        };
        let full_hosts = if !patient && own.u32(..4) == 0 {
            own.u64(5..=30) * SECOND
        } else {
            0
        };
        let bad_host = (patient && !shared && hosts > 1 && own.bool()).then(|| BadHost {
            index: own.usize(..hosts),
            starts_programs: own.bool(),
        });
        let unless_bad = |mean: Nanos| if bad_host.is_some() { 0 } else { mean };
        let [host_crashes, wall_jumps, copies] = [host_crashes, wall_jumps, copies].map(unless_bad);
        Conditions {
            members,
            hosts,
            clients,
            lease: LeaseTimes {
                lease_ms,
                fence_ms,
                heartbeat_ms,
            },
            patient,
            hasty,
            shared,
            tended,
            stalling,
            heal_at: heal_at * SECOND,
            loss: *pick(rng, &[0, 0, 5, 50, 200]),
            duplicate: *pick(rng, &[0, 0, 10, 100]),
            delay: (MS / 20, far),
            sync_max: *pick(rng, &[MS / 2, MS / 2, 5 * MS, 60 * MS]),
            drift_ppm: *pick(rng, &[0, 100, 50_000]),
            snapshot_bytes: *pick(
                rng,
                &[
                    (2_000, 500),
                    (20_000, 5_000),
                    (200_000, 50_000),
                    (1 << 30, 0),
                ],
            ),
            partitions,
            member_crashes,
            blackouts,
            member_pauses,
            disk_hangs,
            transfers,
            disk_faults,
            bit_flips,
            agent_crashes,
            agent_pauses,
            host_crashes,
            wall_jumps,
            changes,
            disk_losses,
            outages,
            copies,
            full_hosts,
            witnesses: false,
            sieges: 0,
            fences: false,
            repairs: false,
            shutdowns: false,
            racks: false,
            images: false,
            continues: false,
            sets: false,
            trials: false,
            abandons: false,
            bad_host,
        }
    }

    /// Adds witnesses and fencing to some histories. The seed decides, so that the others stay what
    /// they were.
    pub fn add_lease_features(&mut self, seed: u64) {
        self.fences = seed % 3 == 1 && !self.patient && self.copies == 0;
        self.witnesses = matches!(seed % 5, 0 | 2) && self.bad_host.is_none();
        if !self.witnesses {
            return;
        }
        let mut rng = Rng::with_seed(!seed);
        // A copy that dies with jobs needs an administrator on a site of fewer than three hosts.
        self.copies = 0;
        if self.patient {
            self.lease.lease_ms = 60_000;
            self.lease.fence_ms = LeaseTimes::fence_of(60_000);
            self.heal_at = rng.u64(200..=400) * SECOND;
            self.outages = rng.u64(30..=90) * SECOND;
            // What may rightly cost a host its lease.
            [self.partitions, self.agent_pauses, self.host_crashes] = [0; 3];
            self.loss = self.loss.min(5);
        } else {
            self.hosts = self.hosts.max(rng.usize(1..=6));
            self.outages = *pick(&mut rng, &[0, 0, 30]) * SECOND;
            self.sieges = *pick(&mut rng, &[0, 15, 15]) * SECOND;
        }
    }

    /// Adds automatic repairs to some histories. A repair leaves a node to an administrator who
    /// acts on it, so there must be none.
    pub fn add_repairs(&mut self, seed: u64) {
        self.repairs = seed % 11 == 10 && !(self.tended || self.patient) && self.copies == 0;
    }

    /// Everything works from now on.
    pub fn heal(&mut self) {
        self.loss = 0;
        self.duplicate = 0;
        self.delay.1 = self.delay.1.min(20 * MS);
        self.sync_max = self.sync_max.min(5 * MS);
    }
}

/// A host on which every job fails, though its agent reports nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BadHost {
    /// Which one.
    pub index: usize,
    /// Programs start and fail at once. Otherwise they cannot start.
    pub starts_programs: bool,
}

/// One of several.
pub fn pick<'a, T>(rng: &mut Rng, choices: &'a [T]) -> &'a T {
    &choices[rng.usize(..choices.len())]
}

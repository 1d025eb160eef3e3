//! The nemesis, as in Jepsen: it injects random faults and operator actions one after the other,
//! and reverts many of them later.

mod disks;
mod partitions;

use std::collections::BTreeMap;

use self::disks::PendingCrash;
use super::invariants::CoveragePoint;
use super::plan::{FaultKind, RunPlan};
use super::server::ProcessInput;
use super::world::{SessionPhase, SimWorld};
use mokv::prng::Prng;
use mokv::replica::lifecycle::startup::MemberDir;
use mokv::types::NodeId;

/// The nemesis lets a server leave only while more than this many machines are voting members.
const MIN_MEMBERS: usize = 3;
/// The longest downtime of a machine after a fault, in µs.
const MAX_DOWNTIME_US: u64 = 10_000_000;
/// The longest duration of faults that end by themselves, in µs.
const MAX_FAULT_US: u64 = 8_000_000;
/// The longest pause of a process, in µs.
const MAX_PAUSE_US: u64 = 3_000_000;
/// The most times that the simulated operator repeats the request to remove one member.
const MAX_REMOVAL_REQUESTS: u64 = 40;
/// The interval between repeated removal requests, in µs. A server drops such a request a little
/// later unless it is repeated.
const REMOVAL_INTERVAL_US: u64 = 250_000;
/// The most times that the simulated operator repeats the request to finalize an upgrade, and the
/// interval between the requests in µs.
const MAX_FINALIZE_REQUESTS: u64 = 10;
const FINALIZE_INTERVAL_US: u64 = 100_000;
/// The time without new faults after a machine that may bootstrap has lost its disk, in µs. The
/// empty server needs this time to reach the existing cluster, or it would bootstrap a second one.
const QUIET_US: u64 = 8_000_000;

/// Injects the faults of a run.
#[derive(Debug)]
pub(super) struct Nemesis {
    prng: Prng,
    /// The enabled faults that are injected at points in time, as opposed to those that are active
    /// during the whole run.
    faults: Vec<FaultKind>,
    interval_us: u64,
    /// The time of the next fault.
    next_us: u64,
    /// The end of the latest quiet period, in which the nemesis injects no faults.
    pub(super) quiet_until_us: u64,
    /// The scheduled follow-ups of earlier faults, by the time at which they are due.
    follow_ups: BTreeMap<u64, Vec<FollowUp>>,
    pending_crash: Option<PendingCrash>,
}

/// A scheduled later effect of a fault, such as the end of a partition. A `usize` is the id of a
/// machine.
#[derive(Clone, Debug)]
enum FollowUp {
    /// Unblocks these network paths.
    Unblock(Vec<(usize, usize)>),
    /// Blocks these network paths again, in a flapping partition.
    Block(Vec<(usize, usize)>),
    /// Ends the slowdown of a disk.
    EndSlowdown(usize),
    /// Frees a full disk.
    FreeDisk(usize),
    /// Begins a burst of requests, many of them to this machine.
    Burst(usize),
    /// An operator asks the server of this machine to leave, if it still has this identity.
    Leave(usize, NodeId),
    /// An operator cancels the request that the server of this machine leaves.
    CancelLeave(usize),
    /// An operator starts the server of this machine again, if it has left.
    Return(usize),
    /// An operator asks all servers to remove a dead member.
    Remove(NodeId),
    /// A tool asks all servers to remove a member through etcd's `MemberRemove`.
    RemoveByApi(NodeId),
    /// An operator asks the server of this machine to finalize the upgrade.
    FinalizeUpgrade(usize),
}

impl Nemesis {
    pub(super) fn new(plan: &RunPlan, now_us: u64) -> Nemesis {
        Nemesis {
            prng: Prng::new(plan.seed ^ 0x6e65_6d65),
            faults: plan.faults.iter().copied().filter(|fault| !fault.is_constant()).collect(),
            interval_us: plan.fault_interval_ms * 1_000,
            next_us: now_us + plan.fault_interval_ms * 1_000,
            quiet_until_us: 0,
            follow_ups: BTreeMap::new(),
            pending_crash: None,
        }
    }

    /// Returns the time at which [`act`](Nemesis::act) must run next: for a fault, a follow-up or a
    /// pending crash.
    pub(super) fn next_us(&self) -> u64 {
        let follow_up_us = self.follow_ups.keys().next().copied();
        let crash_us = self.pending_crash.map(|pending_crash| pending_crash.at_us);
        follow_up_us.into_iter().chain(crash_us).fold(self.next_us, u64::min)
    }

    /// Applies the follow-ups of earlier faults that are due, and injects a new fault if it is
    /// time.
    pub(super) fn act(&mut self, world: &mut SimWorld) {
        while let Some(entry) = self.follow_ups.first_entry()
            && *entry.key() <= world.now_us
        {
            entry.remove().into_iter().for_each(|follow_up| follow_up.apply(world));
        }
        self.crash_if_ahead(world);

        if world.now_us < self.next_us {
            return;
        }
        self.next_us = world.now_us + 1 + self.prng.below(2 * self.interval_us);
        if self.faults.is_empty() {
            return;
        }

        world.refresh_atlas();
        let fault = self.faults[self.prng.below(self.faults.len() as u64) as usize];
        world.counters.faults[fault as usize] += 1;
        world.log(|| format!("--- {fault:?}"));
        let host = self.pick_target(world);
        self.inject(fault, host, world);

        // Both of these can take another server down. After a wipe, the other servers may have to
        // stay up so that the empty server finds them (`wipe_volume`).
        if fault != FaultKind::Wipe {
            if world.plan.has(FaultKind::Upgrade) {
                self.roll_out(world);
            }
            self.delay_log(host, world);
        }

        // Bursts of requests during and after a fault are most likely to expose a bug.
        if self.prng.below(2) == 0 {
            world.burst(host);
        }
        if self.prng.below(2) == 0 {
            self.schedule(MAX_PAUSE_US, FollowUp::Burst(host), world);
        }
    }

    fn inject(&mut self, fault: FaultKind, host: usize, world: &mut SimWorld) {
        match fault {
            FaultKind::Kill => {
                self.bring_down(host, world, SimWorld::kill);
                world.hosts[host].crashes_left = self.prng.below(4);
            }
            FaultKind::PowerLoss => self.bring_down(host, world, SimWorld::lose_power),
            FaultKind::Blackout => {
                (0..world.hosts.len())
                    .for_each(|host_id| self.bring_down(host_id, world, SimWorld::lose_power));
            }
            FaultKind::Pause => {
                world.hosts[host].paused_until_us = world.now_us + self.prng.below(MAX_PAUSE_US);
            }
            FaultKind::Partition => self.partition(host, world),
            FaultKind::OneWay => self.partition_one_way(world),
            FaultKind::Flapping => self.flap(host, world),
            FaultKind::BlackHole => self.drop_large_messages(host, world),
            FaultKind::SlowDisk => self.slow_down(host, world),
            FaultKind::HungDisk => self.hang(host, world),
            FaultKind::FullDisk => self.fill(host, world),
            FaultKind::BitRot | FaultKind::LostWrite | FaultKind::MisdirectedWrite => {
                self.corrupt(fault, host, world);
            }
            FaultKind::Wipe => self.wipe_volume(host, world),
            FaultKind::Skew => world.hosts[host].clock.jump_wall_clock(&mut self.prng),
            FaultKind::Join if world.is_replacing_cluster => {}
            FaultKind::Join => self.join(host, world),
            FaultKind::Leave => self.leave(host, world),
            FaultKind::Transfer => {
                (0..world.hosts.len())
                    .for_each(|host_id| world.send_input(host_id, ProcessInput::Transfer));
            }
            FaultKind::Restart => {
                world.stop(host);
                world.start_in(host, MAX_FAULT_US + self.prng.below(MAX_DOWNTIME_US));
            }
            FaultKind::Move => {
                self.bring_down(host, world, SimWorld::kill);
                world.hosts[host].change_address();
            }
            FaultKind::Loss
            | FaultKind::Duplication
            | FaultKind::Reordering
            | FaultKind::Corruption
            | FaultKind::WriteError
            | FaultKind::ReadError
            | FaultKind::ShortWrite
            | FaultKind::Drift
            | FaultKind::Upgrade => unreachable!("{fault:?} is there all the time"),
        }
    }

    /// Advances a rolling upgrade: restarts one server that runs the previous release. If there is
    /// none, sometimes requests to finalize the upgrade.
    fn roll_out(&mut self, world: &mut SimWorld) {
        let is_old = |host_id: &usize| {
            world.has_previous_release(*host_id) && !world.hosts[*host_id].is_down()
        };
        if let Some(old) = (0..world.hosts.len()).find(is_old) {
            self.inject(FaultKind::Restart, old, world);
        } else if self.prng.below(3) == 0 {
            let host = self.pick_target(world);
            for attempt in 0..=self.prng.below(MAX_FINALIZE_REQUESTS) {
                let at_us = world.now_us + 1 + attempt * FINALIZE_INTERVAL_US;
                self.follow_ups.entry(at_us).or_default().push(FollowUp::FinalizeUpgrade(host));
            }
        }
    }

    /// Picks the machine for the next fault. In half of the cases it is the leader, because faults
    /// of the leader find more bugs.
    fn pick_target(&mut self, world: &SimWorld) -> usize {
        let random_host = self.prng.below(world.hosts.len() as u64) as usize;
        let prefers_leader = self.prng.below(2) == 0;
        world.leader().filter(|_| prefers_leader).unwrap_or(random_host)
    }

    /// Ends the process of a machine with `end_process`, and starts it again later.
    fn bring_down(
        &mut self,
        host: usize,
        world: &mut SimWorld,
        end_process: fn(&mut SimWorld, usize),
    ) {
        if world.hosts[host].is_retired {
            return;
        }
        world.counters.deaths += 1;
        end_process(world, host);
        self.start_later(host, MAX_DOWNTIME_US, world);
    }

    /// Schedules the restart of a machine's process: after a short delay as by a process manager,
    /// or after up to `max_delay_us` as by a person.
    fn start_later(&mut self, host: usize, max_delay_us: u64, world: &mut SimWorld) {
        let max_delay_us =
            if self.prng.below(2) == 0 { max_delay_us } else { MAX_DOWNTIME_US / 50 };
        world.start_in(host, self.prng.below(max_delay_us));
    }

    fn join(&mut self, host: usize, world: &mut SimWorld) {
        if world.hosts[host].is_retired {
            // A machine that left returns with an empty disk.
            world.wipe(host);
            world.hosts[host].is_retired = false;
            world.start_in(host, 0);
        } else {
            world.add_host();
        }
    }

    fn leave(&mut self, host: usize, world: &mut SimWorld) {
        let members =
            world.hosts.iter().filter(|host| !host.is_retired && !host.is_non_voter).count();
        let Some(id) = world.hosts[host].server().map(|server| server.id) else { return };

        // The fault atlas counts a leaving server as lost at once, because other servers may fail
        // before the removal is committed.
        if members > MIN_MEMBERS && world.may_lose_data(host) {
            world.atlas.mark_faulty(id);
            world.invariants.allow_removal(id);

            // The server leaves by itself, is killed and removed as dead, or is removed through
            // etcd's API.
            let mut request = FollowUp::Leave(host, id);
            if self.prng.below(2) == 0 {
                self.bring_down(host, world, SimWorld::kill);
                request = FollowUp::Remove(id);
            }
            if world.plan.is_managed() && self.prng.below(4) > 0 {
                request = FollowUp::RemoveByApi(id);
            }

            for attempt in 0..=self.prng.below(MAX_REMOVAL_REQUESTS) {
                let at_us = world.now_us + 1 + attempt * REMOVAL_INTERVAL_US;
                self.follow_ups.entry(at_us).or_default().push(request.clone());
            }

            self.schedule(
                MAX_REMOVAL_REQUESTS * REMOVAL_INTERVAL_US,
                FollowUp::CancelLeave(host),
                world,
            );
            self.schedule(
                MAX_REMOVAL_REQUESTS * REMOVAL_INTERVAL_US,
                FollowUp::Return(host),
                world,
            );
        }
    }

    /// Wipes the data of a machine and restarts it, unless too few intact copies of the data would
    /// remain.
    fn wipe_volume(&mut self, host: usize, world: &mut SimWorld) {
        if !world.may_lose_data(host) {
            return;
        }

        world.kill(host);
        if world.hosts[host].disk.member_dir() == MemberDir::EtcdSubdir && self.prng.below(2) == 0 {
            world.delete_data(host, "member");
        } else {
            world.wipe(host);
        }

        if world.plan.dead_after_ms > 0 && !world.plan.is_managed() && self.prng.below(2) == 0 {
            world.hosts[host].replace_machine();
            world.invariants.counts.add(CoveragePoint::RenewedMachine);
        }

        // The first machine keeps its permission to bootstrap only if it will find the existing
        // cluster. That is certain only in the fault phase, because the simulated operator may stop
        // the other servers at any time afterwards.
        if host == 0
            && world.sessions.phase == SessionPhase::Active
            && world.can_discover_cluster(host)
        {
            self.end_all(world);
            self.quiet_until_us = world.now_us + QUIET_US;
            self.next_us = self.quiet_until_us;
            world.hosts[host].may_bootstrap = true;
        }

        self.start_later(host, MAX_DOWNTIME_US / 5, world);
    }

    /// Ends the current faults: applies all scheduled follow-ups at once, and unblocks all network
    /// paths.
    pub(super) fn end_all(&mut self, world: &mut SimWorld) {
        for follow_up in std::mem::take(&mut self.follow_ups).into_values().flatten() {
            follow_up.apply(world);
        }
        self.pending_crash = None;
        world.network.heal();
    }

    /// Schedules a follow-up after a random delay of at most `max_delay_us`.
    fn schedule(&mut self, max_delay_us: u64, follow_up: FollowUp, world: &SimWorld) {
        let at_us = world.now_us + 1 + self.prng.below(max_delay_us);
        self.follow_ups.entry(at_us).or_default().push(follow_up);
    }
}

impl FollowUp {
    fn apply(self, world: &mut SimWorld) {
        match self {
            FollowUp::Unblock(paths) => {
                paths.into_iter().for_each(|path| world.network.unblock(path))
            }
            FollowUp::Block(paths) => paths.into_iter().for_each(|path| world.network.block(path)),
            FollowUp::EndSlowdown(host) => world.hosts[host].disk.set_slow(1),
            FollowUp::FreeDisk(host) => world.hosts[host].disk.set_full(false),
            FollowUp::Burst(host) => world.burst(host),
            FollowUp::Leave(host, id) => {
                if world.hosts[host].server().is_some_and(|server| server.id == id) {
                    world.send_input(host, ProcessInput::Leave);
                }
            }
            FollowUp::RemoveByApi(id) => world.remove_by_api(id),
            FollowUp::FinalizeUpgrade(host) => world.finalize_upgrade(host),
            FollowUp::CancelLeave(host) => world.send_input(host, ProcessInput::CancelLeave),
            FollowUp::Return(host) => {
                if world.hosts[host].is_retired {
                    world.return_after_removal(host);
                }
            }
            FollowUp::Remove(id) => {
                (0..world.hosts.len())
                    .for_each(|host_id| world.send_input(host_id, ProcessInput::Remove(id)));
            }
        }
    }
}

//! The nemesis, as in Jepsen: it injects random faults and operator actions one after the other, and reverts many of them later.

mod cuts;
mod disks;

use std::collections::BTreeMap;

use self::disks::Ambush;
use super::invariants::Seen;
use super::plan::{Fault, Plan};
use super::server::Input;
use super::world::{Phase, World};
use mokv::prng::Prng;
use mokv::replica::startup::Home;
use mokv::types::NodeId;

/// The nemesis lets a server leave only while more than this many machines are voting members.
const MIN_MEMBERS: usize = 3;
/// The longest downtime of a machine after a fault, in µs.
const DOWN_US: u64 = 10_000_000;
/// The longest duration of faults that end by themselves, in µs.
const LASTING_US: u64 = 8_000_000;
/// The longest pause of a process, in µs.
const PAUSE_US: u64 = 3_000_000;
/// The most times that the simulated operator repeats the request to remove one member.
const REMOVAL_TIMES: u64 = 40;
/// The interval between repeated removal requests, in µs. A server drops such a request a little later unless it is repeated.
const REMOVAL_INTERVAL_US: u64 = 250_000;
/// The most times that the simulated operator repeats the request to finalize an upgrade, and the interval between the requests in µs.
const FINISH_TIMES: u64 = 10;
const FINISH_INTERVAL_US: u64 = 100_000;
/// The time without new faults after a machine that may bootstrap has lost its disk, in µs. The empty server needs this time to reach the existing cluster, or it would bootstrap a second one.
const QUIET_US: u64 = 8_000_000;

/// Injects the faults of a run.
#[derive(Debug)]
pub(super) struct Nemesis {
    prng: Prng,
    /// The enabled faults that are injected at points in time, as opposed to those that are active during the whole run.
    faults: Vec<Fault>,
    interval_us: u64,
    /// The time of the next fault.
    next_us: u64,
    /// The end of the latest quiet period, in which the nemesis injects no faults.
    pub(super) quiet_until_us: u64,
    /// The scheduled follow-ups of earlier faults, by the time at which they are due.
    sequels: BTreeMap<u64, Vec<Sequel>>,
    ambush: Option<Ambush>,
}

/// A scheduled later effect of a fault, such as the end of a partition. A `usize` is the id of a machine.
#[derive(Clone, Debug)]
enum Sequel {
    /// Unblocks these network paths.
    Mend(Vec<(usize, usize)>),
    /// Blocks these network paths again, in a flapping partition.
    CutAgain(Vec<(usize, usize)>),
    /// Ends the slowdown of a disk.
    SpeedUp(usize),
    /// Frees a full disk.
    Empty(usize),
    /// Begins a burst of requests, many of them to this machine.
    Burst(usize),
    /// An operator asks the server of this machine to leave, if it still has this identity.
    Leave(usize, NodeId),
    /// An operator cancels the request that the server of this machine leaves.
    Stay(usize),
    /// An operator starts the server of this machine again, if it has left.
    Return(usize),
    /// An operator asks all servers to remove a dead member.
    Remove(NodeId),
    /// A tool asks all servers to remove a member through etcd's `MemberRemove`.
    Expel(NodeId),
    /// An operator asks the server of this machine to finalize the upgrade.
    FinishUpgrade(usize),
}

impl Nemesis {
    pub(super) fn new(plan: &Plan, now_us: u64) -> Nemesis {
        Nemesis {
            prng: Prng::new(plan.seed ^ 0x6e65_6d65),
            faults: plan.faults.iter().copied().filter(|fault| !fault.is_constant()).collect(),
            interval_us: plan.fault_interval_ms * 1_000,
            next_us: now_us + plan.fault_interval_ms * 1_000,
            quiet_until_us: 0,
            sequels: BTreeMap::new(),
            ambush: None,
        }
    }

    /// Returns the time at which [`act`](Nemesis::act) must run next: for a fault, a follow-up or a pending crash.
    pub(super) fn next_us(&self) -> u64 {
        let sequel_us = self.sequels.keys().next().copied();
        let ambush_us = self.ambush.map(|ambush| ambush.at_us);
        sequel_us.into_iter().chain(ambush_us).fold(self.next_us, u64::min)
    }

    /// Applies the follow-ups of earlier faults that are due, and injects a new fault if it is time.
    pub(super) fn act(&mut self, world: &mut World) {
        while let Some(entry) = self.sequels.first_entry()
            && *entry.key() <= world.now_us
        {
            entry.remove().into_iter().for_each(|sequel| sequel.come(world));
        }
        self.crash_if_ahead(world);

        if world.now_us < self.next_us {
            return;
        }
        self.next_us = world.now_us + 1 + self.prng.below(2 * self.interval_us);
        if self.faults.is_empty() {
            return;
        }

        world.note_replaced();
        let fault = self.faults[self.prng.below(self.faults.len() as u64) as usize];
        world.tally.faults[fault as usize] += 1;
        world.say(|| format!("--- {fault:?}"));
        let host = self.victim(world);
        self.strike(fault, host, world);

        // Both of these can take another server down. After a wipe, the other servers may have to stay up so that the empty server finds them (`take_volume`).
        if fault != Fault::Wipe {
            if world.plan.has(Fault::Upgrade) {
                self.roll_out(world);
            }
            self.delay_log(host, world);
        }

        // Bursts of requests during and after a fault are most likely to expose a bug.
        if self.prng.below(2) == 0 {
            world.burst(host);
        }
        if self.prng.below(2) == 0 {
            self.later(PAUSE_US, Sequel::Burst(host), world);
        }
    }

    fn strike(&mut self, fault: Fault, host: usize, world: &mut World) {
        match fault {
            Fault::Kill => {
                self.bring_down(host, world, World::kill);
                world.hosts[host].crashes = self.prng.below(4);
            }
            Fault::PowerLoss => self.bring_down(host, world, World::lose_power),
            Fault::Blackout => {
                (0..world.hosts.len()).for_each(|at| self.bring_down(at, world, World::lose_power));
            }
            Fault::Pause => {
                world.hosts[host].stalled_until_us = world.now_us + self.prng.below(PAUSE_US);
            }
            Fault::Partition => self.partition(host, world),
            Fault::OneWay => self.cut_one_way(world),
            Fault::Flapping => self.flap(host, world),
            Fault::BlackHole => self.narrow(host, world),
            Fault::SlowDisk => self.slow_down(host, world),
            Fault::HungDisk => self.hang(host, world),
            Fault::FullDisk => self.fill(host, world),
            Fault::BitRot | Fault::LostWrite | Fault::MisdirectedWrite => {
                self.lie(fault, host, world);
            }
            Fault::Wipe => self.take_volume(host, world),
            Fault::Skew => world.hosts[host].clock.set_wall(&mut self.prng),
            Fault::Join if world.is_fragile => {}
            Fault::Join => self.join(host, world),
            Fault::Leave => self.leave(host, world),
            Fault::Transfer => {
                (0..world.hosts.len()).for_each(|at| world.tell(at, Input::Transfer));
            }
            Fault::Restart => {
                world.stop(host);
                world.start_in(host, LASTING_US + self.prng.below(DOWN_US));
            }
            Fault::Move => {
                self.bring_down(host, world, World::kill);
                world.hosts[host].move_away();
            }
            Fault::Loss
            | Fault::Duplication
            | Fault::Reordering
            | Fault::Corruption
            | Fault::WriteError
            | Fault::ReadError
            | Fault::ShortWrite
            | Fault::Drift
            | Fault::Upgrade => unreachable!("{fault:?} is there all the time"),
        }
    }

    /// Advances a rolling upgrade: restarts one server that runs the previous release. If there is none, sometimes requests to finalize the upgrade.
    fn roll_out(&mut self, world: &mut World) {
        let is_old = |at: &usize| world.has_previous_release(*at) && !world.hosts[*at].is_down();
        if let Some(old) = (0..world.hosts.len()).find(is_old) {
            self.strike(Fault::Restart, old, world);
        } else if self.prng.below(3) == 0 {
            let asked = self.victim(world);
            for time in 0..=self.prng.below(FINISH_TIMES) {
                let at_us = world.now_us + 1 + time * FINISH_INTERVAL_US;
                self.sequels.entry(at_us).or_default().push(Sequel::FinishUpgrade(asked));
            }
        }
    }

    /// Picks the machine for the next fault. In half of the cases it is the leader, because faults of the leader find more bugs.
    fn victim(&mut self, world: &World) -> usize {
        let any = self.prng.below(world.hosts.len() as u64) as usize;
        let is_leader_meant = self.prng.below(2) == 0;
        world.leader().filter(|_| is_leader_meant).unwrap_or(any)
    }

    /// Ends the process of a machine with `how`, and starts it again later.
    fn bring_down(&mut self, host: usize, world: &mut World, how: fn(&mut World, usize)) {
        if world.hosts[host].is_retired {
            return;
        }
        world.tally.deaths += 1;
        how(world, host);
        self.start_later(host, DOWN_US, world);
    }

    /// Schedules the restart of a machine's process: after a short delay as by a process manager, or after up to `most_us` as by a person.
    fn start_later(&mut self, host: usize, most_us: u64, world: &mut World) {
        let most_us = if self.prng.below(2) == 0 { most_us } else { DOWN_US / 50 };
        world.start_in(host, self.prng.below(most_us));
    }

    fn join(&mut self, host: usize, world: &mut World) {
        if world.hosts[host].is_retired {
            // A machine that left returns with an empty disk.
            world.wipe(host);
            world.hosts[host].is_retired = false;
            world.start_in(host, 0);
        } else {
            world.add_host();
        }
    }

    fn leave(&mut self, host: usize, world: &mut World) {
        let members =
            world.hosts.iter().filter(|host| !host.is_retired && !host.is_non_voter).count();
        let Some(id) = world.hosts[host].server().map(|server| server.id) else { return };

        // The fault atlas counts a leaving server as lost at once, because other servers may fail before the removal is committed.
        if members > MIN_MEMBERS && world.may_damage(host) {
            world.atlas.damaged(id);
            world.watch.may_go(id);

            // The server leaves by itself, is killed and removed as dead, or is removed through etcd's API.
            let mut request = Sequel::Leave(host, id);
            if self.prng.below(2) == 0 {
                self.bring_down(host, world, World::kill);
                request = Sequel::Remove(id);
            }
            if world.plan.is_managed() && self.prng.below(4) > 0 {
                request = Sequel::Expel(id);
            }

            for time in 0..=self.prng.below(REMOVAL_TIMES) {
                let at_us = world.now_us + 1 + time * REMOVAL_INTERVAL_US;
                self.sequels.entry(at_us).or_default().push(request.clone());
            }

            self.later(REMOVAL_TIMES * REMOVAL_INTERVAL_US, Sequel::Stay(host), world);
            self.later(REMOVAL_TIMES * REMOVAL_INTERVAL_US, Sequel::Return(host), world);
        }
    }

    /// Wipes the data of a machine and restarts it, unless too few intact copies of the data would remain.
    fn take_volume(&mut self, host: usize, world: &mut World) {
        if !world.may_damage(host) {
            return;
        }

        world.kill(host);
        if world.hosts[host].disk.home() == Home::Member && self.prng.below(2) == 0 {
            world.empty(host, "member");
        } else {
            world.wipe(host);
        }

        if world.plan.dead_after_ms > 0 && !world.plan.is_managed() && self.prng.below(2) == 0 {
            world.hosts[host].renew();
            world.watch.counts.add(Seen::RenewedMachine);
        }

        // The first machine keeps its permission to bootstrap only if it will find the existing cluster. That is certain only in the fault phase, because the simulated operator may stop the other servers at any time afterwards.
        if host == 0 && world.sessions.phase == Phase::Active && world.can_hear_of_cluster(host) {
            self.end_all(world);
            self.quiet_until_us = world.now_us + QUIET_US;
            self.next_us = self.quiet_until_us;
            world.hosts[host].may_bootstrap = true;
        }

        self.start_later(host, DOWN_US / 5, world);
    }

    /// Ends the current faults: applies all scheduled follow-ups at once, and unblocks all network paths.
    pub(super) fn end_all(&mut self, world: &mut World) {
        for sequel in std::mem::take(&mut self.sequels).into_values().flatten() {
            sequel.come(world);
        }
        self.ambush = None;
        world.network.heal();
    }

    /// Schedules a follow-up after a random delay of at most `most_us`.
    fn later(&mut self, most_us: u64, sequel: Sequel, world: &World) {
        let at_us = world.now_us + 1 + self.prng.below(most_us);
        self.sequels.entry(at_us).or_default().push(sequel);
    }
}

impl Sequel {
    fn come(self, world: &mut World) {
        match self {
            Sequel::Mend(paths) => paths.into_iter().for_each(|path| world.network.unblock(path)),
            Sequel::CutAgain(paths) => paths.into_iter().for_each(|path| world.network.block(path)),
            Sequel::SpeedUp(host) => world.hosts[host].disk.set_slow(1),
            Sequel::Empty(host) => world.hosts[host].disk.set_full(false),
            Sequel::Burst(host) => world.burst(host),
            Sequel::Leave(host, id) => {
                if world.hosts[host].server().is_some_and(|server| server.id == id) {
                    world.tell(host, Input::Leave);
                }
            }
            Sequel::Expel(id) => world.expel(id),
            Sequel::FinishUpgrade(host) => world.finish_upgrade(host),
            Sequel::Stay(host) => world.tell(host, Input::Stay),
            Sequel::Return(host) => {
                if world.hosts[host].is_retired {
                    world.return_after_removal(host);
                }
            }
            Sequel::Remove(id) => {
                (0..world.hosts.len()).for_each(|at| world.tell(at, Input::Remove(id)));
            }
        }
    }
}

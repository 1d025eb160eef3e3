//! Starts, stops, kills and wipes machines and their processes.

use super::{Event, World};
use crate::clock::Clock;
use crate::disk::{Answer, DiskPlan, SimDisk, Submitted};
use crate::host::{Host, Process};
use crate::plan::{Fault, MAX_HOSTS, Plan};
use crate::server::{Input, Server};
use crate::violation::Property;
use mokv::replica::DiskQueue;
use mokv::storage::RecoveryError;

/// The longest downtime of a process before it is started again, in µs.
const DOWNTIME_US: u64 = 5_000_000;
/// The longest downtime of a process in a crash loop, in µs.
const CRASH_LOOP_US: u64 = 50_000;
/// The longest delay of the first start of a managed server, in µs. The other founders wait less.
const LATE_US: u64 = 12_000_000;
/// The grace period of a process that is told to stop, in µs.
const GRACE_US: u64 = 5_000_000;
/// The longest time for which a former member cannot resolve its seeds after a start, in µs. A
/// server that bootstraps waits less for them.
const UNRESOLVED_US: u64 = 10_000_000;

impl World {
    /// Adds a machine without data, and starts its process.
    pub(crate) fn add_host(&mut self) -> Option<usize> {
        let number = self.hosts.len();
        if number >= MAX_HOSTS {
            return None;
        }
        let has = |fault| self.plan.has(fault);
        let clock = Clock::draw(has(Fault::Drift), has(Fault::Skew), &mut self.prng);
        let disk = SimDisk::new(self.prng.next_u64(), disk_plan(&self.plan, number));
        self.hosts.push(Host::new(number, disk, clock, &self.plan));
        let is_late =
            self.plan.is_managed() && !self.plan.faults.is_empty() && self.prng.below(2) == 0;
        let after_us = if is_late { self.prng.below(LATE_US) } else { 0 };
        self.plan_event(after_us, Event::Start { host: number });
        Some(number)
    }

    /// Starts the process of a machine, if none runs.
    pub(crate) fn start(&mut self, at: usize) {
        let is_kept_down = self.hosts[at].is_retired || self.kept_down.contains(&at);
        if !self.hosts[at].is_down() || is_kept_down {
            return;
        }
        self.tally.starts += 1;
        self.install(at);
        let result = self.hosts[at].start(&self.plan);
        if let Err(error) = result {
            return self.refuses_to_start(at, &error);
        }
        let host = &mut self.hosts[at];
        let Process::Starting(start) = &host.process else { panic!("it has just been started") };
        let found = &start.found;
        let snapshot = found.snapshot.clone().unwrap_or_default();
        self.watch.starts(found.identity, (found.hard_state, &snapshot, &found.entries), None);
        let (id, entries) = (found.identity.node, found.entries.len());
        let is_empty = start.ops.is_empty();
        self.watch.uses(id, (at, host.lost_disks));
        if host.is_former_member && found.identity.cluster.is_none() {
            host.unresolved_until_us = self.now_us + self.prng.below(UNRESOLVED_US);
        }
        self.say(|| {
            format!("n{} starts as {id}: {entries} entries after {}", at + 1, snapshot.index)
        });
        if is_empty { self.runs(at) } else { self.submit_start(at) }
    }

    /// Completes an op of a process that is starting.
    pub(super) fn start_goes_on(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        let Process::Starting(start) = &mut host.process else { panic!("it is starting") };
        let op = start.ops.pop_front().expect("an op was under way");
        let is_done = start.ops.is_empty();
        if host.disk.complete(&op).is_err() {
            self.tally.deaths += 1;
            self.kill(at);
            return self.start_later(at);
        }
        if is_done { self.runs(at) } else { self.submit_start(at) }
    }

    fn submit_start(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        let Process::Starting(start) = &host.process else { panic!("it is starting") };
        let op = start.ops.front().expect("there is an op to do").clone();
        let Submitted::Done { after_us } = host.disk.submit(&op) else { return };
        let life = Some(host.life);
        let input = Input::Written(DiskQueue::Log, op);
        self.plan_event(after_us, Event::Arrive { host: at, life, input });
    }

    fn runs(&mut self, at: usize) {
        match self.hosts[at].run(&self.plan, self.now_us) {
            Ok(()) => self.runs_after(at),
            Err(error) => self.refuses_to_start(at, &error),
        }
    }

    /// Handles a successful recovery. It is a violation if damage should have been detected.
    fn runs_after(&mut self, at: usize) {
        let lied = self.hosts[at].lied.take();
        if lied == Some(Answer::Detect) {
            let detail = format!("n{} accepts a damaged disk", at + 1);
            self.report(Property::Recovery, detail);
        }
        let id = self.hosts[at].identity.expect("what runs has an identity");
        self.watch.runs(id);
        if lied == Some(Answer::Either) {
            self.atlas.replaced(id);
        }
        self.plan_turn(at);
    }

    /// Handles a process that rejects its disk. This is a violation if the disk is undamaged.
    /// Otherwise the process asks to heal.
    fn refuses_to_start(&mut self, at: usize, error: &RecoveryError) {
        self.say(|| format!("n{} rejects its disk: {error}", at + 1));
        if matches!(error, RecoveryError::Read { .. } | RecoveryError::List(_)) {
            // The read failed, and the next one may succeed.
            self.hosts[at].end();
            return self.start_later(at);
        }
        if matches!(self.hosts[at].lied, None | Some(Answer::Repair)) || !error.is_damage() {
            let detail = format!("n{} rejects an undamaged disk: {error}", at + 1);
            self.report(Property::Recovery, detail);
        }
        self.tally.damage_found += 1;
        self.hosts[at].end();
        self.ask_to_heal(at);
    }

    pub(super) fn start_later(&mut self, host: usize) {
        let after_us = self.prng.below(DOWNTIME_US);
        self.start_in(host, after_us);
    }

    /// Kills a process. Its writes stay visible.
    pub(crate) fn kill(&mut self, at: usize) {
        if self.hosts[at].is_down() {
            return;
        }
        self.hosts[at].disk.kill();
        self.dies(at);
    }

    /// Kills a process in a crash loop. Its process manager starts it again at once.
    pub(super) fn crash_again(&mut self, at: usize) {
        self.hosts[at].crashes -= 1;
        self.tally.deaths += 1;
        self.kill(at);
        let after_us = self.prng.below(CRASH_LOOP_US);
        self.start_in(at, after_us);
        self.burst(at);
    }

    /// Cuts the power of a machine. If its disk has damage that recovery must detect, it only kills the
    /// process: the damaged file could be lost with the power, and nothing would be left to detect.
    pub(crate) fn lose_power(&mut self, at: usize) {
        if self.hosts[at].lied == Some(Answer::Detect) {
            return self.kill(at);
        }
        self.hosts[at].disk.lose_power();
        self.dies(at);
    }

    fn dies(&mut self, at: usize) {
        self.say(|| format!("n{} is down", at + 1));
        self.forget_links(at);
        self.hosts[at].end();
        self.fail_requests_of(at);
    }

    /// Gives a machine that is down an empty disk. Its old identity may lose its vote.
    pub(crate) fn wipe(&mut self, at: usize) {
        self.say(|| format!("n{} has an empty disk", at + 1));
        self.tally.wipes += 1;
        self.remove_files(at);
        let host = &mut self.hosts[at];
        host.lost_disks += 1;
        (host.is_former_member, host.aside_at, host.unresolved_until_us) = (false, None, 0);
        // If it could bootstrap while the others are unreachable, it would create a second cluster.
        host.may_bootstrap &= !self.watch.has_cluster();
    }

    /// Sets the data of a removed server aside, and starts it again with the same settings.
    pub(crate) fn return_after_removal(&mut self, at: usize) {
        self.say(|| format!("n{} has set its data aside", at + 1));
        self.remove_files(at);
        self.hosts[at].is_former_member = true;
        self.hosts[at].is_retired = false;
        self.start_later(at);
    }

    pub(super) fn remove_files(&mut self, at: usize) {
        if let Some(id) = self.hosts[at].identity {
            self.watch.is_gone(id);
            self.atlas.damaged(id);
        }
        self.hosts[at].wipe();
    }

    /// Returns whether a machine with an empty disk would soon find its cluster.
    pub(crate) fn can_hear_of_cluster(&self, at: usize) -> bool {
        self.hosts.iter().any(|other| {
            let is_member =
                other.server().is_some_and(|it| it.cluster().is_some() && !it.is_stopping());
            other.number != at
                && is_member
                && other.stalled_until_us.max(other.unresolved_until_us) <= self.now_us
        })
    }

    /// Ends all faults of a machine, and starts its process if none runs.
    pub(crate) fn heal(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        host.crashes = 0;
        host.disk.set_slow(1);
        host.disk.set_full(false);
        host.disk.set_plan(DiskPlan {
            flush_us: self.plan.speeds.of(at).flush_us,
            ..DiskPlan::default()
        });
        host.hung_until_us = host.hung_until_us.min(self.now_us);
        host.stalled_until_us = host.stalled_until_us.min(self.now_us);
        if host.server().is_some_and(Server::is_stopping) || self.has_previous_release(at) {
            self.kill(at);
        }
        if self.hosts[at].is_down() {
            self.start(at);
        } else {
            self.plan_turn(at);
        }
    }

    /// Returns whether the data of a machine may be lost, with a good copy of everything remaining.
    pub(crate) fn may_damage(&self, at: usize) -> bool {
        let Some(id) = self.hosts[at].identity else { return false };
        self.hosts[at].lied.is_none()
            && self.watch.is_founded()
            && self.atlas.permits(&self.watch.configurations_in_play(), id)
    }

    /// Returns whether a configuration that may be in force has the server of a machine.
    pub(crate) fn is_member(&self, at: usize) -> bool {
        let in_play = self.watch.configurations_in_play();
        self.hosts[at].identity.is_some_and(|id| in_play.iter().any(|known| known.contains(id)))
    }

    /// Notes that the data of a machine is damaged, and whether it is beyond repair.
    pub(crate) fn is_damaged(&mut self, at: usize, beyond_repair: bool) {
        if let (true, Some(id)) = (beyond_repair, self.hosts[at].identity) {
            self.atlas.damaged(id);
            self.watch.may_go(id);
        }
    }

    /// Plans the start of a process.
    pub(crate) fn start_in(&mut self, host: usize, after_us: u64) {
        self.plan_event(after_us, Event::Start { host });
    }

    /// Passes an input to a process.
    pub(crate) fn tell(&mut self, host: usize, input: Input) {
        self.arrive(host, None, input);
    }

    /// Stops a process as a rollout does: it has a grace period to transfer leadership and to
    /// answer requests. A process that is still starting is killed.
    pub(crate) fn stop(&mut self, host: usize) {
        if self.hosts[host].server().is_none() {
            return self.kill(host);
        }
        let life = self.hosts[host].life;
        self.tell(host, Input::Stop);
        self.plan_event(GRACE_US * self.plan.speeds.patience(), Event::GraceEnds { host, life });
    }
}

/// Returns the behaviour of disks without injected slowdowns and hangs.
fn disk_plan(plan: &Plan, host: usize) -> DiskPlan {
    let odds = |fault, one_in| plan.has(fault).then_some(one_in);
    DiskPlan {
        write_us: (10, 60),
        sync_us: (60, 400),
        flush_us: plan.speeds.of(host).flush_us,
        read_us: (20, 200),
        slow_one_in: Some(1_000),
        slow_factor: 50,
        error_one_in: odds(Fault::WriteError, 3_000),
        read_error_one_in: odds(Fault::ReadError, 50),
        short_write_one_in: odds(Fault::ShortWrite, 3_000),
        capacity_bytes: None,
    }
}

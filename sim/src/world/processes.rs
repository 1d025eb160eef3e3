//! Adds, stops and kills machines and their processes.

use super::{Event, World};
use crate::clock::Clock;
use crate::disk::{Answer, DiskPlan, SimDisk};
use crate::host::Host;
use crate::invariants::Seen;
use crate::plan::{Fault, MAX_HOSTS, Plan};
use crate::server::{Input, Server};
use mokv::types::NodeId;

/// The longest downtime of a process before it is started again, in µs.
const DOWNTIME_US: u64 = 5_000_000;
/// The longest downtime of a process in a crash loop, in µs.
const CRASH_LOOP_US: u64 = 50_000;
/// The longest delay of a server's first start in a managed run, in µs. It exceeds the time for which the other initial members wait, so they may bootstrap without it.
const LATE_US: u64 = 12_000_000;
/// The time between the request to stop and the kill of a process that has not exited, in µs.
const GRACE_US: u64 = 5_000_000;

impl World {
    /// Adds a machine without data, and schedules the start of its process. Returns its id, or `None` if the run has the most machines already.
    pub(crate) fn add_host(&mut self) -> Option<usize> {
        let number = (self.hosts.len() < MAX_HOSTS).then(|| self.provide_host())?;
        let is_late =
            self.plan.is_managed() && !self.plan.faults.is_empty() && self.prng.below(2) == 0;
        let after_us = if is_late { self.prng.below(LATE_US) } else { 0 };
        self.plan_event(after_us, Event::Start { host: number });
        Some(number)
    }

    /// Adds a machine without data or a process.
    pub(super) fn provide_host(&mut self) -> usize {
        let number = self.hosts.len();
        let has = |fault| self.plan.has(fault);
        let clock = Clock::draw(has(Fault::Drift), has(Fault::Skew), &mut self.prng);
        let disk = SimDisk::new(self.prng.next_u64(), disk_plan(&self.plan, number));
        self.hosts.push(Host::new(number, disk, clock, &self.plan));
        number
    }

    pub(super) fn start_later(&mut self, host: usize) {
        let after_us = self.prng.below(DOWNTIME_US);
        self.start_in(host, after_us);
    }

    /// Kills a machine's process. Its completed writes stay visible, even if they are not durable.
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

    /// Cuts the power of a machine. If its disk has corruption that recovery must detect, only kills the process: a power loss could drop the corrupted file, and nothing would be left to detect.
    pub(crate) fn lose_power(&mut self, at: usize) {
        if self.hosts[at].lied == Some(Answer::Detect) {
            return self.kill(at);
        }
        self.hosts[at].disk.lose_power();
        self.dies(at);
    }

    pub(super) fn dies(&mut self, at: usize) {
        self.say(|| format!("n{} is down", at + 1));
        if self.is_ahead(at) {
            self.watch.counts.add(Seen::CrashAhead);
        }
        self.forget_links(at);
        self.hosts[at].end();
        self.fail_requests_of(at);
    }

    /// Returns whether the process of a machine has applied entries that are not on its disk.
    pub(crate) fn is_ahead(&self, at: usize) -> bool {
        let server = self.hosts[at].server();
        server.is_some_and(|server| self.watch.is_ahead(server.id, server.service.replica()))
    }

    /// Restarts a server that has left its cluster, with the same settings.
    pub(crate) fn return_after_removal(&mut self, at: usize) {
        self.hosts[at].is_retired = false;
        self.start_later(at);
    }

    /// Returns whether a machine with an empty disk would soon discover its cluster: another member runs, is not paused, and can be resolved.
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
        host.log_hung_until_us = 0;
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

    /// Resumes the plan's constant faults of the network and the disks, and restarts the clients.
    pub(crate) fn resume_faults(&mut self) {
        self.network.stir();
        for host in &mut self.hosts {
            host.disk.set_plan(disk_plan(&self.plan, host.number));
        }
        self.workload.resume(self.plan.clients, self.now_us);
        self.burst(0);
    }

    /// Returns whether the data of a machine may be corrupted or wiped, so that an intact copy of all acknowledged data remains.
    pub(crate) fn may_damage(&self, at: usize) -> bool {
        let Some(id) = self.hosts[at].identity else { return false };

        // A voter whose id is on no disk counts as faulty. This happens if a healing server was admitted as a learner and promoted, but crashed before it stored its new id.
        let in_play = self.watch.configurations_in_play();
        let has_no_disk = |id: &&NodeId| self.hosts.iter().all(|host| host.identity != Some(**id));
        let mut atlas = self.atlas.clone();
        in_play
            .iter()
            .flat_map(|it| &it.voters)
            .filter(has_no_disk)
            .for_each(|id| atlas.damaged(*id));

        self.hosts[at].lied.is_none()
            && !self.is_fragile
            && self.watch.is_followed(id)
            && self.watch.is_founded()
            && atlas.permits(&in_play, id)
    }

    /// Returns whether the server of a machine is in any configuration that may be in force.
    pub(crate) fn is_member(&self, at: usize) -> bool {
        let in_play = self.watch.configurations_in_play();
        self.hosts[at].identity.is_some_and(|id| in_play.iter().any(|known| known.contains(id)))
    }

    /// Records that the data of a machine was corrupted. If it is `beyond_repair`, the server counts as faulty and may lose its vote.
    pub(crate) fn is_damaged(&mut self, at: usize, beyond_repair: bool) {
        if let (true, Some(id)) = (beyond_repair, self.hosts[at].identity) {
            self.atlas.damaged(id);
            self.watch.may_go(id);
        }
    }

    /// Schedules the start of a machine's process.
    pub(crate) fn start_in(&mut self, host: usize, after_us: u64) {
        self.plan_event(after_us, Event::Start { host });
    }

    /// Delivers an input to a machine's process at once.
    pub(crate) fn tell(&mut self, host: usize, input: Input) {
        self.arrive(host, None, input);
    }

    /// Stops a process as a rollout does: it gets a grace period to transfer leadership and to finish its requests. A process that is still starting is killed.
    pub(crate) fn stop(&mut self, host: usize) {
        if self.hosts[host].server().is_none() {
            return self.kill(host);
        }
        let life = self.hosts[host].life;
        self.tell(host, Input::Stop);
        self.plan_event(GRACE_US * self.plan.speeds.patience(), Event::GraceEnds { host, life });
    }
}

/// Returns the base latencies and error rates of a machine's disk, without the slowdowns and hangs that the nemesis injects.
fn disk_plan(plan: &Plan, host: usize) -> DiskPlan {
    let odds = |fault, one_in| plan.has(fault).then_some(one_in);
    DiskPlan {
        write_us: (10, 60),
        sync_us: (60, 400),
        flush_us: plan.speeds.of(host).flush_us,
        snapshot_us: 0,
        read_us: (20, 200),
        slow_one_in: Some(1_000),
        slow_factor: 50,
        error_one_in: odds(Fault::WriteError, 3_000),
        read_error_one_in: odds(Fault::ReadError, 50),
        short_write_one_in: odds(Fault::ShortWrite, 3_000),
        crash_one_in: odds(Fault::Kill, 2).or(odds(Fault::PowerLoss, 2)),
        loses_power: plan.has(Fault::PowerLoss),
        capacity_bytes: None,
        nominal_bytes: plan.nominal_disk_bytes(),
    }
}

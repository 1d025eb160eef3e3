//! Adds, stops and kills machines and their processes.

use super::{SimWorld, WorldEvent};
use crate::clock::SimClock;
use crate::disk::{DiskPlan, ExpectedRecovery, SimDisk};
use crate::host::SimHost;
use crate::invariants::CoveragePoint;
use crate::plan::{FaultKind, MAX_HOSTS, RunPlan};
use crate::server::{ProcessInput, SimServer};
use mokv::types::NodeId;

/// The longest downtime of a process before it is started again, in µs.
const MAX_DOWNTIME_US: u64 = 5_000_000;
/// The longest downtime of a process in a crash loop, in µs.
const MAX_CRASH_LOOP_DELAY_US: u64 = 50_000;
/// The longest delay of a server's first start in a managed run, in µs. It exceeds the time for
/// which the other initial members wait, so they may bootstrap without it.
const MAX_FIRST_START_DELAY_US: u64 = 12_000_000;
/// The time between the request to stop and the kill of a process that has not exited, in µs.
const GRACE_US: u64 = 5_000_000;

impl SimWorld {
    /// Adds a machine without data, and schedules the start of its process. Returns its id, or
    /// `None` if the run has the most machines already.
    pub(crate) fn add_host(&mut self) -> Option<usize> {
        let host_id = (self.hosts.len() < MAX_HOSTS).then(|| self.create_host())?;
        let is_late =
            self.plan.is_managed() && !self.plan.faults.is_empty() && self.prng.below(2) == 0;
        let after_us = if is_late { self.prng.below(MAX_FIRST_START_DELAY_US) } else { 0 };
        self.schedule(after_us, WorldEvent::Start { host: host_id });
        Some(host_id)
    }

    /// Adds a machine without data or a process.
    pub(super) fn create_host(&mut self) -> usize {
        let host_id = self.hosts.len();
        let has = |fault| self.plan.has(fault);
        let clock = SimClock::draw(has(FaultKind::Drift), has(FaultKind::Skew), &mut self.prng);
        let disk = SimDisk::new(self.prng.next_u64(), disk_plan(&self.plan, host_id));
        self.hosts.push(SimHost::new(host_id, disk, clock, &self.plan));
        host_id
    }

    pub(super) fn start_later(&mut self, host: usize) {
        let after_us = self.prng.below(MAX_DOWNTIME_US);
        self.start_in(host, after_us);
    }

    /// Kills a machine's process. Its completed writes stay visible, even if they are not durable.
    pub(crate) fn kill(&mut self, host_id: usize) {
        if self.hosts[host_id].is_down() {
            return;
        }
        self.hosts[host_id].disk.kill();
        self.on_process_death(host_id);
    }

    /// Kills a process in a crash loop. Its process manager starts it again at once.
    pub(super) fn crash_again(&mut self, host_id: usize) {
        self.hosts[host_id].crashes_left -= 1;
        self.counters.deaths += 1;
        self.kill(host_id);
        let after_us = self.prng.below(MAX_CRASH_LOOP_DELAY_US);
        self.start_in(host_id, after_us);
        self.burst(host_id);
    }

    /// Cuts the power of a machine. If its disk has corruption that recovery must detect, only
    /// kills the process: a power loss could drop the corrupted file, and nothing would be left to
    /// detect.
    pub(crate) fn lose_power(&mut self, host_id: usize) {
        if self.hosts[host_id].expected_recovery == Some(ExpectedRecovery::Detect) {
            return self.kill(host_id);
        }
        self.hosts[host_id].disk.lose_power();
        self.on_process_death(host_id);
    }

    pub(super) fn on_process_death(&mut self, host_id: usize) {
        self.log(|| format!("n{} is down", host_id + 1));
        if self.is_ahead_of_disk(host_id) {
            self.invariants.counts.add(CoveragePoint::CrashAheadOfDisk);
        }
        self.close_links(host_id);
        self.hosts[host_id].end_process();
        self.fail_requests_of(host_id);
    }

    /// Returns whether the process of a machine has applied entries that are not on its disk.
    pub(crate) fn is_ahead_of_disk(&self, host_id: usize) -> bool {
        let server = self.hosts[host_id].server();
        server.is_some_and(|server| {
            self.invariants.is_ahead_of_disk(server.id, server.service.replica())
        })
    }

    /// Restarts a server that has left its cluster, with the same settings.
    pub(crate) fn return_after_removal(&mut self, host_id: usize) {
        self.hosts[host_id].is_retired = false;
        self.start_later(host_id);
    }

    /// Returns whether a machine with an empty disk would soon discover its cluster: another member
    /// runs, is not paused, and can be resolved.
    pub(crate) fn can_discover_cluster(&self, host_id: usize) -> bool {
        self.hosts.iter().any(|other| {
            let is_member = other
                .server()
                .is_some_and(|server| server.cluster().is_some() && !server.is_stopping());
            other.id != host_id
                && is_member
                && other.paused_until_us.max(other.unresolved_until_us) <= self.now_us
        })
    }

    /// Ends all faults of a machine, and starts its process if none runs.
    pub(crate) fn clear_faults(&mut self, host_id: usize) {
        let host = &mut self.hosts[host_id];
        host.crashes_left = 0;
        host.disk.set_slow(1);
        host.disk.set_full(false);
        host.disk.set_plan(DiskPlan {
            flush_us: self.plan.speeds.of_host(host_id).flush_us,
            ..DiskPlan::default()
        });
        host.hung_until_us = host.hung_until_us.min(self.now_us);
        host.log_hung_until_us = 0;
        host.paused_until_us = host.paused_until_us.min(self.now_us);

        if host.server().is_some_and(SimServer::is_stopping) || self.has_previous_release(host_id) {
            self.kill(host_id);
        }
        if self.hosts[host_id].is_down() {
            self.start(host_id);
        } else {
            self.schedule_iteration(host_id);
        }
    }

    /// Resumes the plan's constant faults of the network and the disks, and restarts the clients.
    pub(crate) fn resume_faults(&mut self) {
        self.network.resume_faults();
        for host in &mut self.hosts {
            host.disk.set_plan(disk_plan(&self.plan, host.id));
        }
        self.workload.resume(self.plan.clients, self.now_us);
        self.burst(0);
    }

    /// Returns whether the data of a machine may be corrupted or wiped, so that an intact copy of
    /// all acknowledged data remains.
    pub(crate) fn may_lose_data(&self, host_id: usize) -> bool {
        let Some(id) = self.hosts[host_id].node_id else { return false };

        // A voter whose id is on no disk counts as faulty. This happens if a healing server was
        // admitted as a learner and promoted, but crashed before it stored its new id.
        let in_play = self.invariants.possible_configurations();
        let has_no_disk = |id: &&NodeId| self.hosts.iter().all(|host| host.node_id != Some(**id));
        let mut atlas = self.atlas.clone();
        in_play
            .iter()
            .flat_map(|configuration| &configuration.voters)
            .filter(has_no_disk)
            .for_each(|id| atlas.mark_faulty(*id));

        self.hosts[host_id].expected_recovery.is_none()
            && !self.is_replacing_cluster
            && self.invariants.is_in_active_cluster(id)
            && self.invariants.is_bootstrapped()
            && atlas.permits(&in_play, id)
    }

    /// Returns whether the server of a machine is in any configuration that may be in force.
    pub(crate) fn is_member(&self, host_id: usize) -> bool {
        let in_play = self.invariants.possible_configurations();
        self.hosts[host_id].node_id.is_some_and(|id| in_play.iter().any(|known| known.contains(id)))
    }

    /// Records that the data of a machine was corrupted beyond repair. The server counts as faulty
    /// and may lose its vote.
    pub(crate) fn record_fatal_corruption(&mut self, host_id: usize) {
        if let Some(id) = self.hosts[host_id].node_id {
            self.atlas.mark_faulty(id);
            self.invariants.allow_removal(id);
        }
    }

    /// Schedules the start of a machine's process.
    pub(crate) fn start_in(&mut self, host: usize, after_us: u64) {
        self.schedule(after_us, WorldEvent::Start { host });
    }

    /// Delivers an input to a machine's process at once.
    pub(crate) fn send_input(&mut self, host: usize, input: ProcessInput) {
        self.deliver(host, None, input);
    }

    /// Stops a process as a rollout does: it gets a grace period to transfer leadership and to
    /// finish its requests. A process that is still starting is killed.
    pub(crate) fn stop(&mut self, host: usize) {
        if self.hosts[host].server().is_none() {
            return self.kill(host);
        }
        let process_id = self.hosts[host].process_id;
        self.send_input(host, ProcessInput::Stop);
        self.schedule(
            GRACE_US * self.plan.speeds.timeout_factor(),
            WorldEvent::GraceEnds { host, process_id },
        );
    }
}

/// Returns the base latencies and error rates of a machine's disk, without the slowdowns and hangs
/// that the nemesis injects.
fn disk_plan(plan: &RunPlan, host: usize) -> DiskPlan {
    let odds = |fault, one_in| plan.has(fault).then_some(one_in);
    DiskPlan {
        write_us: (10, 60),
        sync_us: (60, 400),
        flush_us: plan.speeds.of_host(host).flush_us,
        snapshot_us: 0,
        read_us: (20, 200),
        slow_one_in: Some(1_000),
        slow_factor: 50,
        error_one_in: odds(FaultKind::WriteError, 3_000),
        read_error_one_in: odds(FaultKind::ReadError, 50),
        short_write_one_in: odds(FaultKind::ShortWrite, 3_000),
        crash_one_in: odds(FaultKind::Kill, 2).or(odds(FaultKind::PowerLoss, 2)),
        loses_power: plan.has(FaultKind::PowerLoss),
        capacity_bytes: None,
        nominal_bytes: plan.nominal_disk_bytes(),
    }
}

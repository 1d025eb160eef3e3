//! Runs the real start-up code (`replica::startup`) on the disk of a simulated machine, as
//! `server/data_dir/` does: before a replica runs, and when it shuts down. A simulated process
//! manager restarts a process whose start fails or crashes.

use super::{HUNG_POLL_US, SessionPhase, SimWorld, WorldEvent};
use crate::disk::{ExpectedRecovery, SimDataDir, SubmitOutcome};
use crate::host::{PeerUrlSetting, PendingReplicaStart, ProcessState, SimHost, StartupProgress};
use crate::invariants::{CoveragePoint, id_of_copy};
use crate::server::ProcessInput;
use crate::violation::CheckedProperty;
use mokv::replica::lifecycle::startup::{
    self, AfterRemoval, DataDirFiles, FileOp, ReplicaStart, ShutdownReason, StartError, StartEvent,
    StartRemedy, StartSequence,
};
use mokv::replica::{self, DiskQueue};
use mokv::storage::DurableStorage;
use mokv::types::{ClusterId, DiscoveryReply, Index, host_and_port};

/// The longest time after its start for which a former member with an empty disk cannot resolve its
/// seeds, in µs. It exceeds the time for which a new server waits for its seeds before it
/// bootstraps.
const MAX_UNRESOLVED_US: u64 = 10_000_000;

impl SimWorld {
    /// Starts the process of a machine, unless one runs or the machine must stay down.
    pub(crate) fn start(&mut self, host_id: usize) {
        let is_kept_down = self.hosts[host_id].is_retired || self.kept_down.contains(&host_id);
        if self.hosts[host_id].is_down() && !is_kept_down {
            self.choose_release(host_id);
            self.restart(host_id, None);
        }
    }

    /// Replaces a machine's process by a new one of the same release. `corruption` is the
    /// corruption that the old process detected, if any.
    pub(super) fn restart(&mut self, host_id: usize, corruption: Option<String>) {
        self.kill(host_id);
        self.counters.starts += 1;

        let seeded = self.hosts[host_id].seed_hosts.as_ref();
        let is_seed = |host: &&SimHost| {
            let is_on_same_side = host.copy_of.is_some() == self.hosts[host_id].copy_of.is_some();
            host.id != host_id && seeded.map_or(is_on_same_side, |seeds| seeds.contains(&host.id))
        };
        self.hosts[host_id].join_addrs =
            self.hosts.iter().filter(is_seed).map(SimHost::peer_addr).collect();

        let listed = self
            .hosts
            .iter()
            .take(self.hosts[host_id].initial_cluster_size)
            .filter(|other| other.id != host_id);
        self.hosts[host_id].initial_cluster =
            listed.filter(|_| self.plan.is_managed()).map(SimHost::member_entry).collect();

        if self.hosts[host_id].is_forced || self.hosts[host_id].recovery_order.is_some() {
            self.invariants.forced.extend(self.hosts[host_id].log_tip().map(|tip| tip.cluster));
        }

        self.hosts[host_id].start(
            &self.plan,
            corruption,
            self.invariants.highest_revision(),
            self.now_us,
        );
        self.advance_startup(host_id, self.hosts[host_id].process_id);
    }

    /// Advances the start-up of a process until it fails, has a replica to run, or must wait for
    /// other servers.
    pub(super) fn advance_startup(&mut self, host_id: usize, process_id: u32) {
        let host = &mut self.hosts[host_id];
        if host.process_id != process_id {
            return;
        } else if host.hung_until_us > self.now_us {
            return self
                .schedule(HUNG_POLL_US, WorldEvent::AdvanceStartup { host: host_id, process_id });
        }

        let ProcessState::Querying(mut progress) =
            std::mem::replace(&mut host.process, ProcessState::Down)
        else {
            panic!("only a start advances");
        };

        let now_ms = host.clock.monotonic_ms(self.now_us);
        let own = host.peer_addr();
        let ip = host.addr().ip();
        let is_translated = host.peer_url_setting == PeerUrlSetting::Translated;
        let is_own = |name: &str| {
            !is_translated
                && host_and_port(&own)
                    .is_some_and(|host_port| host_port.0 == name.trim_end_matches(".lan"))
        };
        let lookup = |name: &str| Some(Vec::from_iter(is_own(name).then_some(ip)));

        let result =
            self.with_data_dir(host_id, |dir| progress.startup.advance(dir, &lookup, now_ms));
        while let Some(event) = progress.startup.next_event() {
            self.check_start_event(host_id, &event, &mut progress);
        }

        match result {
            None => self.start_later(host_id),
            Some(Ok(None)) => {
                self.resolve(host_id, &progress.startup.extra_addrs());
                progress.has_sent_requests = true;
                self.hosts[host_id].announcement = progress.startup.fixed_response();
                if let Some(reply) =
                    self.hosts[host_id].announcement.as_deref().and_then(DiscoveryReply::from_bytes)
                {
                    self.invariants
                        .used_before_force
                        .entry(reply.from.id)
                        .or_insert(progress.highest_used_revision);
                }
                self.hosts[host_id].process = ProcessState::Querying(progress);
                self.schedule(
                    StartSequence::INTERVAL_MS * 1_000,
                    WorldEvent::AdvanceStartup { host: host_id, process_id },
                );
            }
            Some(Ok(Some(replica_start))) => {
                // Changes the process id, so that late replies to the start-up's requests are
                // dropped instead of reaching the replica.
                if progress.has_sent_requests {
                    self.hosts[host_id].process_id += 1;
                    self.hosts[host_id].is_iteration_scheduled = false;
                }
                self.begin_replica_start(host_id, replica_start);
            }
            Some(Err(error)) => self.on_start_error(host_id, error),
        }
    }

    /// Calls `run` with the data directory of a machine, and reports the deleted logs to the
    /// invariant checker. Returns `None` if the process crashed meanwhile, in which case the
    /// machine is down.
    pub(super) fn with_data_dir<T>(
        &mut self,
        host_id: usize,
        run: impl FnOnce(&mut SimDataDir<'_>) -> T,
    ) -> Option<T> {
        let mut dir = self.hosts[host_id].disk.dir();
        let result = run(&mut dir);
        let SimDataDir { crash, deletions, .. } = dir;

        // Deletions on a corrupt disk are not checked, because the corruption may hide the copy
        // that is kept.
        for deletion in deletions.iter().filter(|_| self.hosts[host_id].expected_recovery.is_none())
        {
            self.invariants.on_deletion(host_id, deletion);
        }

        let Some(crash) = crash else { return Some(result) };
        self.log(|| format!("n{} crashes in its directory: {crash:?}", host_id + 1));
        self.invariants.counts.add(CoveragePoint::CrashInDirectory);
        self.counters.deaths += 1;
        self.hosts[host_id].disk.kill();
        if crash.loses_power {
            self.lose_power(host_id)
        } else {
            self.on_process_death(host_id)
        }
        None
    }

    /// Delivers an input to a process whose start-up is waiting for other servers.
    pub(super) fn deliver_to_startup(&mut self, host_id: usize, input: ProcessInput) {
        let host = &mut self.hosts[host_id];
        let now_ms = host.clock.monotonic_ms(self.now_us);
        let ProcessState::Querying(progress) = &mut host.process else { panic!("it asks") };
        match input {
            ProcessInput::Replica(replica::ReplicaInput::Seeds(seeds)) => {
                for (to, bytes) in progress.startup.requests(&seeds, now_ms) {
                    self.push_pull(host_id, to, bytes);
                }
            }
            ProcessInput::Replica(replica::ReplicaInput::PushPullReply(from, reply)) => {
                progress.startup.handle_response(&from, reply, now_ms);
            }
            ProcessInput::PushPull { origin, bytes, .. } => {
                let reply = progress.startup.handle_request(&bytes);
                self.push_pull_reply(host_id, origin, reply);
            }
            ProcessInput::Replica(replica::ReplicaInput::Packet(from, _)) => {
                progress.startup.record_gossip_sender(from)
            }
            other => self.reject_input(host_id, other),
        }
    }

    /// Records whether the cluster can do without the data of a corrupt server, at the time when a
    /// member responds to that server. Checking later would be wrong, because the majority may be
    /// lost while the response is in flight.
    pub(super) fn record_if_dispensable(&mut self, host_id: usize) {
        let host = &mut self.hosts[host_id];
        if let (ProcessState::Querying(progress), Some(id)) = (&mut host.process, host.node_id) {
            progress.is_dispensable |=
                self.invariants.has_advanced_without(id, progress.committed_at_heal_request);
        }
    }

    /// Traces an event of a start-up, and checks it against the invariants.
    fn check_start_event(
        &mut self,
        host_id: usize,
        event: &StartEvent,
        progress: &mut StartupProgress,
    ) {
        self.log(|| format!("n{}: {event:?}", host_id + 1));
        let id = self.hosts[host_id].node_id;
        match event {
            StartEvent::Corrupt(cause) => {
                progress.committed_at_heal_request =
                    id.map_or(0, |id| self.invariants.committed_count_of(id));
                progress.is_dispensable = id.is_some_and(|id| !self.invariants.has_joined(id));
                if !progress.has_known_corruption {
                    self.check_reported_corruption(host_id, cause);
                }
            }
            StartEvent::Healing(_) => {
                if !progress.is_dispensable {
                    let detail = format!("n{} discards its data without a majority", host_id + 1);
                    self.report(CheckedProperty::Healing, detail);
                }
                self.forget_server(host_id);
            }
            StartEvent::Imported(..)
                if self.hosts[host_id].disk.stopped_etcd_member().is_some() => {}
            StartEvent::Imported(..) if !self.hosts[host_id].has_pending_restore => {
                let detail = format!("n{} takes a restore over for the second time", host_id + 1);
                self.report(CheckedProperty::Restore, detail);
            }
            StartEvent::Imported(..) => self.invariants.counts.add(CoveragePoint::Import),
            StartEvent::Forced(_) if self.hosts[host_id].is_force_rejected => {
                let detail = format!("n{} is forced by a flag that was refused", host_id + 1);
                self.report(CheckedProperty::RejectedForce, detail);
            }
            StartEvent::Forced(_) if progress.is_recovery => {
                self.invariants.counts.add(CoveragePoint::RecoverCommand)
            }
            StartEvent::Forced(_) => self.invariants.counts.add(CoveragePoint::Force),
            StartEvent::Adopted(_, false) => {
                self.invariants.counts.add(CoveragePoint::ReplacedCopy)
            }
            _ => {}
        }
    }

    /// Checks that the corruption which a start-up reports was really injected, and could not have
    /// been repaired.
    fn check_reported_corruption(&mut self, host_id: usize, cause: &str) {
        self.counters.corruptions_detected += 1;
        if matches!(self.hosts[host_id].expected_recovery, None | Some(ExpectedRecovery::Repair)) {
            let detail = format!("n{} rejects an undamaged disk: {cause}", host_id + 1);
            self.report(CheckedProperty::Recovery, detail);
        }
    }

    fn on_start_error(&mut self, host_id: usize, error: StartError) {
        self.log(|| format!("n{} is refused: {error}", host_id + 1));
        self.on_process_death(host_id);
        let host = &mut self.hosts[host_id];
        host.is_force_rejected |=
            self.invariants.is_unattended && host.is_forced && error.remedy != StartRemedy::Retry;

        let is_removed_by_api =
            self.hosts[host_id].node_id.is_some_and(|id| self.invariants.is_removed_by_api(id));
        // If a tool has removed the member, the same tool would delete its data, so the simulator
        // does that here.
        match error.remedy {
            StartRemedy::Rejoin => self.delete_data(host_id, "member"),
            StartRemedy::Salvage(_) if is_removed_by_api => self.delete_data(host_id, ""),
            StartRemedy::Upgrade => {
                self.report(CheckedProperty::Recovery, format!("n{}: {error}", host_id + 1))
            }
            _ => self.hosts[host_id].start_error = Some(error),
        }
        self.start_later(host_id);
    }

    /// Reports the recovered state to the invariant checker, and begins the disk operations that
    /// must complete before the replica runs.
    fn begin_replica_start(&mut self, host_id: usize, replica_start: ReplicaStart) {
        let mut identity = replica_start.storage.identity();
        if replica_start.facts.restored.is_some() {
            identity.cluster = identity.cluster.map(id_of_copy);
        }
        let id = identity.node;
        let is_new = self.hosts[host_id].node_id != Some(identity.node);
        if is_new {
            self.forget_server(host_id);
        }

        let host = &mut self.hosts[host_id];
        host.node_id = Some(id);
        host.start_error = None;
        host.recovery_outcome.clone_from(&replica_start.recovery);
        host.disk.select_member_dir(replica_start.member_dir);
        if is_new {
            host.disk.forget_corruption();
        }

        // Reads the log again, because `ReplicaStart` has only the terms of the entries and the
        // checker needs the entries themselves.
        let recovered =
            DurableStorage::open_with_entries(host.disk.files(), self.plan.segment_bytes);
        let entries =
            recovered.expect("the start has read it").map_or_default(|state| state.entries);
        let hard_state = replica_start.recovered.hard_state;
        let snapshot = &replica_start.recovered.snapshot;
        assert_eq!(
            replica_start.recovered.stored.count(),
            entries.len() as u64,
            "the log is whole"
        );
        self.invariants.on_start(identity, (hard_state, snapshot, &entries), host.restore_origin);
        self.invariants.record_non_voter_setting(
            id,
            host.is_non_voter,
            is_new && snapshot.index == Index(0),
        );
        self.invariants.record_directory(id, (host_id, host.lost_disk_count));

        if let Some(restore) = host.restore_origin.filter(|_| host.has_pending_restore) {
            self.invariants.check_restore_is_used(identity, restore);
            host.has_pending_restore = replica_start.facts.restored.is_some();
        }
        if replica_start.is_former_member && self.sessions.phase != SessionPhase::Closed {
            host.unresolved_until_us = self.now_us + self.prng.below(MAX_UNRESOLVED_US);
        }

        let ops = replica_start.first_ops.clone().into();
        host.process = ProcessState::Starting(Box::new(PendingReplicaStart { ops, replica_start }));
        self.log(|| {
            format!("n{} starts as {identity:?} with {} entries", host_id + 1, entries.len())
        });
        self.submit_start_op(host_id);
    }

    /// Completes the disk operation in flight of a starting process, and submits the next one.
    pub(super) fn complete_start_op(&mut self, host_id: usize) {
        let host = &mut self.hosts[host_id];
        let ProcessState::Starting(start) = &mut host.process else { panic!("it is starting") };
        let op = start.ops.pop_front().expect("an op was under way");
        if host.disk.complete(&op).is_err() {
            self.counters.deaths += 1;
            self.kill(host_id);
            return self.start_later(host_id);
        }
        self.submit_start_op(host_id);
    }

    fn submit_start_op(&mut self, host_id: usize) {
        let host = &mut self.hosts[host_id];
        let ProcessState::Starting(start) = &host.process else { panic!("it is starting") };
        let Some(op) = start.ops.front().cloned() else { return self.run_replica(host_id) };
        let SubmitOutcome::Done { after_us } = host.disk.submit(&op) else { return };
        let process_id = Some(host.process_id);
        let input = ProcessInput::Written(DiskQueue::Log, op);
        self.schedule(after_us, WorldEvent::Arrive { host: host_id, process_id, input });
    }

    /// Loads the snapshot and begins to run the replica. Reports a violation if the start has
    /// missed a corruption that it must detect.
    fn run_replica(&mut self, host_id: usize) {
        let snapshot = match self.hosts[host_id].run_replica(&self.plan, self.now_us) {
            Ok(snapshot) => snapshot,
            Err(error) => {
                self.log(|| format!("n{} cannot load its snapshot: {error}", host_id + 1));
                self.on_process_death(host_id);
                if !error.is_corruption() {
                    return self.start_later(host_id);
                }
                self.check_reported_corruption(host_id, &error.to_string());
                return self.restart(host_id, Some(error.without_advice()));
            }
        };

        let expected_recovery = self.hosts[host_id].expected_recovery.take();
        if expected_recovery == Some(ExpectedRecovery::Detect) {
            self.report(
                CheckedProperty::Recovery,
                format!("n{} accepts a damaged disk", host_id + 1),
            );
        }

        let server = self.hosts[host_id].server().expect("it runs");
        self.invariants.on_running(server.id);
        if snapshot.index == Index(1) {
            self.invariants.on_initial_snapshot_loaded(
                server.id,
                &snapshot,
                server.service.replica().store(),
            );
        }
        if expected_recovery == Some(ExpectedRecovery::Either) {
            self.atlas.clear_faulty(server.id);
        }
        self.schedule_iteration(host_id);
    }

    /// Handles a replica that has shut itself down: records the reason in its data directory, and
    /// restarts or retires the machine. `is_requested` is true if its removal was requested.
    pub(super) fn on_replica_shutdown(
        &mut self,
        host_id: usize,
        reason: &ShutdownReason,
        is_requested: bool,
    ) {
        let id = self.hosts[host_id].node_id.expect("it has run");
        let cluster = self.hosts[host_id].server().and_then(|server| server.cluster());
        self.kill(host_id);

        if let ShutdownReason::Bootstrapped(bootstrapped) = reason {
            self.invariants.on_cluster_chosen(id, bootstrapped.cluster);
        }
        if let ShutdownReason::RestartEmpty(None) = reason {
            self.check_forgotten_cluster(host_id, cluster);
        }

        let member_dir = self.hosts[host_id].disk.member_dir();
        let segment_bytes = self.plan.segment_bytes;
        let result = self.with_data_dir(host_id, |dir| {
            startup::record_shutdown(dir, member_dir, id, reason, segment_bytes)
        });
        let quarantine = result.and_then(Result::ok);
        let is_recorded = quarantine.is_some();
        if is_recorded
            && matches!(reason, ShutdownReason::Removed(_) | ShutdownReason::RestartEmpty(_))
        {
            self.forget_server(host_id);
        }

        match reason {
            ShutdownReason::Removed(_) if is_requested => {
                return self.hosts[host_id].is_retired = true;
            }
            ShutdownReason::Fenced(_) => self.invariants.on_fenced(id),
            ShutdownReason::RestartEmpty(_) => {
                self.invariants.counts.add(CoveragePoint::AbandonedCluster)
            }
            ShutdownReason::Removed(_) | ShutdownReason::Bootstrapped(_) => {}
        }

        match reason {
            ShutdownReason::Bootstrapped(_) | ShutdownReason::RestartEmpty(_) if is_recorded => {
                self.restart(host_id, None)
            }
            ShutdownReason::Removed(AfterRemoval::Rejoin(rejoin)) if is_recorded => {
                self.invariants.counts.add(CoveragePoint::Rejoin);
                self.hosts[host_id]
                    .rejoin
                    .insert(rejoin.clone())
                    .quarantines
                    .extend(quarantine.flatten());
                self.restart(host_id, None);
            }
            // The process exits with status 0, so the packaged systemd unit does not restart it.
            ShutdownReason::Removed(AfterRemoval::Stop | AfterRemoval::StayOut)
                if is_recorded && self.lacks_operator => {}
            _ => self.start_later(host_id),
        }
    }

    /// Checks a server without data that gives up its cluster, and so may bootstrap a new one. It
    /// is a violation if a reachable seed still has data of that cluster.
    fn check_forgotten_cluster(&mut self, host_id: usize, cluster: Option<ClusterId>) {
        let has_data = |host: &&SimHost| host.log_tip().map(|tip| tip.cluster) == cluster;
        let is_seed = |host: &&SimHost| !host.is_retired && host.unresolved_until_us <= self.now_us;
        if let Some(host) = self.hosts.iter().filter(is_seed).find(has_data) {
            let detail =
                format!("n{} forgets a cluster whose data {} has", host_id + 1, host.name());
            self.report(CheckedProperty::OneCluster, detail);
        }
        if !self.hosts[host_id].disk.paths().iter().any(|path| path.ends_with("former-member")) {
            self.invariants.mark_directory_unused((host_id, self.hosts[host_id].lost_disk_count));
        }
    }

    /// Deletes the quarantined files of a server that has healed by copying the data from its
    /// cluster. If that fails, its next start tries again.
    pub(super) fn on_healed(&mut self, host_id: usize) {
        let host = &self.hosts[host_id];
        let ProcessState::Running(server) = &host.process else { return };
        let identity = server.service.replica().storage().identity();
        let member_dir = host.disk.member_dir();
        self.delete_quarantines(host_id, |dir| {
            startup::awaited_quarantines(dir, member_dir, Some(identity))
        });

        if let ProcessState::Running(server) = &mut self.hosts[host_id].process {
            self.counters.healed += 1;
            server.is_healing = false;
        }
    }

    /// Deletes the files that a server quarantined when it was removed as dead, now that it has
    /// rejoined.
    pub(super) fn on_rejoined(&mut self, host_id: usize, quarantines: Vec<String>) {
        if self.hosts[host_id].server().is_some() {
            self.delete_quarantines(host_id, |_| Ok(quarantines));
        }
    }

    /// Deletes quarantine folders of a running server. If that fails, the server is restarted.
    fn delete_quarantines(
        &mut self,
        host_id: usize,
        find: impl FnOnce(&SimDataDir<'_>) -> std::io::Result<Vec<String>>,
    ) {
        let member_dir = self.hosts[host_id].disk.member_dir();
        let result = self.with_data_dir(host_id, |dir| {
            find(dir)?.into_iter().try_for_each(|path| dir.execute(&FileOp::Remove(path)))?;
            dir.execute(&FileOp::SyncDir(member_dir.relative_path().to_owned()))
        });
        if let Some(Ok(())) = result {
            return self.hosts[host_id].disk.select_member_dir(member_dir);
        }
        self.kill(host_id);
        self.start_later(host_id);
    }
}

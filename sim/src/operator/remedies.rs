//! Ends the faults after a procedure, and applies the remedies that the servers report until all of
//! them serve one cluster.
//!
//! | a server | the operator |
//! |---|---|
//! | fails to start | applies the `StartRemedy` in its error |
//! | reaches no majority, and the cluster has indeed lost its majority | forces a new cluster on it |
//! | waits for a cluster | acts on its `ClusterWaitReason` reason, if starting all machines has not helped |
//! | has data of a cluster that the operator has replaced | wipes it |

use std::collections::BTreeSet;

use super::{POLL_US, SimOperator};
use crate::history::{CallResult, ClientCall, WorkloadKey};
use crate::host::SimHost;
use crate::invariants::CoveragePoint;
use crate::liveness;
use crate::server::SimServer;
use crate::violation::{CheckedProperty, PropertyViolation};
use crate::world::{SimBackup, SimWorld};
use mokv::replica::lifecycle::startup::StartRemedy;
use mokv::replica::{ClusterWaitReason, NotReadyReason};
use mokv::types::{Index, MemberEntry, NodeId};

/// The time within which a member of a replaced cluster must stop once it can reach the cluster
/// that was forced from it, in µs.
const FENCING_TIMEOUT_US: u64 = 15_000_000;
/// The time for which a server may wait for a cluster before the operator acts on the reason that
/// it reports, in µs.
const WAIT_TIMEOUT_US: u64 = 15_000_000;
/// The time within which all servers must serve after the faults have ended, in µs.
const RECOVERY_TIMEOUT_US: u64 = 120_000_000;
/// The time within which a probing write must succeed, in µs.
const WRITE_TIMEOUT_US: u64 = 10_000_000;

impl SimOperator<'_> {
    /// Ends all faults, and starts all machines. Reports a violation if a member of a replaced
    /// cluster keeps running instead of being fenced.
    pub(super) fn end_faults(&mut self) -> Result<(), PropertyViolation> {
        if let Some(mut nemesis) = self.nemesis.take() {
            nemesis.end_all(self.world);
        }

        self.world.log(|| "=== the faults end".to_owned());
        self.world.workload.stop(self.world.now_us);
        self.world.network.suspend_faults();
        self.world.network.heal();
        self.world.kept_down.clear();

        for host_id in 0..self.world.hosts.len() {
            self.world.hosts[host_id].is_retired = false;
            self.world.hosts[host_id].start_error = None;
            self.world.clear_faults(host_id);
        }

        // Pending forced recoveries finish first, because each of them may fence other members.
        let limit_us = FENCING_TIMEOUT_US * self.world.plan.speeds.timeout_factor();
        let has_started = |host: &SimHost| host.server().is_some() || host.start_error.is_some();
        let is_forcing = |host: &SimHost| host.is_forced && !has_started(host);
        self.wait(limit_us, |world| !world.hosts.iter().any(is_forcing))?;
        self.wait(POLL_US, |_| false)?;

        self.wait(limit_us, |world| find_unfenced_member(world).is_none())?;
        find_unfenced_member(self.world).map_or(Ok(()), |host_id| {
            let detail =
                format!("n{} reaches the cluster that was forced from its own", host_id + 1);
            Err(PropertyViolation { property: CheckedProperty::Fencing, detail })
        })
    }

    /// Applies remedies until all servers serve the target cluster with the expected data. Reports
    /// a violation if that takes too long.
    pub(crate) fn recover(&mut self) -> Result<(), PropertyViolation> {
        self.end_faults()?;
        let end_us = self.world.deadline_us(RECOVERY_TIMEOUT_US);
        let mut due_us = self.world.deadline_us(WAIT_TIMEOUT_US);
        let all = Vec::from_iter(0..self.world.hosts.len());

        while let Some(detail) = self.find_not_serving(&all)? {
            if self.world.now_us >= end_us {
                return Err(PropertyViolation { property: CheckedProperty::Remedy, detail });
            }

            self.wipe_replaced_members();
            self.start_retired();
            self.refresh_initial_clusters();
            (0..self.world.hosts.len()).try_for_each(|host_id| self.remedy_start_error(host_id))?;
            self.regain_majority()?;
            if self.world.now_us >= due_us {
                self.remedy_waiting()?;
                due_us = self.world.deadline_us(WAIT_TIMEOUT_US);
            }

            self.wait(2 * POLL_US, |_| false)?;
            self.world.refresh_atlas();
        }

        self.world.is_replacing_cluster = false;
        self.world.hosts.iter_mut().for_each(|host| host.is_forced = false);
        self.world.invariants.counts.add(CoveragePoint::Recovery);
        Ok(())
    }

    /// Checks that each of `machines` serves the target cluster: it is ready, accepts a write, and
    /// has the expected data. Returns a description of the first one that does not serve, or `None`
    /// if all do.
    pub(super) fn find_not_serving(
        &mut self,
        machines: &[usize],
    ) -> Result<Option<String>, PropertyViolation> {
        for host in machines.iter().map(|host_id| &self.world.hosts[*host_id]) {
            let Some(server) = host.server() else {
                return Ok(Some(format!("{} does not run: {:?}", host.name(), host.start_error)));
            };

            let replica = server.service.replica();
            let not_ready = replica
                .status()
                .not_ready_reason
                .filter(|reason| *reason != NotReadyReason::NotVoting);
            let is_followed = self.is_in_target_cluster(server.id)
                && self.world.invariants.is_in_active_cluster(server.id);
            if not_ready.is_some()
                || server.is_healing
                || host.expected_recovery.is_some()
                || !is_followed
            {
                let name = host.name();
                let waiting = replica.wait_reason();
                return Ok(Some(format!("{name} does not serve: {not_ready:?}, {waiting:?}")));
            }
        }

        let world = &mut *self.world;
        let operations = Vec::from_iter(machines.iter().map(|&host_id| {
            let client = world.workload.add_client();
            let value = world.workload.new_value();
            // A cluster at its memory limit commits only deletes, so runs with a limit probe with a
            // delete.
            let call = match world.plan.limits_memory() {
                true => ClientCall::Delete { key: WorkloadKey(0) },
                false => ClientCall::Set { key: WorkloadKey(0), value },
            };
            world.invoke(client, call, host_id)
        }));

        let is_done = |response: &CallResult| {
            matches!(response, CallResult::Written(_) | CallResult::Read(None))
        };
        if !liveness::all_succeed(world, operations, is_done, WRITE_TIMEOUT_US)? {
            return Ok(Some("a server is ready, and takes no write".to_owned()));
        }

        let servers = machines.iter().filter_map(|host_id| world.hosts[*host_id].server());
        for replica in servers.map(|server| server.service.replica()) {
            let status = replica.status();
            if status.applied.0 == world.invariants.committed_count()
                && !world.invariants.model().matches_store(replica.store())
            {
                let detail = format!("{} serves other data than its cluster has", status.name);
                return Err(PropertyViolation { property: CheckedProperty::Restore, detail });
            }
        }
        Ok(None)
    }

    fn is_in_target_cluster(&self, id: NodeId) -> bool {
        self.world.invariants.origin_of(id) == self.target_origin
    }

    /// Wipes the servers that have data of another cluster than the target. A server without any
    /// data is left alone, because it must leave such a cluster by itself.
    fn wipe_replaced_members(&mut self) {
        for host_id in 0..self.world.hosts.len() {
            let is_replaced = |server: &SimServer| {
                let summary = server.service.replica().raft().summary();
                let has_data = summary.last.index > Index(0) || summary.hard_state.vote.is_some();
                has_data && !self.is_in_target_cluster(server.id)
            };
            if self.world.hosts[host_id].server().is_some_and(is_replaced) {
                self.replace(host_id);
            }
        }
    }

    /// Restarts the machines whose servers finished leaving the cluster only after the faults had
    /// ended.
    fn start_retired(&mut self) {
        for host_id in 0..self.world.hosts.len() {
            if self.world.hosts[host_id].is_retired {
                self.start(host_id);
            }
        }
    }

    fn replace(&mut self, host_id: usize) {
        self.stop_and_wipe(host_id);
        self.start(host_id);
    }

    /// Applies the remedy that the start error of a machine names, if its last start has failed.
    fn remedy_start_error(&mut self, host_id: usize) -> Result<(), PropertyViolation> {
        let Some(error) = self.world.hosts[host_id].start_error.clone() else { return Ok(()) };
        let is_in_target =
            self.world.hosts[host_id].node_id.is_some_and(|id| self.is_in_target_cluster(id));
        let serves = |server: &SimServer| {
            self.is_in_target_cluster(server.id) && server.service.replica().is_serving()
        };
        let others_serve = self.world.hosts.iter().filter_map(SimHost::server).any(serves);

        match &error.remedy {
            StartRemedy::Retry => return Ok(()),
            StartRemedy::RestartWithoutForce => {
                let host = &mut self.world.hosts[host_id];
                host.is_forced = false;
                host.start_error = None;
                // A machine without a node id of its own has a copy of another member's directory,
                // which must not run beside that member.
                if host.node_id.is_none() {
                    self.replace(host_id);
                }
            }
            StartRemedy::RejoinOrResume if is_in_target => {
                self.stop(host_id);
                self.world.resume(host_id);
                self.start(host_id);
            }
            StartRemedy::Rejoin | StartRemedy::RejoinOrResume => self.replace(host_id),
            StartRemedy::Salvage(_) if others_serve => self.replace(host_id),
            StartRemedy::Salvage(dir) if self.has_lost_majority() => {
                let member_dir = self.world.hosts[host_id].disk.member_dir().relative_path();
                let saved = [dir, member_dir]
                    .into_iter()
                    .filter_map(|dir| self.world.salvage(host_id, dir));
                self.restore_on(host_id, saved.max_by_key(SimBackup::index))?;
                self.world.invariants.counts.add(CoveragePoint::Salvage);
            }
            StartRemedy::Salvage(_) => return Ok(()),
            // A member that has not written its end mark yet looks like a member of release 0.3.0,
            // so start-up cannot choose between its data and the restore.
            StartRemedy::KeepOne if self.world.hosts[host_id].has_pending_restore => {
                self.stop(host_id);
                self.world.keep_only_restore(host_id);
                self.start(host_id);
            }
            StartRemedy::Upgrade
            | StartRemedy::Import
            | StartRemedy::KeepOne
            | StartRemedy::RestoreAgain => {
                let detail = format!("n{} is refused without cause: {error}", host_id + 1);
                return Err(PropertyViolation { property: CheckedProperty::Remedy, detail });
            }
        }

        self.world.log(|| format!("n{}: the operator follows {:?}", host_id + 1, error.remedy));
        self.world.invariants.counts.add(CoveragePoint::Remedy);
        Ok(())
    }

    /// Returns whether the target cluster has too few running, uncorrupted servers for a quorum.
    fn has_lost_majority(&self) -> bool {
        let usable =
            self.world.hosts.iter().filter(|host| !host.is_forced || host.start_error.is_none());
        let ids: BTreeSet<NodeId> = usable.filter_map(liveness::intact_server).collect();
        let in_play = self.world.invariants.possible_configurations();
        let has_quorum = |configuration| liveness::is_quorum(configuration, &ids);
        self.world.invariants.active_origin() == self.target_origin
            && self.world.invariants.is_bootstrapped()
            && (in_play.is_empty() || !in_play.iter().all(has_quorum))
    }

    /// If the target cluster has lost its majority, forces a new cluster on the member with the
    /// longest log among those that report the loss.
    fn regain_majority(&mut self) -> Result<(), PropertyViolation> {
        let reports = self.world.hosts.iter().filter_map(|host| {
            let status = host.server()?.service.replica().status();
            let is_lost = status.not_ready_reason == Some(NotReadyReason::NoMajority)
                && self.is_in_target_cluster(status.id);
            is_lost.then_some((status.last_index, host.id))
        });

        let is_forcing =
            self.world.hosts.iter().any(|host| host.is_forced && host.server().is_none());
        if let Some((_, host_id)) =
            reports.max().filter(|_| !is_forcing && self.has_lost_majority())
        {
            self.world.invariants.counts.add(CoveragePoint::Remedy);
            // `force-new-cluster` takes effect only once. It works again only after a start without
            // it.
            if std::mem::take(&mut self.world.hosts[host_id].is_forced) {
                self.stop(host_id);
                self.start(host_id);
            } else {
                self.force_on(host_id)?;
            }
        }
        Ok(())
    }

    /// Acts on the reasons that servers report for still waiting for a cluster, although all
    /// machines have been started.
    fn remedy_waiting(&mut self) -> Result<(), PropertyViolation> {
        let waiting = |host: &SimHost| host.server()?.service.replica().wait_reason().cloned();
        let reasons = Vec::from_iter(self.world.hosts.iter().map(waiting));
        let has =
            |predicate: fn(&ClusterWaitReason) -> bool| reasons.iter().flatten().any(predicate);

        let lacks_data = has(|reason| {
            matches!(reason, ClusterWaitReason::NoBootstrap | ClusterWaitReason::FormerMember)
        });
        if lacks_data && self.has_lost_majority() {
            self.world.invariants.counts.add(CoveragePoint::Remedy);
            return self.restore_on(0, None);
        }

        if has(|reason| {
            matches!(
                reason,
                ClusterWaitReason::RestoredMinority { .. } | ClusterWaitReason::RestoredAgain(_)
            )
        }) {
            self.world.invariants.counts.add(CoveragePoint::Remedy);
            let absent = self.world.hosts.iter().filter(|host| host.server().is_none());
            Vec::from_iter(absent.map(|host| host.id))
                .into_iter()
                .for_each(|host_id| self.replace(host_id));
        }
        Ok(())
    }

    /// Restarts the waiting empty servers whose `--initial-cluster` has an address from before a
    /// machine moved. A server reads that list only at its start, and joins only if the list has
    /// the addresses of most voters.
    fn refresh_initial_clusters(&mut self) {
        for host_id in 0..self.world.hosts.len() {
            let hosts = &self.world.hosts;
            let waiting =
                hosts[host_id].server().and_then(|server| server.service.replica().wait_reason());
            let has_moved = |addr: String| !hosts.iter().any(|host| host.has_peer_addr(&addr));
            if matches!(waiting, Some(ClusterWaitReason::Unlisted(_)))
                && hosts[host_id].initial_cluster.iter().flat_map(MemberEntry::addrs).any(has_moved)
            {
                self.world.kill(host_id);
                self.start(host_id);
            }
        }
    }

    /// Wipes all machines, restores `backup` on one voter's machine, and starts all of them.
    /// Without `backup`, restores the one that the operator saved before the procedure.
    fn restore_on(
        &mut self,
        host_id: usize,
        backup: Option<SimBackup>,
    ) -> Result<(), PropertyViolation> {
        let Some(backup) = backup.or(self.backup.clone()) else { return Ok(()) };
        let host_id = if self.world.hosts[host_id].is_non_voter { 0 } else { host_id };
        let restore = self.world.prepare_restore(backup, &[]);
        (0..self.world.hosts.len()).for_each(|host_id| self.stop_and_wipe(host_id));
        self.restore_with_mokv(host_id, &restore)?;
        (0..self.world.hosts.len()).for_each(|host_id| self.start(host_id));
        self.follow_newest_cluster();
        Ok(())
    }
}

/// Returns a machine whose member should have been fenced but still runs: a new cluster was forced
/// from its cluster, and its configuration has the current address of the server that was forced.
fn find_unfenced_member(world: &SimWorld) -> Option<usize> {
    let replicas =
        world.hosts.iter().filter_map(|host| Some((host, host.server()?.service.replica())));
    let must_be_fenced = |old: &SimServer| {
        let cluster = old.cluster();
        let members = &old.service.replica().raft().configuration().members;
        replicas.clone().any(|(host, new)| {
            new.raft().configuration().member_list.predecessors.iter().any(|predecessor| {
                let addr = members.get(&NodeId(predecessor.node)).map(|member| &member.peer_addr);
                cluster.is_some_and(|own| own.0 == predecessor.cluster)
                    && predecessor.node != old.id.0
                    && addr == Some(&host.peer_addr())
            })
        })
    };

    world.hosts.iter().position(|host| host.server().is_some_and(must_be_fenced))
}

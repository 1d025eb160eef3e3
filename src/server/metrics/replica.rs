//! Derives the metrics of Raft, gossip and storage from the replica's status and its actions.

use std::collections::BTreeSet;
use std::time::Duration;

use prometheus::{IntCounter, IntGaugeVec};
use strum::VariantArray;

use super::table::Metrics;
use crate::escape::escape;
use crate::gossip::GossipState;
use crate::raft::{PeerStatus, RaftStatus};
use crate::replica::{
    IntegrityEvent, ReplicaAction, ReplicaEvent, ReplicaResponse, RequestFailure, ServerRole,
    SlowComponents, StoreSummary,
};
use crate::service::{ClientService, WatchCounts};
use crate::storage::{BlockWrite, DiskOp, FileName};
use crate::store::QuotaUse;
use crate::types::{AdaptiveTiming, Configuration, NodeId};

/// A voter that has not responded to the leader for this long counts as failed in
/// `mokv_raft_failures_tolerated`. It spans many heartbeats, but is less than an operator's
/// reaction time.
const SILENT_AFTER_MS: u64 = 5_000;

impl Metrics {
    /// Counts an action of the replica.
    pub(in crate::server) fn count(&self, action: &ReplicaAction) {
        match action {
            ReplicaAction::Read(read) if read.begins_transfer() => {
                self.mokv_raft_snapshot_sends_total.inc();
            }
            ReplicaAction::SendPacket { .. } => self.mokv_gossip_packets_sent_total.inc(),
            ReplicaAction::Healed => self.mokv_healed.set(1),
            ReplicaAction::Event(event) => self.count_event(event),
            _ => {}
        }
    }

    /// Counts the committed writes in a response of the replica.
    pub(in crate::server) fn count_response<R>(&self, response: &ReplicaResponse<R>) {
        if let ReplicaResponse::Written(writes) = response {
            self.mokv_raft_proposals_committed_total.inc_by(writes.len() as u64);
        }
    }

    fn count_event(&self, event: &ReplicaEvent) {
        match event {
            ReplicaEvent::LeaderChanged { leader: Some(_), .. } => {
                self.mokv_raft_leader_changes_total.inc()
            }
            ReplicaEvent::GossipMemberChanged { state: GossipState::Suspect, .. } => {
                self.mokv_gossip_suspicions_total.inc()
            }
            ReplicaEvent::GossipMemberChanged { state: GossipState::Dead, .. } => {
                self.mokv_gossip_deaths_total.inc()
            }
            ReplicaEvent::BadGossip { .. } => self.mokv_gossip_messages_refused_total.inc(),
            ReplicaEvent::SnapshotTaken { len_bytes, took_ms, .. } => {
                self.mokv_snapshot_duration_seconds.observe(*took_ms as f64 / 1000.0);
                self.mokv_snapshot_size_bytes.set(*len_bytes as i64);
            }
            ReplicaEvent::Integrity(IntegrityEvent::FileCorrupt(_)) => {
                self.mokv_damaged_files_total.inc()
            }
            ReplicaEvent::Integrity(IntegrityEvent::Agreed(_)) => {
                self.mokv_hash_agreements_total.inc()
            }
            ReplicaEvent::SnapshotInstalled(_) => self.mokv_snapshot_installs_total.inc(),
            _ => {}
        }
    }

    /// Counts a failed request of a client.
    pub(in crate::server) fn count_failure(&self, is_write: bool, failure: RequestFailure) {
        let counters = match is_write {
            true => &self.mokv_raft_proposals_failed_total,
            false => &self.mokv_raft_reads_failed_total,
        };
        counters.with_label_values(&[<&str>::from(failure)]).inc();
        if is_write && let Some(etcd) = &self.etcd {
            etcd.etcd_server_proposals_failed_total.inc();
        }
    }

    /// Records the duration of a completed disk op: a durable write (log, term and vote, or
    /// identity), or a write to a snapshot.
    pub(in crate::server) fn count_write(&self, op: &DiskOp, took: Duration) {
        if let DiskOp::WriteDurable(write) = op
            && write.file != FileName::LogEnd
        {
            self.mokv_wal_written_bytes_total.inc_by(write.padded_bytes as u64);
            self.mokv_wal_fsync_duration_seconds.observe(took.as_secs_f64());
        } else if let (
            Some(etcd),
            DiskOp::Write(BlockWrite { file: FileName::SnapshotTemp(..), .. }),
        ) = (&self.etcd, op)
        {
            etcd.etcd_disk_backend_commit_duration_seconds.observe(took.as_secs_f64());
        }
    }

    /// Updates the gauges and counters from the replica's status. `now_ms` is the time on the
    /// replica's clock.
    pub(in crate::server) fn observe(&self, service: &ClientService, now_ms: u64) {
        // Skip this update if a scrape holds the lock. The executor must not block, and the next
        // update follows soon.
        let Ok(mut exported_quotas) = self.gauges.try_lock() else { return };
        let replica = service.replica();
        let status = replica.status();
        for role in ServerRole::VARIANTS {
            self.mokv_raft_role.with_label_values(&[role]).set(i64::from(*role == status.role));
        }
        if let Some(etcd) = &self.etcd {
            etcd.observe(service, status.role);
            let written_bytes = self.mokv_wal_written_bytes_total.get();
            etcd.etcd_disk_wal_write_bytes_total.set(written_bytes as i64);
        }
        self.observe_term(status.term.0 as i64);
        self.mokv_raft_has_leader.set(i64::from(status.leader.is_some()));
        set_gauge(&self.mokv_raft_last_index, status.last_index.0);
        set_gauge(&self.mokv_raft_commit_index, status.commit.0);
        set_gauge(&self.mokv_raft_applied_index, status.applied.0);
        set_gauge(&self.mokv_raft_durable_index, replica.raft().durable_index().0);
        set_gauge(&self.mokv_raft_snapshot_index, status.snapshot_index.0);
        self.observe_members(&replica.raft().status(), status.role == ServerRole::Leader, now_ms);

        set_gauge(&self.mokv_foreign_servers, replica.foreign_members(now_ms).count() as u64);
        self.observe_timing(replica.timing(), status.slow_components);
        self.mokv_peer_clock_skew_seconds.reset();
        for (id, name, skew_ms) in replica.clock_skews() {
            let labels = [name, &id.to_string()];
            self.mokv_peer_clock_skew_seconds
                .with_label_values(&labels)
                .set(skew_ms as f64 / 1000.0);
        }

        let gossip = replica.gossip();
        for state in GossipState::VARIANTS {
            let count = gossip.members().filter(|member| member.state == *state).count();
            self.mokv_gossip_members.with_label_values(&[state]).set(count as i64);
        }
        advance_counter(&self.mokv_gossip_refutations_total, gossip.counters().refutations);
        advance_counter(&self.mokv_gossip_probe_failures_total, gossip.counters().probe_failures);

        set_gauge(&self.mokv_wal_size_bytes, replica.storage().log_bytes());
        set_gauge(&self.mokv_wal_segments, replica.storage().log_segment_count() as u64);
        self.observe_contents(status.store_summary, replica.store().auth().is_enabled());
        let quotas = if status.store_summary.is_some() { replica.store().quotas() } else { &[] };
        self.observe_quotas(&mut exported_quotas, quotas);
        self.mokv_store_memory_bytes.set(replica.memory_bytes() as i64);
        self.mokv_store_memory_occupied_bytes.set(replica.occupied_memory_bytes() as i64);
        self.mokv_store_memory_limit_bytes.set(replica.max_memory_bytes() as i64);
        self.mokv_corrupt.set(i64::from(replica.is_corrupt()));
        let WatchCounts { open, behind, events, compacted } = service.watch_counts();
        self.mokv_watchers.set(open as i64);
        self.mokv_watchers_behind.set(behind as i64);
        advance_counter(&self.mokv_watch_events_total, events);
        advance_counter(&self.mokv_watches_compacted_total, compacted);
        advance_counter(&self.mokv_leases_expired_total, replica.store().expired_leases());
    }

    fn observe_timing(&self, timing: &AdaptiveTiming, slow_components: SlowComponents) {
        for (gauge, ms) in [
            (&self.mokv_raft_election_timeout_seconds, timing.election_ms()),
            (&self.mokv_peer_round_trip_seconds, timing.round_trip_ms()),
        ] {
            gauge.with_label_values::<&str>(&[]).set(ms as f64 / 1000.0);
        }
        self.mokv_slow.with_label_values(&["disk"]).set(slow_components.disk_ms.is_some().into());
        self.mokv_slow.with_label_values(&["link"]).set(slow_components.link.is_some().into());
    }

    /// Updates the gauges of the store. While the store is being recovered, `contents` is `None`,
    /// and scrapes omit these gauges.
    fn observe_contents(&self, contents: Option<StoreSummary>, is_auth_enabled: bool) {
        let StoreSummary { revision, compacted, keys, payload_bytes, leases } =
            contents.unwrap_or_default();
        for (gauge, value) in [
            (&self.mokv_store_revision, revision.0),
            (&self.mokv_store_compacted_revision, compacted.0),
            (&self.mokv_store_keys, keys),
            (&self.mokv_store_payload_bytes, payload_bytes),
            (&self.mokv_leases, leases),
            (&self.mokv_auth_enabled, is_auth_enabled.into()),
        ] {
            if contents.is_some() { set_gauge(gauge, value) } else { gauge.reset() }
        }
    }

    /// Updates the gauges of the prefixes whose quota or usage differs from `exported`, the values
    /// that were last exported.
    fn observe_quotas(&self, exported: &mut Vec<QuotaUse>, quotas: &[QuotaUse]) {
        if !exported.iter().map(|usage| &usage.prefix).eq(quotas.iter().map(|usage| &usage.prefix))
        {
            self.mokv_prefix_size_bytes.reset();
            self.mokv_prefix_quota_bytes.reset();
            exported.clear();
        }

        exported.resize(quotas.len(), QuotaUse::default());
        for (exported, quota) in
            exported.iter_mut().zip(quotas).filter(|(exported, quota)| *exported != *quota)
        {
            let labels = [escape(&quota.prefix)];
            self.mokv_prefix_quota_bytes.with_label_values(&labels).set(quota.limit_bytes as f64);
            self.mokv_prefix_size_bytes.with_label_values(&labels).set(quota.used_bytes as f64);
            exported.clone_from(quota);
        }
    }

    /// Updates the numbers of voters and learners. On the leader, also updates the failures
    /// tolerated and each follower's lag and time since its last response.
    fn observe_members(&self, raft: &RaftStatus<'_>, is_leader: bool, now_ms: u64) {
        let Configuration { voters, learners, members, .. } = raft.configuration;
        self.mokv_raft_members.with_label_values(&["voter"]).set(voters.len() as i64);
        self.mokv_raft_members.with_label_values(&["learner"]).set(learners.len() as i64);

        // Only the leader exports the following gauges, and it sets them again below. Clearing them
        // first ensures that a former leader exports no stale values, and that removed members
        // disappear from the labels.
        self.mokv_raft_failures_tolerated.reset();
        self.mokv_raft_follower_lag_entries.reset();
        self.mokv_raft_follower_contact_age_seconds.reset();
        if is_leader {
            let tolerated =
                failures_tolerated(raft.configuration, |id| is_responsive(raft, id, now_ms));
            self.mokv_raft_failures_tolerated.with_label_values::<&str>(&[]).set(tolerated);
        }
        for (id, peer) in &raft.progress {
            let name = members.get(id).map_or_default(|member| member.name.clone());
            let labels = [name, id.to_string()];
            let lag = raft.last_index.0.saturating_sub(peer.match_index.0);
            self.mokv_raft_follower_lag_entries.with_label_values(&labels).set(lag as f64);
            let age = now_ms.saturating_sub(peer.last_contact_ms) as f64 / 1000.0;
            self.mokv_raft_follower_contact_age_seconds.with_label_values(&labels).set(age);
        }
    }

    /// Updates the term gauge, and counts each term since the last call as an election. The term at
    /// startup does not count.
    fn observe_term(&self, term: i64) {
        let gauge = self.mokv_raft_term.with_label_values::<&str>(&[]);
        let last = gauge.get();
        if last > 0 {
            self.mokv_raft_elections_total.inc_by((term - last) as u64);
        }
        gauge.set(term);
    }
}

/// Sets a gauge without labels, which a scrape omits until it has a value.
fn set_gauge(gauge: &IntGaugeVec, value: u64) {
    gauge.with_label_values::<&str>(&[]).set(value as i64);
}

/// Sets the Prometheus `counter` to `count`, a running total that the replica or the store keeps
/// itself. A counter can only be incremented, so this adds the difference.
pub(super) fn advance_counter(counter: &IntCounter, count: u64) {
    counter.inc_by(count - counter.get());
}

/// Returns how many more voters may fail before the cluster loses its majority, or a negative
/// number if it already has. In a joint configuration, the weaker half decides.
fn failures_tolerated(
    configuration: &Configuration,
    is_responsive: impl Fn(NodeId) -> bool,
) -> i64 {
    let Configuration { voters, outgoing, .. } = configuration;
    let halves = [voters, outgoing].into_iter().filter(|half| !half.is_empty());
    let spare = |half: &BTreeSet<NodeId>| {
        let responsive_count = half.iter().filter(|id| is_responsive(**id)).count();
        responsive_count as i64 - (half.len() as i64 / 2 + 1)
    };
    halves.map(spare).min().unwrap_or(0)
}

/// Returns whether a voter has responded to the leader recently. The leader itself counts as
/// responsive.
fn is_responsive(raft: &RaftStatus<'_>, id: NodeId, now_ms: u64) -> bool {
    let is_recent = |peer: &PeerStatus| now_ms < peer.last_contact_ms + SILENT_AFTER_MS;
    id == raft.id || raft.progress.get(&id).is_some_and(is_recent)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn tolerated(voters: &[u64], outgoing: &[u64], silent: &[u64]) -> i64 {
        let voters = ids(voters);
        let outgoing = ids(outgoing);
        let configuration = Configuration { voters, outgoing, ..Configuration::default() };
        failures_tolerated(&configuration, |id| !silent.contains(&id.0))
    }

    #[test]
    fn a_bare_majority_tolerates_no_failure() {
        assert_eq!(tolerated(&[1], &[], &[]), 0);
        assert_eq!(tolerated(&[1, 2], &[], &[]), 0);
        assert_eq!(tolerated(&[1, 2, 3], &[], &[]), 1);
        assert_eq!(tolerated(&[1, 2, 3], &[], &[3]), 0);
        assert_eq!(tolerated(&[1, 2, 3, 4, 5], &[], &[3]), 1);
        assert_eq!(tolerated(&[1, 2, 3], &[], &[2, 3]), -1);
    }

    #[test]
    fn in_a_joint_configuration_the_weaker_half_counts() {
        assert_eq!(tolerated(&[1, 2, 3, 4, 5], &[1, 2, 3], &[3]), 0);
        assert_eq!(tolerated(&[1, 2, 3], &[1, 2, 3, 4, 5], &[]), 1);
    }

    #[test]
    fn the_term_at_startup_is_not_counted_as_an_election() {
        let metrics = Metrics::new(&std::env::temp_dir());
        for term in [7, 7, 8, 10] {
            metrics.observe_term(term);
        }
        assert_eq!(metrics.mokv_raft_elections_total.get(), 3);
    }
}

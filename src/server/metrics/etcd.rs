//! Exports metrics under etcd's names, so that alerts and dashboards written for etcd keep working.

use std::cell::RefCell;
use std::collections::BTreeMap;

use prometheus::proto::{LabelPair, Metric, MetricFamily};
use strum::VariantArray;

use super::replica::advance_counter;
use super::table::{EtcdMetrics, Metrics};
use crate::replica::{Replica, ServerRole};
use crate::service::{ApiFamily, CallId, CallShape, ClientService, ETCD_VERSION, Method};
use crate::types::{NodeId, Term};

/// The mökv metrics that are also exported under an etcd name, as pairs of mökv's name and etcd's
/// name. They are copied at each scrape.
pub(super) const COPIES: [(&str, &str); 17] = [
    ("mokv_raft_has_leader", "etcd_server_has_leader"),
    ("mokv_raft_leader_changes_total", "etcd_server_leader_changes_seen_total"),
    ("mokv_raft_commit_index", "etcd_server_proposals_committed_total"),
    ("mokv_raft_applied_index", "etcd_server_proposals_applied_total"),
    ("mokv_store_payload_bytes", "etcd_mvcc_db_total_size_in_bytes"),
    ("mokv_store_payload_bytes", "etcd_mvcc_db_total_size_in_use_in_bytes"),
    ("mokv_store_keys", "etcd_debugging_mvcc_keys_total"),
    ("mokv_store_revision", "etcd_debugging_mvcc_current_revision"),
    ("mokv_store_compacted_revision", "etcd_debugging_mvcc_compact_revision"),
    ("mokv_watchers", "etcd_debugging_mvcc_watcher_total"),
    ("mokv_watchers_behind", "etcd_debugging_mvcc_pending_events_total"),
    ("mokv_watch_events_total", "etcd_debugging_mvcc_events_total"),
    ("mokv_leases_expired_total", "etcd_debugging_server_lease_expired_total"),
    ("mokv_snapshot_duration_seconds", "etcd_disk_backend_snapshot_duration_seconds"),
    ("mokv_wal_fsync_duration_seconds", "etcd_disk_wal_fsync_duration_seconds"),
    ("mokv_rpc_requests_total", "grpc_server_handled_total"),
    ("mokv_rpc_request_duration_seconds", "grpc_server_handling_seconds"),
];

impl EtcdMetrics {
    pub(super) fn new() -> EtcdMetrics {
        let metrics = EtcdMetrics::register();
        metrics.etcd_server_version.with_label_values(&[ETCD_VERSION]).set(1);
        metrics
    }

    pub(super) fn observe(&self, service: &ClientService, role: ServerRole) {
        self.etcd_server_is_leader.set((role == ServerRole::Leader).into());
        self.etcd_server_is_learner.set(role.is_learner().into());
        self.etcd_server_proposals_pending.set(service.pending_writes() as i64);
        self.etcd_server_quota_backend_bytes.set(service.replica().quota_bytes() as i64);

        let replica = service.replica();
        let local = format!("{:x}", replica.header().member_id);
        self.etcd_server_id.reset();
        self.etcd_server_id.with_label_values(&[&local]).set(1);

        self.etcd_network_active_peers.reset();
        for (peer, is_up) in replica.links() {
            let remote = format!("{:x}", replica.member_id(peer));
            self.etcd_network_active_peers.with_label_values(&[&local, &remote]).set(is_up.into());
        }

        let counts = replica.store().counts();
        advance_counter(&self.etcd_mvcc_put_total, counts.puts);
        advance_counter(&self.etcd_mvcc_delete_total, counts.deletes);
        advance_counter(&self.etcd_mvcc_txn_total, counts.txns);
        advance_counter(&self.etcd_debugging_mvcc_db_compaction_keys_total, counts.freed_versions);
    }

    /// Returns all metrics with etcd's names: copies of those in `own`, which are mökv's, and the
    /// ones that exist only for etcd.
    pub(super) fn gather(&self, own: &[MetricFamily]) -> Vec<MetricFamily> {
        let copies = COPIES.iter().filter_map(|(source, name)| {
            let mut copy = own.iter().find(|family| family.name() == *source)?.clone();
            let metrics = copy.take_metric().into_iter().filter_map(relabel).collect();
            copy.set_name((*name).to_owned());
            copy.set_metric(metrics);
            Some(copy)
        });
        copies.chain(self.registry.gather()).collect()
    }
}

/// Returns etcd's labels `grpc_method`, `grpc_service` and `grpc_type` for `method`, or `None` if
/// the method is neither in etcd's API nor in `mokv.v1.KV`, which extends it.
pub(super) fn call_labels(method: Method) -> Option<[&'static str; 3]> {
    let (service, name) = method.path()[1..].split_once('/')?;
    let kind = match method.properties().shape {
        CallShape::Unary | CallShape::Wait => "unary",
        CallShape::Stream | CallShape::Watch => "server_stream",
        CallShape::Duplex => "bidi_stream",
    };
    (method.properties().api == ApiFamily::Etcd).then_some([name, service, kind])
}

/// Replaces the labels `method` and `code` by etcd's gRPC labels. Returns `None` for a method that
/// etcd's API lacks.
fn relabel(mut metric: Metric) -> Option<Metric> {
    let mut labels = Vec::new();
    for label in metric.take_label() {
        if label.name() == "code" {
            labels.push(("grpc_code", code_name(label.value())));
        } else {
            let method = Method::VARIANTS.iter().find(|method| method.as_ref() == label.value())?;
            let values = call_labels(*method)?.map(str::to_owned);
            labels.extend(["grpc_method", "grpc_service", "grpc_type"].into_iter().zip(values));
        }
    }

    let pair = |(name, value): (&str, String)| {
        let mut pair = LabelPair::default();
        pair.set_name(name.to_owned());
        pair.set_value(value);
        pair
    };
    metric.set_label(labels.into_iter().map(pair).collect());
    Some(metric)
}

/// Converts a gRPC status code to its spelling in Go, such as `NOT_FOUND` to `NotFound`.
fn code_name(code: &str) -> String {
    match code {
        "OK" => code.to_owned(),
        "CANCELLED" => "Canceled".to_owned(),
        _ => code.split('_').map(|word| word[..1].to_owned() + &word[1..].to_lowercase()).collect(),
    }
}

/// The traffic with each peer since the counts were last added to the metrics.
#[derive(Default)]
pub(in crate::server) struct PeerTrafficCounters(RefCell<BTreeMap<NodeId, PeerCounts>>);

#[derive(Default)]
pub(in crate::server) struct PeerCounts {
    pub(in crate::server) received_bytes: u64,
    pub(in crate::server) sent_bytes: u64,
    pub(in crate::server) failures: u64,
    /// The peer's member id in hex, used as the label of its series. Empty until the first
    /// publication.
    label: String,
    /// The sequence number of the last gossip probe whose round trip was recorded, so that none is
    /// recorded twice.
    probe: Option<u32>,
    /// The term of the last heartbeat to the peer, and the time in milliseconds at which it was
    /// sent.
    last_heartbeat: Option<(Term, u64)>,
    late_heartbeats: u64,
}

impl PeerCounts {
    /// Records a heartbeat to the peer. As in etcd, it counts as late if more than two intervals
    /// have passed since the previous one in the same term.
    pub(in crate::server) fn record_heartbeat(
        &mut self,
        term: Term,
        interval_ms: u64,
        now_ms: u64,
    ) {
        if let Some((last_term, last_ms)) = self.last_heartbeat.replace((term, now_ms))
            && last_term == term
            && now_ms > last_ms + 2 * interval_ms
        {
            self.late_heartbeats += 1;
        }
    }
}

impl PeerTrafficCounters {
    pub(in crate::server) fn count(&self, peer: NodeId, count: impl FnOnce(&mut PeerCounts)) {
        count(self.0.borrow_mut().entry(peer).or_default());
    }

    /// Adds the bytes, send failures and round trips that were recorded for each peer since the
    /// last call to the Prometheus metrics with etcd's names. Removes the time series of peers that
    /// are no longer members.
    pub(in crate::server) fn publish(&self, metrics: &Metrics, replica: &Replica<CallId>) {
        let Some(etcd) = &metrics.etcd else { return self.0.borrow_mut().clear() };
        let round_trips = &etcd.etcd_network_peer_round_trip_time_seconds;
        self.0.borrow_mut().retain(|peer, counts| {
            let is_member = replica.raft().configuration().contains(*peer);
            if is_member && counts.label.is_empty() {
                counts.label = format!("{:x}", replica.member_id(*peer));
            }

            let late_heartbeats = std::mem::take(&mut counts.late_heartbeats);
            etcd.etcd_server_heartbeat_send_failures_total.inc_by(late_heartbeats);

            let label = [&counts.label];
            for (series, count) in [
                (&etcd.etcd_network_peer_received_bytes_total, &mut counts.received_bytes),
                (&etcd.etcd_network_peer_sent_bytes_total, &mut counts.sent_bytes),
                (&etcd.etcd_network_peer_sent_failures_total, &mut counts.failures),
            ] {
                match is_member {
                    true => series.with_label_values(&label).inc_by(std::mem::take(count)),
                    false => _ = series.remove_label_values(&label),
                }
            }

            if !is_member {
                _ = round_trips.remove_label_values(&label);
            } else if let Some((probe, took_ms)) = replica.gossip().last_round_trip(*peer)
                && counts.probe.replace(probe) != Some(probe)
            {
                round_trips.with_label_values(&label).observe(took_ms as f64 / 1000.0);
            }
            is_member
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_gap_within_one_term_makes_a_heartbeat_late() {
        let mut counts = PeerCounts::default();
        for (term, now_ms) in [(1, 1_000), (1, 1_200), (1, 1_401), (2, 9_000)] {
            counts.record_heartbeat(Term(term), 100, now_ms);
        }
        assert_eq!(counts.late_heartbeats, 1);
    }
}

//! Lists all metrics. docs/reference/metrics.md is generated from this list.

use std::path::PathBuf;
use std::sync::Mutex;

use prometheus::core::Collector;
use prometheus::{
    Counter, CounterVec, Gauge, GaugeVec, Histogram, HistogramOpts, HistogramVec, IntCounter,
    IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry,
};

/// The histogram buckets for call durations, in seconds. A write takes one disk flush and one round
/// trip, so the buckets begin below the fastest disk and end where clients time out.
pub(super) const CALL_BOUNDS: [f64; 16] = [
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
    5.0, 10.0,
];
/// The histogram buckets for durable writes, in seconds. They range from a disk with a
/// power-protected cache to one that is about to fail.
const FSYNC_BOUNDS: [f64; 16] = [
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5,
    1.0, 2.5, 5.0,
];
/// The histogram buckets for peer round trips, in seconds. They begin at 1 ms, because gossip
/// measures whole milliseconds.
const ROUND_TRIP_BOUNDS: [f64; 12] =
    [0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 4.096];
/// The histogram buckets for snapshot durations, in seconds. A snapshot takes long, because it is
/// throttled to leave most of the disk's time to the log.
const SNAPSHOT_BOUNDS: [f64; 10] = [0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0];

/// Defines a struct with a field for each metric. The name of the field is the name of the
/// metric, and its doc comment is the help text.
///
/// ```text
///  name: IntGauge,                    one series
///  name: IntGaugeVec["a", "b"],       one series for each combination of values of the labels
///  name: Histogram in BOUNDS,         the upper bounds of the buckets
/// ```
macro_rules! metrics {
    (@create $type:ident $options:ident) => { $type::with_opts($options) };
    (@create $type:ident $options:ident $labels:tt) => { $type::new($options, &$labels) };
    ($(#[$about:meta])* $set:ident { $($(#[$note:meta])* $field:ident: $field_type:ty,)* } $(
        $(#[doc = $help:literal])+
        $name:ident: $type:ident $([$($label:literal),*])? $(in $bounds:ident)?,
    )+) => {
        $(#[$about])*
        pub(in crate::server) struct $set {
            $($(#[doc = $help])+ pub(in crate::server) $name: $type,)+
            pub(super) registry: Registry,
            $($(#[$note])* pub(super) $field: $field_type,)*
        }

        impl $set {
            /// Creates and registers the metrics. Panics on an invalid or duplicate name, so any
            /// test that creates them catches the mistake.
            pub(super) fn register($($field: $field_type),*) -> $set {
                let registry = Registry::new();
                $(
                    let options = Opts::new(stringify!($name), concat!($($help),+).trim_start());
                    $(let options = HistogramOpts::from(options).buckets($bounds.to_vec());)?
                    let $name = metrics!(@create $type options $([$($label),*])?)
                        .expect("the name and the labels of a metric are valid");
                    registry.register(Box::new($name.clone())).expect("each name is used once");
                )+
                $set { $($name,)+ registry, $($field),* }
            }

            /// Returns the metrics in the order of their declaration, which is the order in which
            /// the generated reference page lists them.
            #[allow(dead_code, reason = "the manual does not list the series of etcd")]
            pub(super) fn into_collectors(self) -> Vec<Box<dyn Collector>> {
                vec![$(Box::new(self.$name)),+]
            }
        }
    };
}

metrics! {
    /// All metrics of this server.
    Metrics {
        data_dir: PathBuf,
        /// Locked while the gauges are updated and while a scrape reads them, so that a scrape
        /// never sees a partial update. The vector holds the usage of each quota as last exported,
        /// so that an update sets only the gauges that have changed.
        gauges: Mutex<Vec<crate::store::QuotaUse>>,
        etcd: Option<EtcdMetrics>,
    }

    /// 1 for the server's current role
    mokv_raft_role: IntGaugeVec["role"],
    /// 1 if this server knows of a leader
    mokv_raft_has_leader: IntGauge,
    /// Current election timeout: the configured value, or higher on a slow or unstable network
    mokv_raft_election_timeout_seconds: GaugeVec[],
    /// Longest round-trip time to a live peer
    mokv_peer_round_trip_seconds: GaugeVec[],
    /// Lower bound on how far a member's clock is ahead of this server's; negative if it is behind
    mokv_peer_clock_skew_seconds: GaugeVec["peer", "node_id"],
    /// With TLS: Unix time at which the `member` certificate in use, or its `ca`, expires; the
    /// earliest if there are several
    mokv_tls_expiry_timestamp_seconds: IntGaugeVec["certificate"],
    /// 1 if the certificate has less than a tenth of its lifetime and less than 90 days left
    mokv_tls_expires_soon: IntGaugeVec["certificate"],
    /// 1 if the certificate is not valid for any host that the member advertises to clients
    mokv_tls_lacks_host: IntGaugeVec[],
    /// 1 if the member would fail to restart with its current certificate and key files
    mokv_tls_files_unusable: IntGaugeVec[],
    /// Number of members of other clusters that respond at the address of a seed or a member
    mokv_foreign_servers: IntGaugeVec[],
    /// 1 if this part of the server (the disk or a link) was slow in the last 30 seconds
    mokv_slow: IntGaugeVec["part"],
    /// Current Raft term, which increases with each election
    mokv_raft_term: IntGaugeVec[],
    /// Index of the last entry in this server's log
    mokv_raft_last_index: IntGaugeVec[],
    /// Index of the last entry that this server knows to be on disk on a majority
    mokv_raft_commit_index: IntGaugeVec[],
    /// Index of the last entry applied to the store
    mokv_raft_applied_index: IntGaugeVec[],
    /// Index of the last entry on this server's disk; trails the applied index if the disk is slow
    mokv_raft_durable_index: IntGaugeVec[],
    /// Index of the last entry in the newest snapshot
    mokv_raft_snapshot_index: IntGaugeVec[],
    /// Members in the latest configuration, by voting status
    mokv_raft_members: IntGaugeVec["kind"],
    /// Leader only: number of additional voters that can fail without stopping writes
    mokv_raft_failures_tolerated: IntGaugeVec[],
    /// Elections seen by this server, successful or not; each starts a new term
    mokv_raft_elections_total: IntCounter,
    /// Leader changes seen by this server, including its own election
    mokv_raft_leader_changes_total: IntCounter,
    /// Committed writes from this server's clients
    mokv_raft_proposals_committed_total: IntCounter,
    /// Committed writes from this server's clients that were admitted and answered in groups, which
    /// reduces the load on the first executor
    mokv_raft_proposals_grouped_total: IntCounter,
    /// Writes from this server's clients that failed or have an unknown outcome, by reason
    mokv_raft_proposals_failed_total: IntCounterVec["reason"],
    /// Confirmed linearizable reads and lists from this server's clients
    mokv_raft_reads_served_total: IntCounter,
    /// Failed linearizable reads and lists from this server's clients, by reason
    mokv_raft_reads_failed_total: IntCounterVec["reason"],
    /// Snapshot transfers that this server started to members that were too far behind
    mokv_raft_snapshot_sends_total: IntCounter,
    /// Leader only: log entries that the member has not yet written to disk
    mokv_raft_follower_lag_entries: GaugeVec["follower", "node_id"],
    /// Leader only: time since the member last responded
    mokv_raft_follower_contact_age_seconds: GaugeVec["follower", "node_id"],

    /// Completed requests, by method and gRPC status code; CANCELLED means that the client gave up
    /// first
    mokv_rpc_requests_total: IntCounterVec["method", "code"],
    /// Time from receiving the request's headers to handing the response to HTTP/2
    mokv_rpc_request_duration_seconds: HistogramVec["method"] in CALL_BOUNDS,
    /// Requests in progress
    mokv_rpc_in_flight: IntGauge,
    /// Open client connections
    mokv_rpc_connections: IntGauge,
    /// Requests rejected because they are not gRPC, or use an unsupported method or encoding
    mokv_rpc_refused_total: IntCounter,
    /// Requests and watches rejected because of overload, a quota, the memory limit or a full disk,
    /// by cause
    mokv_capacity_refusals_total: IntCounterVec["cause"],
    /// Requests received through a pipeline; other metrics count them under their own methods
    mokv_rpc_pipelined_total: IntCounter,

    /// Duration of each durable write of the log or the vote; a client's write waits for one on a
    /// majority of the voters
    mokv_wal_fsync_duration_seconds: Histogram in FSYNC_BOUNDS,
    /// Bytes written durably for the log, term and vote, including padding
    mokv_wal_written_bytes_total: IntCounter,
    /// Disk space used by log segments
    mokv_wal_size_bytes: IntGaugeVec[],
    /// Number of log segments
    mokv_wal_segments: IntGaugeVec[],

    /// Duration of each snapshot of this server's own store
    mokv_snapshot_duration_seconds: Histogram in SNAPSHOT_BOUNDS,
    /// Size of the newest snapshot of this server's own store
    mokv_snapshot_size_bytes: IntGauge,
    /// Snapshots from the leader that replaced this server's store
    mokv_snapshot_installs_total: IntCounter,

    /// 1 if authentication is enabled
    mokv_auth_enabled: IntGaugeVec[],
    /// Number of live keys
    mokv_store_keys: IntGaugeVec[],
    /// Total size of all keys and values, excluding overhead
    mokv_store_payload_bytes: IntGaugeVec[],
    /// Quota usage of a prefix: the size of its keys and values, plus 128 bytes per key
    mokv_prefix_size_bytes: GaugeVec["prefix"],
    /// Quota of a prefix
    mokv_prefix_quota_bytes: GaugeVec["prefix"],
    /// Revision of the latest change
    mokv_store_revision: IntGaugeVec[],
    /// Oldest revision that can be read
    mokv_store_compacted_revision: IntGaugeVec[],
    /// Memory used by keys, overwritten values and the log
    mokv_store_memory_bytes: IntGauge,
    /// Memory counted against the limit, including buffers and fragmentation but excluding the
    /// history
    mokv_store_memory_occupied_bytes: IntGauge,
    /// Memory limit at which new values are rejected
    mokv_store_memory_limit_bytes: IntGauge,
    /// Open watches, including those of waiting reads, locks and election observers
    mokv_watchers: IntGauge,
    /// Watchers with unsent events
    mokv_watchers_behind: IntGauge,
    /// Events sent to watchers
    mokv_watch_events_total: IntCounter,
    /// Watches cancelled because their events were compacted
    mokv_watches_compacted_total: IntCounter,
    /// Number of leases in the cluster
    mokv_leases: IntGaugeVec[],
    /// Expired leases, including expirations replayed from the log at startup
    mokv_leases_expired_total: IntCounter,
    /// 1 while the CORRUPT alarm is raised: a store is corrupt, and no majority can replace it
    mokv_corrupt: IntGauge,
    /// Corrupt files that this server has detected while running
    mokv_damaged_files_total: IntCounter,
    /// Hash comparisons by this server, as the leader, in which a majority agreed
    mokv_hash_agreements_total: IntCounter,
    /// 1 if this process has replaced corrupt data with a copy from the other members
    mokv_healed: IntGauge,
    /// Size of the data directory's filesystem
    mokv_disk_size_bytes: IntGauge,
    /// Space available to this server on the data directory's filesystem
    mokv_disk_available_bytes: IntGauge,
    /// Log lines dropped because stderr was closed, full or too slow
    mokv_log_lines_dropped_total: IntCounter,
    /// Audit log lines dropped because the file was full, too slow or inaccessible
    mokv_audit_lines_dropped_total: IntCounter,

    /// Known servers, including this one, by state
    mokv_gossip_members: IntGaugeVec["state"],
    /// Members suspected of failure, after this server's probe or another member's report
    mokv_gossip_suspicions_total: IntCounter,
    /// Members declared dead, by this server or by another member's report
    mokv_gossip_deaths_total: IntCounter,
    /// Times that this server refuted a report of its failure
    mokv_gossip_refutations_total: IntCounter,
    /// Probes sent by this server that received no direct or indirect ack
    mokv_gossip_probe_failures_total: IntCounter,
    /// Datagrams sent
    mokv_gossip_packets_sent_total: IntCounter,
    /// Datagrams received
    mokv_gossip_packets_received_total: IntCounter,
    /// Messages rejected as corrupt, from another cluster, or meant for a previous owner of the
    /// address
    mokv_gossip_messages_refused_total: IntCounter,

    /// Always 1; the label contains the running version
    mokv_build_info: IntGaugeVec["version"],
    /// Start time of the process, in seconds since the Unix epoch
    process_start_time_seconds: Gauge,
    /// Total user and system CPU time
    process_cpu_seconds_total: Counter,
    /// CPU time of each executor; a rate near 1 means that the executor is a bottleneck
    mokv_executor_busy_seconds_total: CounterVec["executor"],
    /// Resident memory size
    process_resident_memory_bytes: IntGauge,
    /// Virtual memory size
    process_virtual_memory_bytes: IntGauge,
    /// Open file descriptors
    process_open_fds: IntGauge,
    /// Maximum number of open file descriptors
    process_max_fds: IntGauge,
}

metrics! {
    /// The series of etcd that are no [copies](super::etcd::COPIES) of others.
    EtcdMetrics {}

    /// 1 if this member is the leader
    etcd_server_is_leader: IntGauge,
    /// 1 if this member does not vote
    etcd_server_is_learner: IntGauge,
    /// Always 1; the label contains the id of this member
    etcd_server_id: IntGaugeVec["server_id"],
    /// Always 1; the label contains the etcd API version
    etcd_server_version: IntGaugeVec["server_version"],
    /// Writes from this server's clients that failed or have an unknown outcome
    etcd_server_proposals_failed_total: IntCounter,
    /// Writes from this server's clients that are waiting to be committed
    etcd_server_proposals_pending: IntGauge,
    /// The storage limit, or the memory limit if that is lower
    etcd_server_quota_backend_bytes: IntGauge,
    /// Successful requests to /health
    etcd_server_health_success: IntCounter,
    /// Failed requests to /health
    etcd_server_health_failures: IntCounter,
    /// Heartbeats that this leader sent more than one interval late
    etcd_server_heartbeat_send_failures_total: IntCounter,
    /// Puts applied by this member, including those in transactions
    etcd_mvcc_put_total: IntCounter,
    /// Deletes of a key or a range applied by this member, including those in transactions
    etcd_mvcc_delete_total: IntCounter,
    /// Transactions with more than one comparison or operation applied by this member
    etcd_mvcc_txn_total: IntCounter,
    /// Reads of a key or a range served by this member, outside transactions
    etcd_mvcc_range_total: IntCounter,
    /// Key versions freed by compaction
    etcd_debugging_mvcc_db_compaction_keys_total: IntCounter,
    /// Bytes written durably for the log, term and vote, including padding
    etcd_disk_wal_write_bytes_total: IntGauge,
    /// Duration of each write of a snapshot chunk
    etcd_disk_backend_commit_duration_seconds: Histogram in FSYNC_BOUNDS,
    /// Bytes received in client requests
    etcd_network_client_grpc_received_bytes_total: IntCounter,
    /// Bytes sent in responses to clients
    etcd_network_client_grpc_sent_bytes_total: IntCounter,
    /// Bytes received from a member
    etcd_network_peer_received_bytes_total: IntCounterVec["From"],
    /// Bytes sent to a member
    etcd_network_peer_sent_bytes_total: IntCounterVec["To"],
    /// Messages dropped because the link to a member was down or congested
    etcd_network_peer_sent_failures_total: IntCounterVec["To"],
    /// 1 if the link to a member is up
    etcd_network_active_peers: IntGaugeVec["Local", "Remote"],
    /// Round-trip times of gossip probes
    etcd_network_peer_round_trip_time_seconds: HistogramVec["To"] in ROUND_TRIP_BOUNDS,
    /// Requests started
    grpc_server_started_total: IntCounterVec["grpc_method", "grpc_service", "grpc_type"],
    /// Messages received from clients
    grpc_server_msg_received_total: IntCounterVec["grpc_method", "grpc_service", "grpc_type"],
    /// Messages sent to clients
    grpc_server_msg_sent_total: IntCounterVec["grpc_method", "grpc_service", "grpc_type"],
}

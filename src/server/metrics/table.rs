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
    /// 1 if this server knows a leader
    mokv_raft_has_leader: IntGauge,
    /// The present election timeout: the setting, or more on a slow or unsteady network
    mokv_raft_election_timeout_seconds: GaugeVec[],
    /// The longest round trip to a live peer
    mokv_peer_round_trip_seconds: GaugeVec[],
    /// The least time by which a member's clock is ahead of this server's; negative if it is behind
    mokv_peer_clock_skew_seconds: GaugeVec["peer", "node_id"],
    /// With TLS: the Unix time at which the `member` certificate in use, or its `ca`, expires; of several, the first
    mokv_tls_expiry_timestamp_seconds: IntGaugeVec["certificate"],
    /// 1 if less than a tenth of its lifetime, and less than 90 days, is left
    mokv_tls_expires_soon: IntGaugeVec["certificate"],
    /// 1 if the certificate is valid for no host that the member advertises to clients
    mokv_tls_lacks_host: IntGaugeVec[],
    /// 1 if the member could not start again with its present certificate and key files
    mokv_tls_files_unusable: IntGaugeVec[],
    /// The members of other clusters that answer at the address of a seed or a member
    mokv_foreign_servers: IntGaugeVec[],
    /// 1 if this part of the server, the disk or a link, was slow in the last 30 seconds
    mokv_slow: IntGaugeVec["part"],
    /// The current term: it grows with each election
    mokv_raft_term: IntGaugeVec[],
    /// The last entry of this server's log
    mokv_raft_last_index: IntGaugeVec[],
    /// The last entry that this server knows to be on a majority's disks
    mokv_raft_commit_index: IntGaugeVec[],
    /// The last entry given to the store
    mokv_raft_applied_index: IntGaugeVec[],
    /// The last entry on this server's disk; on a slow one, it is below the applied index
    mokv_raft_durable_index: IntGaugeVec[],
    /// The last entry in the newest snapshot
    mokv_raft_snapshot_index: IntGaugeVec[],
    /// Members of the latest configuration, by whether they vote
    mokv_raft_members: IntGaugeVec["kind"],
    /// On the leader only: how many more voters may fail before writes stop; 0: none
    mokv_raft_failures_tolerated: IntGaugeVec[],
    /// Elections that this server has seen, won or not: each begins a term
    mokv_raft_elections_total: IntCounter,
    /// Leaders that this server has learned of, itself included
    mokv_raft_leader_changes_total: IntCounter,
    /// Writes of this server's clients that were committed
    mokv_raft_proposals_committed_total: IntCounter,
    /// Committed writes of this server's clients that were admitted and answered in groups, which spares the first of several executors
    mokv_raft_proposals_grouped_total: IntCounter,
    /// Writes of this server's clients that failed, or whose outcome is unknown, by reason
    mokv_raft_proposals_failed_total: IntCounterVec["reason"],
    /// Linearizable reads and lists of this server's clients that were confirmed
    mokv_raft_reads_served_total: IntCounter,
    /// Linearizable reads and lists of this server's clients that failed, by reason
    mokv_raft_reads_failed_total: IntCounterVec["reason"],
    /// Snapshots that this server began to send to a member that was too far behind
    mokv_raft_snapshot_sends_total: IntCounter,
    /// On the leader only: entries of its log that the member does not have on its disk
    mokv_raft_follower_lag_entries: GaugeVec["follower", "node_id"],
    /// On the leader only: for how long the member has not answered
    mokv_raft_follower_contact_age_seconds: GaugeVec["follower", "node_id"],

    /// Calls that have ended, by method and gRPC status code; CANCELLED: the client was gone first
    mokv_rpc_requests_total: IntCounterVec["method", "code"],
    /// Time from the request's headers until the response was handed to HTTP/2
    mokv_rpc_request_duration_seconds: HistogramVec["method"] in CALL_BOUNDS,
    /// Calls that have not ended
    mokv_rpc_in_flight: IntGauge,
    /// Open connections of clients
    mokv_rpc_connections: IntGauge,
    /// Calls that are not gRPC, or use an unsupported method or encoding
    mokv_rpc_refused_total: IntCounter,
    /// Calls and watches that were refused because of overload, a quota, full memory or a full disk, by cause
    mokv_capacity_refusals_total: IntCounterVec["cause"],
    /// Calls that came in a pipeline; the other metrics count them under their own methods
    mokv_rpc_pipelined_total: IntCounter,

    /// Duration of each durable write of the log or of the vote; a client's write waits for one on a majority
    mokv_wal_fsync_duration_seconds: Histogram in FSYNC_BOUNDS,
    /// Bytes written durably to the log, term and vote, with padding
    mokv_wal_written_bytes_total: IntCounter,
    /// Disk space used by the log's segments
    mokv_wal_size_bytes: IntGaugeVec[],
    /// Segments of the log
    mokv_wal_segments: IntGaugeVec[],

    /// Duration of each snapshot of this server's own store
    mokv_snapshot_duration_seconds: Histogram in SNAPSHOT_BOUNDS,
    /// Size of the newest snapshot of this server's own store
    mokv_snapshot_size_bytes: IntGauge,
    /// Snapshots from the leader that replaced this server's store
    mokv_snapshot_installs_total: IntCounter,

    /// 1 if access control is on
    mokv_auth_enabled: IntGaugeVec[],
    /// Keys that have a value
    mokv_store_keys: IntGaugeVec[],
    /// Bytes of all keys and values, without overhead
    mokv_store_payload_bytes: IntGaugeVec[],
    /// Bytes that the keys with a prefix take of its quota: their own, their values, and 128 for each
    mokv_prefix_size_bytes: GaugeVec["prefix"],
    /// The quota of that prefix
    mokv_prefix_quota_bytes: GaugeVec["prefix"],
    /// The revision of the last change
    mokv_store_revision: IntGaugeVec[],
    /// The first revision that can be read
    mokv_store_compacted_revision: IntGaugeVec[],
    /// Memory that keys, overwritten values and the log need
    mokv_store_memory_bytes: IntGauge,
    /// Memory that counts against the limit, with buffers and fragmentation, and without the history
    mokv_store_memory_occupied_bytes: IntGauge,
    /// The memory at which new values are refused
    mokv_store_memory_limit_bytes: IntGauge,
    /// Open watches, and those of waiting reads, locks and election observers
    mokv_watchers: IntGauge,
    /// Watchers with events that are not sent yet
    mokv_watchers_behind: IntGauge,
    /// Events sent to watchers
    mokv_watch_events_total: IntCounter,
    /// Watches that ended because their events were compacted
    mokv_watches_compacted_total: IntCounter,
    /// Leases of the cluster
    mokv_leases: IntGaugeVec[],
    /// Leases that expired, including those in the log that a start replays
    mokv_leases_expired_total: IntCounter,
    /// 1 while the alarm CORRUPT is raised: a store is damaged, and no majority can replace it
    mokv_corrupt: IntGauge,
    /// Damaged files that this server has found while it ran
    mokv_damaged_files_total: IntCounter,
    /// Comparisons by this server, as the leader, in which the hashes of a majority agreed
    mokv_hash_agreements_total: IntCounter,
    /// 1 if this process has replaced damaged data by a copy from the other members
    mokv_healed: IntGauge,
    /// Size of the data directory's filesystem
    mokv_disk_size_bytes: IntGauge,
    /// Space available to this server on the data directory's filesystem
    mokv_disk_available_bytes: IntGauge,
    /// Log lines that were dropped because stderr was closed, full or too slow
    mokv_log_lines_dropped_total: IntCounter,
    /// Lines of the audit log that were dropped because its file was full, too slow or out of reach
    mokv_audit_lines_dropped_total: IntCounter,

    /// Known servers, this one included, by state
    mokv_gossip_members: IntGaugeVec["state"],
    /// Members that became suspects, by this server's probe or another member's report
    mokv_gossip_suspicions_total: IntCounter,
    /// Members declared dead, by this server or by another member's report
    mokv_gossip_deaths_total: IntCounter,
    /// Times that this server refuted a report of its failure
    mokv_gossip_refutations_total: IntCounter,
    /// Probes of this server without an ack, direct or indirect
    mokv_gossip_probe_failures_total: IntCounter,
    /// Datagrams sent
    mokv_gossip_packets_sent_total: IntCounter,
    /// Datagrams received
    mokv_gossip_packets_received_total: IntCounter,
    /// Messages of another cluster, damaged, or meant for a former owner of the address
    mokv_gossip_messages_refused_total: IntCounter,

    /// The version that runs, always 1
    mokv_build_info: IntGaugeVec["version"],
    /// Start time of the process, in Unix seconds
    process_start_time_seconds: Gauge,
    /// CPU time used, of user and system
    process_cpu_seconds_total: Counter,
    /// CPU time of each executor; one with a rate near 1 limits the server
    mokv_executor_busy_seconds_total: CounterVec["executor"],
    /// Memory that is resident
    process_resident_memory_bytes: IntGauge,
    /// Memory that is mapped
    process_virtual_memory_bytes: IntGauge,
    /// Open file descriptors
    process_open_fds: IntGauge,
    /// The most file descriptors it may have
    process_max_fds: IntGauge,
}

metrics! {
    /// The series of etcd that are no [copies](super::etcd::COPIES) of others.
    EtcdMetrics {}

    /// 1 if this member leads
    etcd_server_is_leader: IntGauge,
    /// 1 if this member has no vote
    etcd_server_is_learner: IntGauge,
    /// The id of this member, always 1
    etcd_server_id: IntGaugeVec["server_id"],
    /// The version of etcd's API, always 1
    etcd_server_version: IntGaugeVec["server_version"],
    /// Writes of this server's clients that failed, or whose outcome is unknown
    etcd_server_proposals_failed_total: IntCounter,
    /// Writes of this server's clients that wait for their commit
    etcd_server_proposals_pending: IntGauge,
    /// The quota, or the memory limit if that is lower
    etcd_server_quota_backend_bytes: IntGauge,
    /// Requests of /health that passed
    etcd_server_health_success: IntCounter,
    /// Requests of /health that failed
    etcd_server_health_failures: IntCounter,
    /// Heartbeats that this leader sent more than an interval late
    etcd_server_heartbeat_send_failures_total: IntCounter,
    /// Puts that this member has applied, alone or in transactions
    etcd_mvcc_put_total: IntCounter,
    /// Deletes of a key or a range that this member has applied, alone or in transactions
    etcd_mvcc_delete_total: IntCounter,
    /// Transactions that this member has applied, with more than one compare or operation
    etcd_mvcc_txn_total: IntCounter,
    /// Reads of a key or a range that this member has served, outside transactions
    etcd_mvcc_range_total: IntCounter,
    /// Versions of keys that were freed after a compaction
    etcd_debugging_mvcc_db_compaction_keys_total: IntCounter,
    /// Bytes written durably to the log, term and vote, with padding
    etcd_disk_wal_write_bytes_total: IntGauge,
    /// Duration of each write of a piece of a snapshot
    etcd_disk_backend_commit_duration_seconds: Histogram in FSYNC_BOUNDS,
    /// Bytes of the requests of clients
    etcd_network_client_grpc_received_bytes_total: IntCounter,
    /// Bytes of the responses to clients
    etcd_network_client_grpc_sent_bytes_total: IntCounter,
    /// Bytes of the messages from a member
    etcd_network_peer_received_bytes_total: IntCounterVec["From"],
    /// Bytes of the messages to a member
    etcd_network_peer_sent_bytes_total: IntCounterVec["To"],
    /// Messages that were dropped because the link to a member was down or full
    etcd_network_peer_sent_failures_total: IntCounterVec["To"],
    /// 1 if the link to a member is up
    etcd_network_active_peers: IntGaugeVec["Local", "Remote"],
    /// Round trips of gossip's probes
    etcd_network_peer_round_trip_time_seconds: HistogramVec["To"] in ROUND_TRIP_BOUNDS,
    /// Calls that have begun
    grpc_server_started_total: IntCounterVec["grpc_method", "grpc_service", "grpc_type"],
    /// Messages from clients
    grpc_server_msg_received_total: IntCounterVec["grpc_method", "grpc_service", "grpc_type"],
    /// Messages to clients
    grpc_server_msg_sent_total: IntCounterVec["grpc_method", "grpc_service", "grpc_type"],
}

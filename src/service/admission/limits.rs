//! Defines every limit that the server imposes on clients. `docs/reference/limits.md` explains
//! those that users can set or must act on.
//!
//! The server runs on several *executors* (threads). The first runs the *service*, which has the
//! store and handles the calls. The others are *workers*, each with a *shard*: a copy of some of
//! the keys. A *pipeline* is one gRPC stream that carries many calls. *Admission* is the wait until
//! a budget, or the replica, has room for a request. A *time slice* is a bounded run of one call,
//! after which other calls run.
//!
//! Most limits are memory budgets. Without them, a burst of large requests or a client that reads
//! nothing would use up the memory that the keys need. Each budget is a share of the memory limit.
//! It has a ceiling, and a floor so that a small server still accepts a large request:
//!
//! | budget | share | range | when it is exhausted |
//! |---|---|---|---|
//! | requests above 2 KiB, once decoded | 1/16 | 8 to 128 MiB | a request waits in its client |
//! | responses above 8 KiB | 1/16 | 8 to 512 MiB | a call waits |
//! | open calls and waiting requests | 1/8 | 16 to 512 MiB | a call is rejected |
//! | requests that busy pipelines send before admission, 2 to 8 MiB per pipeline | 1/16 | 8 to 512 MiB | each large message takes an extra round trip |
//! | watches | 1/8 | 8 MiB to 1 GiB | a new watch is cancelled |
//! | unread events above 8 KiB | 1/32 | 8 to 256 MiB | responses get smaller, and a stream waits |
//! | events and large values that a worker sends itself | 1/64, divided by the executors | 1 to 64 MiB | the service sends them instead |
//! | encoded copies of small writes that wait for admission as a group | 1/128 | 1 to 64 MiB | further writes wait as separate calls |
//! | compacted history that watchers still read | 1/16; 1/64 while memory is low | | a watch ends as compacted |
//!
//! An open call counts as 2 KiB, and a request that waits for admission as up to 64 KiB more.
//! Events count until the client has read them. In gRPC, their values of 4 KiB or more do not
//! count, because the response shares them with the store. The executors share the limits for
//! connections, requests and open calls, so more cores lower none of them.
//!
//! The size limits of keys and values, and the upper bounds of transactions, are part of the log
//! format, so `types` and `store` define them.

use crate::store::TxnLimits;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
/// The server allows one connection for each this many bytes of its memory limit. An idle TLS
/// connection needs less.
const CONNECTION_BYTES: usize = 56 * KIB;

/// The limits that a server imposes on its clients. Each budget is shared fairly among them: see
/// [`FairBudget`](crate::service::FairBudget).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientLimits {
    /// The maximum number of open connections. At the limit, a new connection replaces an
    /// unfinished handshake, a connection of the client that has the most, or an idle connection.
    pub max_connections: usize,
    /// The time for which a connection must have been idle before the server may close it for that
    /// reason, to make room for a new one at `max_connections`.
    pub min_idle_ms: u64,
    /// The maximum number of open calls on one connection. The client's library queues any further
    /// calls. Some libraries open one call for each watch.
    pub max_streams: u32,
    /// The maximum number of open gRPC health watches. Each one needs a timer.
    pub health_watches: usize,
    /// The maximum number of backups that are sent at once. Further backup requests wait.
    pub backups: usize,
    /// The maximum number of passwords that are hashed at once. Further calls wait.
    pub password_jobs: usize,
    /// The bcrypt cost of new passwords, from 4 to 31.
    pub bcrypt_cost: u32,
    /// The lifetime of a token, counted from its issue or its last use.
    pub token_ttl_ms: u64,
    /// The memory budget for the state of key watches. A new watch that would exceed it is
    /// rejected.
    pub watcher_bytes: usize,
    /// The memory budget for watch events that clients have not read yet. A stream waits while it
    /// is exhausted. This is also the size of the largest message of a JSON stream that is sent as
    /// one chunk.
    pub event_bytes: usize,
    /// The memory budget of each worker (an executor other than the first) for the events and large
    /// values that it sends itself. The first executor sends the responses that exceed this budget.
    pub shard_bytes: usize,
    /// Up to this many gets for one shard (a worker's copy of some keys) are looked up in the store
    /// instead, because waking that worker would cost more.
    pub small_group_gets: usize,
    /// The maximum total size of the encoded commands of small writes that wait, in groups, until
    /// the replica has capacity.
    pub waiting_group_bytes: usize,
    /// The maximum size of the compacted history that is kept for watchers that have not read it
    /// yet.
    pub watched_history_bytes: usize,
    /// The interval between the progress notifications of an idle watch.
    pub progress_interval_ms: u64,
    /// The minimum time without a leader before calls with etcd's `hasleader` option fail. A normal
    /// election takes less.
    pub max_leaderless_ms: u64,
    /// The HTTP/2 flow-control window of a stream, once the server has lowered it from the
    /// protocol's default. It limits the bytes of a request that a client can send before the
    /// server has reserved memory for that request. The windows of 1024 calls fit into the half of
    /// `buffer_bytes` that one client may use.
    pub stream_window_bytes: u32,
    /// The HTTP/2 window of a connection: the bytes that may be in flight on it. A busy pipeline (a
    /// stream that carries many calls) may send this many bytes before the server has admitted
    /// them.
    pub connection_window_bytes: u32,
    /// The memory budget for the enlarged HTTP/2 windows of pipelines (streams that carry many
    /// calls). Such a window lets a client send large messages without first waiting for the server
    /// to reserve memory for each. Once this budget is exhausted, each large message takes an extra
    /// round trip.
    pub window_bytes: usize,
    /// The server's memory limit. It is needed when requests that wait for `request_bytes` fill the
    /// buffer of a proxy, and so stall all calls on its connection. The server then accepts those
    /// requests anyway, using up to half of the memory that is free below this limit.
    pub memory_bytes: usize,
    /// The server pings an HTTP/2 client after receiving nothing from it for this long.
    pub keepalive_interval_ms: u64,
    /// The time within which a client must respond to a keepalive ping.
    pub keepalive_timeout_ms: u64,

    /// The memory budget for requests, held from a request's first byte until its response. A
    /// request waits while it is exhausted.
    pub request_bytes: usize,
    /// The part of `request_bytes` that each executor can always use, whatever the other executors
    /// hold.
    pub own_request_bytes: usize,
    /// Requests up to this size do not wait for `request_bytes`, so that deletes and reads do not
    /// queue behind large puts.
    pub small_request_bytes: usize,
    /// The memory budget for responses that clients have not read yet. While it is exhausted, a
    /// call with a large response waits before it builds that response.
    ///
    /// The response to an executed write already exists, so it may exceed the budget. To bound that
    /// excess, the response is dropped with the error `Error::Unsent` if its client then holds more
    /// than twice this budget.
    pub response_bytes: usize,
    /// Responses up to this size do not wait for `response_bytes`.
    pub small_response_bytes: usize,
    /// The memory budget for open calls, waiting requests and small unread responses. Waiting would
    /// not free that memory, so a call beyond this budget is rejected.
    pub buffer_bytes: usize,
    /// The part of `buffer_bytes` that each executor can always use, whatever the other executors
    /// hold.
    pub own_buffer_bytes: usize,
    /// The limits of one transaction. The maximum size of any request is derived from them.
    pub txn: TxnLimits,
    /// The budget for the keys that in-flight write transactions may visit. It bounds the delay of
    /// the writes behind them in the log.
    ///
    /// A transaction is charged an estimate of the keys that it reads. The estimate stops at 4,096
    /// keys. A larger transaction is charged a third of this budget, which is also the maximum
    /// charge. One client gets half of the budget, and applying that many keys takes about 6 ms.
    pub txn_keys: usize,
    /// Transactions that visit up to this many keys do not wait for `txn_keys`. The transactions of
    /// Kubernetes read one key.
    pub small_txn_keys: usize,

    /// The maximum number of keys that a read visits in one time slice, before it lets other calls
    /// run. That takes a fraction of a millisecond.
    pub keys_per_slice: usize,
    /// The payload size of one chunk of a streamed or large response.
    pub chunk_bytes: usize,
    /// The maximum number of leases that `LeaseLeases` lists, because they must fit into a single
    /// response. Only the leases that belong to keys can exceed it.
    pub max_listed_leases: usize,

    /// The maximum time for which a call without a deadline waits for a budget or for memory.
    pub max_wait_ms: u64,
    /// The maximum time from the arrival of a call's headers to the end of its request.
    pub max_receiving_ms: u64,
    /// The maximum time for which a client may read nothing from its socket.
    pub max_unread_ms: u64,
    /// The maximum time for which a client may read nothing of one response. It is long, because a
    /// slow client must consume a part of its flow-control window before the server sees progress.
    pub max_unread_stream_ms: u64,
    /// The maximum time for which a client may leave a response unread while other calls need the
    /// memory that it holds.
    pub max_unread_contended_ms: u64,
    /// The interval at which a connection checks its timeouts for receiving and for unread data.
    /// The keepalive times have this resolution too.
    pub tick_ms: u64,
    /// The time that open calls have to finish after a shutdown begins.
    pub drain_ms: u64,

    /// A call that takes longer than this in total is logged as slow.
    pub slow_call_ms: u64,
    /// A call that spends longer than this in the store is also logged as slow.
    pub slow_store_ms: u64,
    /// Enables the audit log, which records each write, administrative call and rejection.
    pub audit_enabled: bool,
    /// If true, a store that has never had a key rejects calls that use keys until access control
    /// is enabled.
    pub await_auth: bool,
}

impl ClientLimits {
    /// The largest request with the default settings.
    pub const MAX_MESSAGE_BYTES: usize = TxnLimits::DEFAULT.message_bytes();
    /// The maximum size of the HTTP headers of a request.
    pub const MAX_HEAD_BYTES: usize = 16 * KIB;
    /// The time limit for a client's HTTP/2 preface, or its first HTTP/1 head.
    pub const HANDSHAKE_MS: u64 = 10_000;
    /// The number of connections that each executor accepts, however low the memory limit is.
    pub const MIN_CONNECTIONS: usize = 4096;
    /// The maximum number of messages in one
    /// [`CallInput::Messages`](crate::service::CallInput::Messages).
    pub const MAX_BATCHED_MESSAGES: usize = crate::types::MAX_RENEWALS;
    /// Pipeline messages up to this size skip admission, so that a pipeline's reads do not queue
    /// behind large puts.
    pub const SMALL_PIPELINE_BYTES: usize = 64 * KIB;
    /// The minimum interval of progress notifications, as in etcd.
    pub const MIN_PROGRESS_INTERVAL_MS: u64 = 100;
    /// The minimum time to live of a granted lease, in seconds, as in etcd. A shorter one is raised
    /// to it.
    pub const MIN_TTL_S: i64 = crate::types::Lease::MIN_TTL_S;
    /// The longest time to live of a lease, in seconds, as in etcd.
    pub const MAX_TTL_S: i64 = crate::types::Lease::MAX_TTL_S;
    /// The maximum number of leases that do not belong to a key.
    pub const MAX_LEASES: usize = crate::types::Lease::MAX_COUNT;
    /// The maximum number of leases in one request of `LeaseTtls`.
    pub const MAX_LEASE_IDS: usize = 10_000;
    /// The maximum memory for listing the keys of one lease. They must fit into a single response.
    pub const MAX_LISTED_BYTES: usize = 32 * MIB;

    /// Returns the maximum number of open calls in one pipeline: an eighth of the streams that a
    /// connection may have.
    #[must_use]
    pub fn max_pipeline_calls(&self) -> usize {
        self.max_streams.div_ceil(8) as usize
    }

    /// Returns the maximum size of the result of a read in a pipeline. A read-only transaction may
    /// return more than a range: as much as a transaction with writes.
    #[must_use]
    pub fn max_pipelined_result_bytes(&self, is_range: bool) -> usize {
        self.txn.message_bytes() + if is_range { 0 } else { crate::store::TxnCost::MAX.bytes }
    }

    /// Returns the maximum size of the events in one watch response that a worker (an executor
    /// other than the first) sends itself. Such a response never needs etcd's fragmentation. A
    /// worker can always queue this many bytes for one stream.
    pub(in crate::service) fn max_relayed_bytes(&self) -> usize {
        self.txn.bytes.min(8 * self.chunk_bytes)
    }

    /// Derives the limits from a server's memory limit.
    ///
    /// All calls of a client may arrive at one executor, so no per-client limit is divided by the
    /// number of executors.
    #[must_use]
    pub fn new(memory_bytes: usize, executors: usize) -> ClientLimits {
        let buffer_part = |parts: usize| (memory_bytes / 8 / parts).clamp(16 * MIB, 512 * MIB);
        let request_part = |parts: usize| (memory_bytes / 16 / parts).clamp(8 * MIB, 128 * MIB);
        let buffer_bytes = buffer_part(1);
        ClientLimits {
            max_connections: (memory_bytes / CONNECTION_BYTES)
                .max(executors * ClientLimits::MIN_CONNECTIONS),
            min_idle_ms: 30_000,
            max_streams: (buffer_bytes / (32 * KIB)).max(1024) as u32,
            health_watches: 32 << 10,
            backups: 4,
            password_jobs: 1,
            bcrypt_cost: 10,
            token_ttl_ms: 300_000,
            watcher_bytes: (memory_bytes / 8).clamp(8 * MIB, 1024 * MIB),
            event_bytes: (memory_bytes / 32).clamp(8 * MIB, 256 * MIB),
            shard_bytes: (memory_bytes / 64 / executors).clamp(MIB, 64 * MIB),
            small_group_gets: 8,
            waiting_group_bytes: (memory_bytes / 128).clamp(MIB, 64 * MIB),
            watched_history_bytes: memory_bytes / 16,
            progress_interval_ms: 600_000,
            max_leaderless_ms: 2_500,
            stream_window_bytes: (buffer_bytes / 3072).min(64 * KIB) as u32,
            connection_window_bytes: (memory_bytes / 512).clamp(2 * MIB, 8 * MIB) as u32,
            window_bytes: (memory_bytes / 16).clamp(8 * MIB, 512 * MIB),
            memory_bytes,
            keepalive_interval_ms: 30_000,
            keepalive_timeout_ms: 20_000,
            request_bytes: request_part(1),
            own_request_bytes: request_part(executors),
            small_request_bytes: 2 * KIB,
            response_bytes: (memory_bytes / 16).clamp(8 * MIB, 512 * MIB),
            small_response_bytes: 8 * KIB,
            buffer_bytes,
            own_buffer_bytes: buffer_part(executors),
            txn: TxnLimits::DEFAULT,
            txn_keys: 48 << 10,
            small_txn_keys: 32,
            keys_per_slice: 1024,
            chunk_bytes: 128 * KIB,
            max_listed_leases: ClientLimits::MAX_LEASES / 4 * 5,
            max_wait_ms: 60_000,
            max_receiving_ms: 120_000,
            max_unread_ms: 60_000,
            max_unread_stream_ms: 600_000,
            max_unread_contended_ms: 10_000,
            tick_ms: 5_000,
            drain_ms: 10_000,
            slow_call_ms: 300,
            slow_store_ms: 100,
            audit_enabled: false,
            await_auth: false,
        }
    }
}

impl Default for ClientLimits {
    /// Returns the limits of a server with ample memory.
    fn default() -> ClientLimits {
        ClientLimits::new(usize::MAX, 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_executors_change_no_limit_of_a_client_but_the_connections() {
        for memory_bytes in (24..40).map(|bits| 1 << bits) {
            let one = ClientLimits::new(memory_bytes, 1);
            for executors in 2..=256 {
                let many = ClientLimits::new(memory_bytes, executors);
                assert!(many.max_connections >= one.max_connections.max(4096 * executors));
                // `shard_bytes` may shrink without limiting clients, because the first executor
                // sends whatever exceeds it.
                let ClientLimits { max_connections, shard_bytes, .. } = many;
                let ClientLimits { own_request_bytes, own_buffer_bytes, .. } = many;
                let own = ClientLimits { own_request_bytes, own_buffer_bytes, ..one };
                assert_eq!(many, ClientLimits { max_connections, shard_bytes, ..own });
            }
        }
    }

    #[test]
    fn more_memory_lowers_no_limit_and_a_client_can_open_all_its_streams() {
        let scaled = |it: ClientLimits| {
            let streams = it.max_streams as usize;
            let window = it.stream_window_bytes as usize;
            let budgets = [it.watcher_bytes, it.event_bytes, it.request_bytes, it.response_bytes];
            assert!(streams * 2 * KIB < it.buffer_bytes / 2);
            [budgets, [streams, window, it.max_connections, it.buffer_bytes]].concat()
        };
        for memory_bytes in (1..2000).map(|steps| steps * 16 * MIB) {
            let [less, more] =
                [0, 16 * MIB].map(|it| scaled(ClientLimits::new(memory_bytes + it, 8)));
            assert!(less.iter().zip(&more).all(|(less, more)| less <= more), "{less:?} {more:?}");
        }
        assert_eq!(ClientLimits::new(2048 * MIB, 8).max_streams, 8192);
    }
}

//! Every limit for clients. `docs/reference/limits.md` explains those that users can set or must act on.
//!
//! Most limits are budgets of memory. Without them, a burst of large requests or a client that reads nothing
//! would take the memory that the keys need. Each budget is a share of the memory limit, with a floor so that
//! a small server still takes a large request, and a ceiling:
//!
//! | budget | share | range | beyond it |
//! |---|---|---|---|
//! | requests above 2 KiB, once decoded | 1/16 | 8 to 128 MiB | a request waits in its client |
//! | responses above 8 KiB | 1/16 | 8 to 512 MiB | a call waits |
//! | open calls and waiting requests | 1/8 | 16 to 512 MiB | a call is refused |
//! | what busy pipelines send ahead, 2 to 8 MiB each | 1/16 | 8 to 512 MiB | each large message takes a round trip |
//! | watches | 1/8 | 8 MiB to 1 GiB | a new watch is cancelled |
//! | unread events above 8 KiB | 1/32 | 8 to 256 MiB | responses get smaller, and a stream waits |
//! | events and large values of one worker shard | 1/64, divided by the executors | 1 to 64 MiB | the first executor sends them |
//! | encoded copies of grouped writes that wait for admission | 1/128 | 1 to 64 MiB | further writes wait one by one |
//! | compacted history that watchers still read | 1/16; 1/64 while memory is scarce | | a watch ends as compacted |
//!
//! An open call counts as 2 KiB, and a request that waits for admission as up to 64 KiB more. Events count
//! until the client has read them. In gRPC, their values of 4 KiB or more do not count, because the response
//! shares them with the store. The executors share the limits for connections, requests and open calls, so
//! more cores lower none of them.
//!
//! The limits of keys and values, and the ceilings of transactions, are part of the log's format, so
//! `types` and `store` define them.

use crate::store::TxnLimits;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
/// The memory limit that allows one connection. That is more than an idle one needs with TLS.
const CONNECTION_BYTES: usize = 56 * KIB;

/// The limits of a server. Each budget is divided among the clients: see [`Budget`](crate::service::Budget).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The most open connections. A further one replaces an unfinished handshake, a
    /// connection of the client with the most, or an idle one.
    pub max_connections: usize,
    /// The time after which a connection counts as idle.
    pub min_idle_ms: u64,
    /// The most open calls of a connection. The client's library queues further ones. Some libraries
    /// use one for each watch.
    pub max_streams: u32,
    /// The most health watches. Each has a timer.
    pub health_watches: usize,
    /// The most backups that are sent at once. Further ones wait.
    pub backups: usize,
    /// The most passwords that are hashed at once. Further calls wait.
    pub password_jobs: usize,
    /// The bcrypt cost of new passwords, from 4 to 31.
    pub bcrypt_cost: u32,
    /// The time after its issue or its last use at which a token ends.
    pub token_ttl_ms: u64,
    /// The budget for the watches of keys. One beyond it is refused.
    pub watcher_bytes: usize,
    /// The budget for events, until the client has taken them. A stream waits for it. This is also
    /// the largest message of a JSON stream that is sent as one chunk.
    pub event_bytes: usize,
    /// An executor's budget for the events and large values that it sends by itself. The service sends
    /// those beyond it.
    pub shard_bytes: usize,
    /// The service looks up this many gets of one shard itself, because waking the owner would cost more.
    pub small_group_gets: usize,
    /// The most bytes of commands in the groups of writes that wait for admission.
    pub waiting_group_bytes: usize,
    /// The compacted history that is kept for watchers that have not read it.
    pub watched_history_bytes: usize,
    /// The interval of progress notifications.
    pub progress_interval_ms: u64,
    /// The least time without a leader after which calls with `hasleader` fail. Elections take less.
    pub max_leaderless_ms: u64,
    /// The bytes that a client may send of a request that waits for admission, once its connection is
    /// narrow. The windows of 1024 calls fit into its client's half of `buffer_bytes`.
    pub stream_window_bytes: u32,
    /// The bytes that a connection may have on their way. A busy pipeline may send as many ahead.
    pub connection_window_bytes: u32,
    /// The budget for what busy pipelines send ahead. Beyond it, each large message takes a round trip.
    pub window_bytes: usize,
    /// The memory limit. Requests that block a proxy may borrow half of what is free of it.
    pub memory_bytes: usize,
    /// The silence after which a client of HTTP/2 gets a ping.
    pub keepalive_interval_ms: u64,
    /// The time in which it must answer.
    pub keepalive_timeout_ms: u64,

    /// The budget for requests, from their first byte until their answer. A request waits for it.
    pub request_bytes: usize,
    /// The part of it that an executor has whatever the others use.
    pub own_request_bytes: usize,
    /// Requests up to this size skip admission, so that deletes and reads pass waiting values.
    pub small_request_bytes: usize,
    /// The budget for responses, until the client has taken them. A call waits for it. The response of an
    /// executed write cannot wait, so it is dropped as `UNSENT` once its client holds twice this budget.
    pub response_bytes: usize,
    /// Responses up to this size skip admission.
    pub small_response_bytes: usize,
    /// The budget for open calls, waiting requests and small unread responses. That memory is already
    /// in use, so a call beyond it is refused.
    pub buffer_bytes: usize,
    /// The part of it that an executor has whatever the others use.
    pub own_buffer_bytes: usize,
    /// The limits of one transaction. That of every request follows from them.
    pub txn: TxnLimits,
    /// The key budget of logged transactions in flight. It bounds the delay of the writes behind them.
    /// A transaction counts with an estimate of the keys that it reads. The estimate stops at 4,096 keys, and
    /// a larger transaction counts as a third of this budget, as does any estimate above that third. One client
    /// gets half of the budget, which apply visits in about 6 ms.
    pub txn_keys: usize,
    /// Transactions up to this many keys skip admission. Those of Kubernetes read one.
    pub small_txn_keys: usize,

    /// The most keys that a read visits in one turn. That takes a fraction of a millisecond.
    pub turn_keys: usize,
    /// The payload of one part of a streamed or large response.
    pub part_bytes: usize,

    /// The longest wait of a call without a deadline, for a budget or for memory.
    pub max_wait_ms: u64,
    /// The longest time from the head of a call to the end of its request.
    pub max_receiving_ms: u64,
    /// The longest time for which a client may read nothing from its socket.
    pub max_unread_ms: u64,
    /// The same for one response. A slow client reads a part of its window first.
    pub max_unread_stream_ms: u64,
    /// The same while other calls need the memory that the response holds.
    pub max_unread_contended_ms: u64,
    /// The interval at which a connection checks the four times above. The keepalive times have this
    /// resolution too.
    pub tick_ms: u64,
    /// The time that open calls have to finish after a shutdown begins.
    pub drain_ms: u64,

    /// A call that takes longer is slow.
    pub slow_call_ms: u64,
    /// So is one that spends longer in the store.
    pub slow_store_ms: u64,
    /// Each write, administrative call and refusal is logged.
    pub audits: bool,
    /// A store that has never had a key refuses calls for keys until access control is on.
    pub await_auth: bool,
}

impl Limits {
    /// The largest request with the default settings.
    pub const MAX_MESSAGE_BYTES: usize = TxnLimits::DEFAULT.message_bytes();
    /// The largest head of a request.
    pub const MAX_HEAD_BYTES: usize = 16 * KIB;
    /// The time limit for a client's HTTP/2 preface, or its first HTTP/1 head.
    pub const HANDSHAKE_MS: u64 = 10_000;
    /// The connections for each executor with any memory limit.
    pub const MIN_CONNECTIONS: usize = 4096;
    /// The most messages of one [`Input::Messages`](crate::service::Input::Messages).
    pub const MAX_BATCHED_MESSAGES: usize = crate::types::MAX_RENEWALS;
    /// Messages of a pipeline up to this size skip admission, so that its reads pass waiting values.
    pub const SMALL_PIPELINE_BYTES: usize = 64 * KIB;
    /// The least interval of progress notifications, as in etcd.
    pub const MIN_PROGRESS_INTERVAL_MS: u64 = 100;
    /// The least time to live of a lease, in seconds, as in etcd. A shorter one is raised to it.
    pub const MIN_TTL_S: i64 = crate::types::Lease::MIN_TTL_S;
    /// The longest time to live of a lease, in seconds, as in etcd.
    pub const MAX_TTL_S: i64 = crate::types::Lease::MAX_TTL_S;
    /// The most leases. A snapshot copies all of them without a pause.
    pub const MAX_LEASES: usize = crate::types::Lease::MAX_COUNT;
    /// The most memory of a list of the keys of a lease, which is one response.
    pub const MAX_LISTED_BYTES: usize = 32 * MIB;

    /// Returns the most open calls of one pipeline. Eight pipelines have as many as the streams of a connection.
    #[must_use]
    pub fn pipeline_calls(&self) -> usize {
        self.max_streams.div_ceil(8) as usize
    }

    /// Returns the largest result of a read in a pipeline. A transaction may read as much as one with writes.
    #[must_use]
    pub fn pipelined_bytes(&self, is_range: bool) -> usize {
        self.txn.message_bytes() + if is_range { 0 } else { crate::store::Estimate::MOST.bytes }
    }

    /// Returns the most events that another executor sends in one response, which needs no fragments. As
    /// many may always wait there for one stream.
    pub(in crate::service) fn relayed_bytes(&self) -> usize {
        self.txn.bytes.min(8 * self.part_bytes)
    }

    /// Derives the limits from a server's memory limit. All calls of a client may reach one executor, so
    /// no limit of a client is divided by their number.
    #[must_use]
    pub fn new(memory_bytes: usize, executors: usize) -> Limits {
        let buffer_part = |parts: usize| (memory_bytes / 8 / parts).clamp(16 * MIB, 512 * MIB);
        let request_part = |parts: usize| (memory_bytes / 16 / parts).clamp(8 * MIB, 128 * MIB);
        let buffer_bytes = buffer_part(1);
        Limits {
            max_connections: (memory_bytes / CONNECTION_BYTES)
                .max(executors * Limits::MIN_CONNECTIONS),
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
            turn_keys: 1024,
            part_bytes: 128 * KIB,
            max_wait_ms: 60_000,
            max_receiving_ms: 120_000,
            max_unread_ms: 60_000,
            max_unread_stream_ms: 600_000,
            max_unread_contended_ms: 10_000,
            tick_ms: 5_000,
            drain_ms: 10_000,
            slow_call_ms: 300,
            slow_store_ms: 100,
            audits: false,
            await_auth: false,
        }
    }
}

impl Default for Limits {
    /// Returns the limits of a server with ample memory.
    fn default() -> Limits {
        Limits::new(usize::MAX, 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_executors_change_no_limit_of_a_client_but_the_connections() {
        for memory_bytes in (24..40).map(|bits| 1 << bits) {
            let one = Limits::new(memory_bytes, 1);
            for executors in 2..=256 {
                let many = Limits::new(memory_bytes, executors);
                assert!(many.max_connections >= one.max_connections.max(4096 * executors));
                // The first executor sends what exceeds `shard_bytes`.
                let Limits { max_connections, shard_bytes, .. } = many;
                let Limits { own_request_bytes, own_buffer_bytes, .. } = many;
                let own = Limits { own_request_bytes, own_buffer_bytes, ..one };
                assert_eq!(many, Limits { max_connections, shard_bytes, ..own });
            }
        }
    }

    #[test]
    fn more_memory_lowers_no_limit_and_a_client_can_open_all_its_streams() {
        let scaled = |it: Limits| {
            let streams = it.max_streams as usize;
            let window = it.stream_window_bytes as usize;
            let budgets = [it.watcher_bytes, it.event_bytes, it.request_bytes, it.response_bytes];
            assert!(streams * 2 * KIB < it.buffer_bytes / 2);
            [budgets, [streams, window, it.max_connections, it.buffer_bytes]].concat()
        };
        for memory_bytes in (1..2000).map(|steps| steps * 16 * MIB) {
            let [less, more] = [0, 16 * MIB].map(|it| scaled(Limits::new(memory_bytes + it, 8)));
            assert!(less.iter().zip(&more).all(|(less, more)| less <= more), "{less:?} {more:?}");
        }
        assert_eq!(Limits::new(2048 * MIB, 8).max_streams, 8192);
    }
}

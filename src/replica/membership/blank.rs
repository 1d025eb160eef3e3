//! Lets a server that has nothing but a cluster's id give that cluster up.
//!
//! An empty server stores the id as soon as a seed reports it. If that cluster has lost its majority, it never
//! admits the server, and a recovery gives it another id. Without an entry, a snapshot or a vote, the server
//! owes the old cluster nothing, so it may start again as a new server.
//!
//! It does so only while no seed has the data of that cluster.

use bytes::Bytes;

use super::discovery::Discovery;
use super::poll::Poll;
use crate::types::Standing;

/// The time without a leader after which the seeds are asked.
const ASK_AFTER_MS: u64 = 1_000;
/// The time for which their answers must speak against the cluster. Its members may be restarting.
const CONFIRM_MS: u64 = 3_000;

/// The state of a server without an entry, a snapshot or a vote.
#[derive(Debug)]
pub(super) struct Blank {
    pub(super) poll: Poll,
    /// The last time when it had a leader, or the start.
    led_ms: u64,
    /// The time since when the answers speak against the cluster.
    doubted_ms: Option<u64>,
}

impl Blank {
    pub(super) fn new(now_ms: u64) -> Blank {
        Blank { poll: Poll::default(), led_ms: now_ms, doubted_ms: None }
    }

    /// Returns the push-pulls that are due for the server `own`.
    pub(super) fn questions(
        &mut self,
        own: &Standing,
        discovery: &Discovery,
        now_ms: u64,
    ) -> Vec<(String, Bytes)> {
        if own.has_leader {
            *self = Blank::new(now_ms);
        }
        if now_ms < self.led_ms + ASK_AFTER_MS {
            return Vec::new();
        }
        let due = self.poll.due(&discovery.others().collect(), now_ms);
        due.into_iter().map(|addr| (addr, own.to_bytes())).collect()
    }

    /// Returns whether the server gives `cluster` up: no seed has its data, and a seed belongs to another
    /// cluster, or is restored and would take this server's help.
    pub(super) fn gives_up(&mut self, cluster: u64, discovery: &Discovery, now_ms: u64) -> bool {
        let has_data = |it: &Standing| {
            it.cluster == cluster && !it.is_blank
                || it.entry().is_some_and(|it| it.cluster == cluster)
        };
        let is_successor =
            |it: &Standing| ![0, cluster].contains(&it.cluster) || it.is_restored() && it.sees_all;
        let is_doubted = discovery.others().all(|addr| self.poll.has_tried(addr))
            && !self.poll.answers().any(has_data)
            && self.poll.answers().any(is_successor);
        self.doubted_ms = is_doubted.then(|| self.doubted_ms.unwrap_or(now_ms));
        self.doubted_ms.is_some_and(|since_ms| now_ms >= since_ms + CONFIRM_MS)
    }
}

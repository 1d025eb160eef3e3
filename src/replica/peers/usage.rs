//! Collects each member's statistics of its clients' calls at the member that serves `mokv top`.
//!
//! ```text
//!   client ──> member ── UsageRequest ──> each other member, which counts calls from then on
//!                     <── Usage ─────────
//! ```
//!
//! The service builds and decodes these usage reports. This module treats them as opaque bytes.

use bytes::Bytes;

use super::PeerTable;
use super::reports::KEEP_MS;
use crate::replica::message::PeerMessage;
use crate::replica::output::ReplicaOutput;
use crate::types::{Configuration, NodeId};

/// The time for which a member's statistics of its clients' calls count as fresh. They change once
/// per second.
const FRESH_MS: u64 = 500;
/// The time for which a member keeps collecting statistics of its clients' calls after the last
/// request from `mokv top`. At other times it collects none.
const COUNT_MS: u64 = 15_000;

/// This server's encoded statistics of its clients' calls for `mokv top`, the time until which it
/// collects them, and the time at which it may next ask the other members for theirs.
#[derive(Debug, Default)]
pub(super) struct UsageReporting {
    report: Bytes,
    wanted_until_ms: u64,
    request_at_ms: u64,
}

impl PeerTable {
    /// Asks the other members for the statistics of their clients' calls, at most once per
    /// `FRESH_MS`, and keeps this server collecting its own. `mokv top` shows them.
    pub(crate) fn request_usage<R>(
        &mut self,
        configuration: &Configuration,
        output: &mut ReplicaOutput<R>,
        now_ms: u64,
    ) {
        self.usage_requested(now_ms);
        if now_ms >= self.usage.request_at_ms {
            self.usage.request_at_ms = now_ms + FRESH_MS;
            self.connected_members(configuration)
                .for_each(|id| output.send(id, PeerMessage::UsageRequest));
        }
    }

    /// Handles a request for the statistics of this server's client calls, which `mokv top` shows.
    /// Keeps collecting them for another `COUNT_MS`, and returns the latest encoded ones. The
    /// result is empty if none were being collected.
    pub(crate) fn usage_requested(&mut self, now_ms: u64) -> Bytes {
        if !self.is_usage_wanted(now_ms) {
            self.usage.report = Bytes::new();
        }
        self.usage.wanted_until_ms = now_ms + COUNT_MS;
        self.usage.report.clone()
    }

    pub(crate) fn is_usage_wanted(&self, now_ms: u64) -> bool {
        now_ms < self.usage.wanted_until_ms
    }

    pub(crate) fn set_usage(&mut self, report: Bytes) {
        self.usage.report = report;
    }

    pub(crate) fn usage_received(&mut self, from: NodeId, report: &[u8], now_ms: u64) {
        // Copy the bytes, so that the report does not keep the link's receive buffer alive.
        self.record(from).usage = Some((Bytes::copy_from_slice(report), now_ms));
    }

    /// Returns whether each connected member has sent a usage report since the client's request at
    /// `requested_ms`, or less than `FRESH_MS` before it.
    pub(crate) fn has_usages(&self, configuration: &Configuration, requested_ms: u64) -> bool {
        let is_new = |(_, at_ms): &(Bytes, u64)| at_ms + FRESH_MS > requested_ms;
        self.connected_members(configuration)
            .all(|id| self.records[&id].usage.as_ref().is_some_and(is_new))
    }

    /// Returns the usage report of a member, or `None` if it has not responded recently.
    pub(crate) fn usage_of(&self, id: NodeId, now_ms: u64) -> Option<Bytes> {
        if id == self.local {
            return Some(self.usage.report.clone());
        }
        let (report, at_ms) = self.records.get(&id)?.usage.as_ref()?;
        (now_ms < at_ms + KEEP_MS).then(|| report.clone())
    }

    /// Returns the connected peers that are members of `configuration`.
    fn connected_members(&self, configuration: &Configuration) -> impl Iterator<Item = NodeId> {
        self.connected().filter(|id| configuration.contains(*id))
    }
}

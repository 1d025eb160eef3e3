//! Passes each member's count of its clients' calls to the member that shows them all.
//!
//! ```text
//!   client ──> member ── AskUsage ──> each other member, which counts from then on
//!                     <── Usage ─────
//! ```
//!
//! The service makes and reads these reports. Here they are only bytes.

use bytes::Bytes;

use super::Peers;
use super::reports::KEEP_MS;
use crate::replica::message::PeerMessage;
use crate::replica::output::Output;
use crate::types::{Configuration, NodeId};

/// The time for which an answer counts as new. A report changes once a second.
const FRESH_MS: u64 = 500;
/// The time for which a member counts after a question.
const COUNT_MS: u64 = 15_000;

/// This server's own report, and its questions.
#[derive(Debug, Default)]
pub(super) struct Usage {
    report: Bytes,
    wanted_until_ms: u64,
    ask_at_ms: u64,
}

impl Peers {
    /// Asks the other members for their usage, unless that was just done.
    pub(crate) fn ask_for_usage<R>(
        &mut self,
        configuration: &Configuration,
        output: &mut Output<R>,
        now_ms: u64,
    ) {
        self.want_usage(now_ms);
        if now_ms >= self.usage.ask_at_ms {
            self.usage.ask_at_ms = now_ms + FRESH_MS;
            self.counting(configuration).for_each(|id| output.send(id, PeerMessage::AskUsage));
        }
    }

    /// Notes a question, and returns this server's last report. That is empty if it was not counting.
    pub(crate) fn want_usage(&mut self, now_ms: u64) -> Bytes {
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
        // A copy frees the buffer of the link.
        self.record(from).usage = Some((Bytes::copy_from_slice(report), now_ms));
    }

    /// Returns whether all members that can answer have done so since the question at `asked_ms`.
    pub(crate) fn has_usages(&self, configuration: &Configuration, asked_ms: u64) -> bool {
        let is_new = |(_, at_ms): &(Bytes, u64)| at_ms + FRESH_MS > asked_ms;
        self.counting(configuration).all(|id| self.records[&id].usage.as_ref().is_some_and(is_new))
    }

    /// Returns the report of a member, or `None` if it has not answered recently.
    pub(crate) fn usage_of(&self, id: NodeId, now_ms: u64) -> Option<Bytes> {
        if id == self.local {
            return Some(self.usage.report.clone());
        }
        let (report, at_ms) = self.records.get(&id)?.usage.as_ref()?;
        (now_ms < at_ms + KEEP_MS).then(|| report.clone())
    }

    /// Returns the connected members that know the question.
    fn counting(&self, configuration: &Configuration) -> impl Iterator<Item = NodeId> {
        self.connected().filter(|id| configuration.contains(*id))
    }
}

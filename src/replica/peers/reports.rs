//! Collects the state of every member, so that any one of them can show the whole cluster.
//!
//! ```text
//!   client ──> member ── ReportRequest ───────> each other member
//!                     <── Condition, Report ──
//!                     ── ProgressRequest ─────> the leader
//!                     <── Progress ───────────
//! ```
//!
//! A *report* has a member's role, alarms, memory and traffic, and its *condition* has more status,
//! such as disk use and the time. *Progress* is how far the leader has replicated its log to each
//! member.
//!
//! Even without a client, a member requests a report after each new connection and then every few
//! seconds, to learn the memory limits and the clocks of the other members.

use super::PeerTable;
use crate::raft::Raft;
use crate::replica::action::ReplicaEvent;
use crate::replica::message::{MemberCondition, PeerMessage};
use crate::replica::output::ReplicaOutput;
use crate::replica::report::{MemberProgress, MemberStatusReport};
use crate::types::{Configuration, NodeId};

/// The time for which a response counts as fresh. At most one request is sent in this time.
const FRESH_MS: u64 = 100;
/// The time for which a member's last report is still shown to clients, so that a member that is
/// slow to send the next one does not appear to be missing.
pub(super) const KEEP_MS: u64 = 3_000;
/// The interval at which each member is polled for a report, even if no client wants one.
pub(super) const POLL_MS: u64 = 5_000;
/// The time after which an unanswered poll for a report is repeated.
const POLL_RETRY_MS: u64 = 1_000;

/// Rate-limits this server's requests for status reports and for replication progress, and caches
/// the leader's last response about progress.
#[derive(Debug, Default)]
pub(super) struct ReportRequests {
    request_reports_at_ms: u64,
    request_progress_at_ms: u64,
    /// The leader's last progress response, and the time of its arrival.
    progress: Option<(Vec<MemberProgress>, u64)>,
}

impl PeerTable {
    /// Asks the other members for their reports, unless that was just done.
    pub(crate) fn request_reports<R>(
        &mut self,
        configuration: &Configuration,
        output: &mut ReplicaOutput<R>,
        now_ms: u64,
    ) {
        if now_ms < self.report_requests.request_reports_at_ms {
            return;
        }
        self.report_requests.request_reports_at_ms = now_ms + FRESH_MS;
        for (id, peer) in &mut self.records {
            if peer.is_connected() && configuration.contains(*id) {
                output.send(*id, PeerMessage::ReportRequest);
            } else {
                peer.report = None;
                peer.condition = None;
            }
        }
    }

    /// Asks each member for its status report, if the periodic request to it is due.
    pub(crate) fn poll_reports<R>(
        &mut self,
        configuration: &Configuration,
        output: &mut ReplicaOutput<R>,
        now_ms: u64,
    ) {
        for (id, peer) in &mut self.records {
            let is_due = peer.is_connected() && now_ms >= peer.poll_at_ms;
            if is_due && configuration.contains(*id) {
                peer.poll_at_ms = now_ms + POLL_RETRY_MS;
                output.send(*id, PeerMessage::ReportRequest);
            }
        }
    }

    /// Returns the lowest memory limit among this server's `own_bytes` and those that the other
    /// members have reported.
    pub(crate) fn lowest_memory_limit_bytes(
        &self,
        configuration: &Configuration,
        own_bytes: usize,
    ) -> usize {
        let limits =
            configuration.members.keys().filter_map(|id| self.records.get(id)?.max_memory_bytes);
        limits.fold(own_bytes, usize::min)
    }

    /// Returns a warning event if a non-voter has the lowest memory limit of all members, and that
    /// is below 3/4 of `own_bytes`, this server's limit. The leader compacts the history to fit the
    /// lowest limit, so that non-voter shortens the history on all members.
    pub(crate) fn small_non_voter_warning(
        &self,
        configuration: &Configuration,
        own_bytes: usize,
    ) -> Option<ReplicaEvent> {
        let lowest_bytes = self.lowest_memory_limit_bytes(configuration, own_bytes);
        let (_, member) = configuration.members.iter().find(|(id, _)| {
            configuration.member_list.awaits_promotion(**id)
                && self
                    .records
                    .get(id)
                    .is_some_and(|peer| peer.max_memory_bytes == Some(lowest_bytes))
        })?;

        let warning = || ReplicaEvent::SmallNonVoter {
            name: member.name.clone(),
            max_memory_bytes: lowest_bytes,
        };
        (lowest_bytes < own_bytes / 4 * 3).then(warning)
    }

    /// Returns whether each connected member has sent a status report since the client's request at
    /// `requested_ms`, or less than `FRESH_MS` before it.
    pub(crate) fn has_reports(&self, configuration: &Configuration, requested_ms: u64) -> bool {
        let is_new = |(_, at_ms): &(MemberStatusReport, u64)| at_ms + FRESH_MS > requested_ms;
        let mut asked = self.connected().filter(|id| configuration.contains(*id));
        asked.all(|id| self.records[&id].report.as_ref().is_some_and(is_new))
    }

    pub(crate) fn report_received(
        &mut self,
        from: NodeId,
        report: MemberStatusReport,
        now_ms: u64,
    ) {
        let peer = self.record(from);
        peer.max_memory_bytes = usize::try_from(report.max_memory_bytes).ok();
        peer.report = Some((report, now_ms));
        peer.poll_at_ms = now_ms + POLL_MS;
    }

    /// Returns the report of a peer, or `None` if it has not responded recently.
    pub(crate) fn report_of(&self, id: NodeId, now_ms: u64) -> Option<MemberStatusReport> {
        let (report, at_ms) = self.records.get(&id)?.report.as_ref()?;
        (now_ms < at_ms + KEEP_MS).then(|| report.clone())
    }

    pub(crate) fn condition_received(
        &mut self,
        from: NodeId,
        condition: MemberCondition,
        now_ms: u64,
    ) {
        self.compare_clocks(from, &condition, now_ms);
        self.record(from).condition = Some(condition);
    }

    /// Returns the additional status that came with a peer's last report.
    pub(crate) fn condition_of(&self, id: NodeId) -> Option<MemberCondition> {
        self.records.get(&id)?.condition
    }

    /// Returns the replication progress of all members. This server must be the leader.
    pub(crate) fn progress_as_leader(&self, raft: &Raft, now_ms: u64) -> Vec<MemberProgress> {
        let status = raft.status();
        let own = MemberProgress { id: self.local, match_index: status.commit, silent_ms: 0 };
        let others = status.progress.iter().map(|(id, peer)| MemberProgress {
            id: *id,
            match_index: peer.match_index,
            silent_ms: now_ms.saturating_sub(peer.last_contact_ms),
        });
        others.chain([own]).collect()
    }

    /// Returns the replication progress from the leader's last response, if that is fresh.
    /// Otherwise requests it from `leader`, and returns `None`.
    pub(crate) fn request_progress<R>(
        &mut self,
        leader: Option<NodeId>,
        output: &mut ReplicaOutput<R>,
        now_ms: u64,
    ) -> Option<Vec<MemberProgress>> {
        if let Some((members, at_ms)) = &self.report_requests.progress
            && let age_ms = now_ms.saturating_sub(*at_ms)
            && age_ms < FRESH_MS
        {
            let aged = |member: &MemberProgress| MemberProgress {
                silent_ms: member.silent_ms.saturating_add(age_ms),
                ..*member
            };
            return Some(members.iter().map(aged).collect());
        }
        if now_ms >= self.report_requests.request_progress_at_ms {
            output.send(leader?, PeerMessage::ProgressRequest);
            self.report_requests.request_progress_at_ms = now_ms + FRESH_MS;
        }
        None
    }

    pub(crate) fn progress_received(&mut self, members: Vec<MemberProgress>, now_ms: u64) {
        self.report_requests.progress = Some((members, now_ms));
    }
}

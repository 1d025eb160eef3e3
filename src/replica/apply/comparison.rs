//! Detects diverged replicas: the leader periodically compares the hashes of the members' stores.
//!
//! ```text
//!   leader ── HashRequest(last index) ──> each member: applies up to that index, opens a view
//!          <── Hash ───────────────────── and hashes it, a page at a time
//!          ── HashOutcome ──────────────> a member that differs from a majority stops and heals
//! ```
//!
//! One such exchange is a *round*. A *view* is a paginated read of the store at one revision, so
//! the member can go on applying entries while it hashes. A member that *heals* replaces its data
//! with a copy from its peers.
//!
//! The request precedes all later entries on the link, so no member has applied past its index. A
//! comparison therefore needs no entry in the log.
//!
//! If stores differ and no hash has a majority of the voters, all members raise the alarm `CORRUPT`
//! and keep their data. The leader repeats the comparison until a majority agrees. A member that
//! finds a wrong checksum in its own store (`store/integrity.rs`) raises the alarm at once, and
//! reports no hash. While it is unknown which store is correct, the leader sends no snapshot: a
//! copy of its possibly wrong store would count as a second vote for its hash.

use std::collections::{BTreeMap, BTreeSet};

use super::StoreApplier;
use crate::raft::SnapshotRead;
use crate::replica::action::{IntegrityEvent, ReplicaAction};
use crate::replica::context::ReplicaContext;
use crate::replica::message::PeerMessage;
use crate::replica::output::ReplicaOutput;
use crate::replica::requests::PendingRequests;
use crate::store::{StateHash, StoreView};
use crate::types::{CorruptionAlarm, HashCheckOutcome, Index, NodeId, StoreHash};

/// The amount of the store that is hashed in one step. That takes a few tenths of a millisecond.
const PAGE_BYTES: usize = 128 << 10;
/// The pause after each hashed page of the store, which leaves time for clients.
const PAGE_PAUSE_MS: u64 = 2;
/// The base time for which the leader waits for the members' hashes. It grows with the size of the
/// store.
const RESPONSE_TIMEOUT_MS: u64 = 15_000;
/// The pause before the leader compares the members' store hashes again, after a comparison that
/// raised the alarm `CORRUPT` or found a member with a different hash. The estimated time to hash
/// the store is added to it.
const REPEAT_PAUSE_MS: u64 = 2_000;
/// `RESPONSE_TIMEOUT_MS` and `REPEAT_PAUSE_MS` each grow by a millisecond per this many bytes of
/// the store. Actual hashing is several times faster.
const BYTES_PER_MS: usize = 8 << 10;
/// The time for which a successful comparison of the members' store hashes stays valid. A server
/// that wants to replace its corrupt data from this cluster is accepted only if a majority has
/// reported the same hash within this time.
const RECENT_AGREEMENT_MS: u64 = 30_000;
/// The interval at which the leader resends an unanswered hash request, and a follower resends the
/// report that its store is corrupt.
const RESEND_INTERVAL_MS: u64 = 1_000;

/// The state of the corruption check in which the leader compares the hashes of all members'
/// stores. The fields up to `report_at_ms` are used on every member, the rest only on the leader.
#[derive(Debug, Default)]
pub(super) struct StoreComparison {
    /// A request for this member's store hash that must wait: the requesting leader, and the log
    /// index to apply before hashing.
    pending_request: Option<(NodeId, Index)>,
    hashing: Option<HashJob>,
    /// The last store hash that this member sent to the leader. It is kept to answer a resent
    /// request, and to compare with the majority's hash once the leader announces that.
    last_response: Option<StoreHash>,
    /// The time of the last hash request, or of the start of the process.
    requested_ms: u64,
    /// The alarm in the last comparison outcome.
    alarm: CorruptionAlarm,
    /// The value of [`StoreApplier::is_corrupt`] that was logged last. Only a change is logged.
    logged_is_corrupt: bool,
    /// The earliest time at which this follower reports its corrupt store to the leader again.
    report_at_ms: u64,

    /// The corruption check for which this leader is collecting the members' store hashes, if one
    /// is in progress.
    round: Option<ComparisonRound>,
    /// The earliest time at which this leader compares the store hashes again because of an alarm
    /// or a diverged member. Periodic and requested comparisons ignore it.
    repeat_at_ms: u64,
    /// The time at which this leader last found that a majority of the voters has the same store
    /// hash.
    agreed_ms: Option<u64>,
    /// Set if this leader should compare the members' store hashes now, without waiting for the
    /// periodic check. That happens when a server asks to replace its corrupt data from this
    /// cluster, which is allowed only once a majority has reported the same hash.
    is_requested: bool,
    /// The members that reported a corrupt store, or another store hash than the majority. A
    /// restart may not cure that, so the leader repeats the hash comparison while any of them is
    /// connected, until its hash matches.
    suspects: BTreeSet<NodeId>,
    /// The requests for snapshot chunks, by follower, that are held back while the stores differ
    /// and no hash has a majority.
    held_chunks: BTreeMap<NodeId, SnapshotRead>,
}

/// A hash of this server's store that is being computed, page by page.
#[derive(Debug)]
struct HashJob {
    leader: NodeId,
    index: Index,
    view: StoreView,
    hash: StateHash,
    continue_at_ms: u64,
}

/// One run of the corruption check on the leader, which collects every connected member's hash of
/// its store as of the log entry at `index`.
#[derive(Debug)]
struct ComparisonRound {
    index: Index,
    /// The members whose hash has not arrived yet.
    waiting: BTreeSet<NodeId>,
    responses: BTreeMap<NodeId, StoreHash>,
    resend_at_ms: u64,
    deadline_ms: u64,
}

impl StoreComparison {
    pub(super) fn new(now_ms: u64) -> StoreComparison {
        StoreComparison { requested_ms: now_ms, ..StoreComparison::default() }
    }

    /// Returns the time at which the next page is to be hashed, or `u64::MAX` if no hash is in
    /// progress.
    pub(super) fn deadline_ms(&self) -> u64 {
        self.hashing.as_ref().map_or(u64::MAX, |hashing| hashing.continue_at_ms)
    }
}

impl<R> StoreApplier<R> {
    /// Returns whether the alarm `CORRUPT` is raised.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.comparison.alarm != CorruptionAlarm::None || self.store.is_corrupt()
    }

    /// Returns whether a majority of the voters has reported the same store hash within
    /// `RECENT_AGREEMENT_MS`. Only then may a server with corrupt data replace it from this
    /// cluster.
    pub(crate) fn has_agreed(&self, now_ms: u64) -> bool {
        self.comparison.agreed_ms.is_some_and(|at_ms| now_ms < at_ms + RECENT_AGREEMENT_MS)
    }

    /// Makes the leader compare the members' store hashes now instead of at the next periodic
    /// check, unless it is already doing so.
    pub(crate) fn request_comparison(&mut self) {
        self.comparison.is_requested |= self.comparison.round.is_none();
    }

    /// Returns the request for a snapshot chunk if it may be served now. While the stores differ
    /// and no hash has a majority, this server's store may be the wrong one, so the request is held
    /// back and the result is `None`.
    pub(crate) fn admit_chunk(&mut self, request: SnapshotRead) -> Option<SnapshotRead> {
        if self.comparison.alarm != CorruptionAlarm::NoMajorityHash {
            return Some(request);
        }
        self.comparison.held_chunks.insert(request.to, request);
        None
    }

    /// Drives hash comparisons, and logs a change of the alarm `CORRUPT`. The leader begins or ends
    /// a comparison round if that is due, and a follower reports its corrupt store. Returns the
    /// outcome if a round has just ended; it has been sent to the other members.
    pub(crate) fn compare_stores(
        &mut self,
        requests: &PendingRequests<R>,
        cx: &mut ReplicaContext<'_, R>,
        now_ms: u64,
    ) -> Option<HashCheckOutcome> {
        let is_corrupt = self.is_corrupt();
        if std::mem::replace(&mut self.comparison.logged_is_corrupt, is_corrupt) != is_corrupt {
            let own = self.store.is_corrupt().then_some(IntegrityEvent::MemoryCorrupt);
            cx.output.integrity(own.unwrap_or(IntegrityEvent::Alarm(self.comparison.alarm)));
        }

        self.hash_if_applied(requests, cx);
        if !cx.leadership.is_local() {
            self.comparison.round = None;
            self.comparison.agreed_ms = None;
            if let Some(leader) = cx.leadership.leader
                && self.store.is_corrupt()
                && now_ms >= self.comparison.report_at_ms
            {
                self.comparison.report_at_ms = now_ms + RESEND_INTERVAL_MS;
                let report = StoreHash { is_corrupt: true, ..StoreHash::default() };
                cx.output.send(leader, PeerMessage::Hash(report));
            }
        } else if let Some(round) = &mut self.comparison.round {
            round.waiting.retain(|id| *id == cx.leadership.local || cx.peers.is_connected(*id));
            if round.waiting.is_empty() || now_ms >= round.deadline_ms {
                return self.end_round(cx, now_ms);
            } else if now_ms >= round.resend_at_ms {
                // Resend the hash request to the members that have not responded, because a broken
                // connection may have lost the request or the response.
                round.resend_at_ms = now_ms + RESEND_INTERVAL_MS;
                let index = round.index;
                let me = cx.leadership.local;
                for to in round.waiting.iter().copied().filter(|id| *id != me) {
                    cx.output.send(to, PeerMessage::HashRequest(index.0));
                }
            }
        } else if requests.is_caught_up_with_leader(cx.leadership) && self.is_round_due(cx, now_ms)
        {
            self.begin_round(requests, cx, now_ms);
        }
        None
    }

    /// Returns whether the leader should begin to compare the members' store hashes. That is the
    /// case on request, when the periodic check is due, and after a pause while the alarm `CORRUPT`
    /// is raised or a member that had a wrong hash is connected.
    fn is_round_due(&self, cx: &ReplicaContext<'_, R>, now_ms: u64) -> bool {
        let StoreComparison { requested_ms, repeat_at_ms, is_requested, suspects, .. } =
            &self.comparison;
        let is_unresolved =
            self.is_corrupt() || suspects.iter().any(|id| cx.peers.is_connected(*id));
        *is_requested
            || is_unresolved && now_ms >= *repeat_at_ms
            || cx.config.is_check_due(*requested_ms, now_ms)
    }

    /// Asks all connected members, including this leader, for the hash of their store at the last
    /// index of the log.
    fn begin_round(
        &mut self,
        requests: &PendingRequests<R>,
        cx: &mut ReplicaContext<'_, R>,
        now_ms: u64,
    ) {
        let index = cx.raft.summary().last.index;
        let members = &cx.raft.configuration().members;
        self.comparison.suspects.retain(|id| members.contains_key(id));
        let others: Vec<_> =
            members.keys().copied().filter(|id| cx.peers.is_connected(*id)).collect();

        self.comparison.is_requested = false;
        self.comparison.round = Some(ComparisonRound {
            index,
            waiting: others.iter().copied().chain([cx.leadership.local]).collect(),
            responses: BTreeMap::new(),
            resend_at_ms: now_ms + RESEND_INTERVAL_MS,
            deadline_ms: now_ms + RESPONSE_TIMEOUT_MS + self.hashing_time_ms(),
        });

        for to in others {
            cx.output.send(to, PeerMessage::HashRequest(index.0));
        }
        self.hash_requested(cx.leadership.local, index, requests, cx, now_ms);
    }

    /// Returns a generous estimate of the time that hashing the whole store takes.
    fn hashing_time_ms(&self) -> u64 {
        (self.store.present_bytes() / BYTES_PER_MS) as u64
    }

    /// Handles the leader's request for the hash of the store at `index`.
    pub(crate) fn hash_requested(
        &mut self,
        leader: NodeId,
        index: Index,
        requests: &PendingRequests<R>,
        cx: &mut ReplicaContext<'_, R>,
        now_ms: u64,
    ) {
        let StoreComparison { hashing, last_response, .. } = &self.comparison;
        let is_begun =
            hashing.as_ref().is_some_and(|job| (job.leader, job.index) == (leader, index));
        if is_begun || cx.raft.leadership().1 != Some(leader) {
            return;
        }

        // If this member has already sent its hash for this index, the leader has resent its
        // request. Repeat the stored response, because the store may have moved past that index.
        if let Some(response) = last_response.filter(|response| response.index == index.0) {
            return self.send_hash(leader, index, response.hash.map(StateHash), cx);
        }

        if let Some(earlier) = self.comparison.hashing.take() {
            self.store.close(&earlier.view);
        }
        self.comparison.pending_request = Some((leader, index));
        self.comparison.requested_ms = now_ms;
        self.hash_if_applied(requests, cx);
    }

    /// Starts to compute the hash that the leader has requested, once the requested index is
    /// applied.
    pub(super) fn hash_if_applied(
        &mut self,
        requests: &PendingRequests<R>,
        cx: &mut ReplicaContext<'_, R>,
    ) {
        let Some((leader, index)) = self.comparison.pending_request else { return };
        // A member that cannot hash its store responds at once without a hash. It may first need a
        // snapshot to catch up, and the leader should not wait for that.
        let can_hash = requests.has_caught_up(cx.raft)
            && self.store.has_sorted_index()
            && !self.store.is_corrupt();
        if can_hash && self.applied.index < index {
            return;
        }

        self.comparison.pending_request = None;
        if can_hash && self.applied.index == index && !self.is_within_entry() {
            let hash = StateHash(self.store.revision().0);
            let view = self.store.open_state();
            self.comparison.hashing =
                Some(HashJob { leader, index, view, hash, continue_at_ms: 0 });
        } else {
            self.send_hash(leader, index, None, cx);
        }
    }

    /// Hashes the next page of the store, if it is due.
    pub(crate) fn continue_hashing(&mut self, cx: &mut ReplicaContext<'_, R>, now_ms: u64) {
        let is_due = |hashing: &mut HashJob| now_ms >= hashing.continue_at_ms;
        let Some(mut hashing) = self.comparison.hashing.take_if(is_due) else { return };

        // A page that is missing or fails its checksums ends the job without a hash.
        let page = self.store.next_page(&mut hashing.view, PAGE_BYTES);
        let page = page.filter(|page| self.store.verify(page));
        let hash = page.as_ref().map(|page| hashing.hash.plus(page.state_hash()));

        let has_more_pages = page.is_some_and(|page| !page.is_last);
        match hash {
            Some(hash) if has_more_pages => {
                let continue_at_ms = now_ms + PAGE_PAUSE_MS;
                self.comparison.hashing = Some(HashJob { hash, continue_at_ms, ..hashing });
            }
            Some(_) | None => {
                self.store.close(&hashing.view);
                self.send_hash(hashing.leader, hashing.index, hash, cx);
            }
        }
    }

    /// Sends this member's hash to the leader, which may be this server. `None` means that the
    /// store could not be hashed at `index`.
    fn send_hash(
        &mut self,
        leader: NodeId,
        index: Index,
        hash: Option<StateHash>,
        cx: &mut ReplicaContext<'_, R>,
    ) {
        let hash = hash.map(|hash| hash.0);
        let is_corrupt = self.store.is_corrupt();
        let response = StoreHash { index: index.0, hash, is_corrupt };
        self.comparison.last_response = Some(response);
        match leader == cx.leadership.local {
            true => self.hash_received(leader, response, cx),
            false => cx.output.send(leader, PeerMessage::Hash(response)),
        }
    }

    /// Handles the hash of a member, or its report that its store is corrupt.
    pub(crate) fn hash_received(
        &mut self,
        from: NodeId,
        response: StoreHash,
        cx: &ReplicaContext<'_, R>,
    ) {
        if response.is_corrupt && cx.raft.configuration().contains(from) {
            self.comparison.suspects.insert(from);
        }
        if let Some(round) = &mut self.comparison.round
            && round.index.0 == response.index
            && round.waiting.remove(&from)
        {
            round.responses.insert(from, response);
        }
    }

    /// Ends the collection of the members' store hashes. Determines which hash has a majority and
    /// whether to raise the alarm `CORRUPT`, and sends that outcome to the other members.
    fn end_round(
        &mut self,
        cx: &mut ReplicaContext<'_, R>,
        now_ms: u64,
    ) -> Option<HashCheckOutcome> {
        let ComparisonRound { index, responses, .. } = self.comparison.round.take()?;

        let hashes: BTreeSet<u64> =
            responses.values().filter_map(|response| response.hash).collect();
        let agreed = hashes.iter().copied().find(|hash| {
            let agrees =
                |id| responses.get(&id).is_some_and(|response| response.hash == Some(*hash));
            cx.raft.is_majority(agrees)
        });

        // If too few members sent a hash to form a majority, and none of the hashes conflict, the
        // comparison proves nothing. An existing `CORRUPT` alarm then stays raised.
        let alarm = match agreed {
            Some(_) => CorruptionAlarm::None,
            None if hashes.len() > 1 => CorruptionAlarm::NoMajorityHash,
            None if self.comparison.alarm != CorruptionAlarm::None => self.comparison.alarm,
            None if responses.values().any(|response| response.is_corrupt) => {
                CorruptionAlarm::ChecksumMismatch
            }
            None => CorruptionAlarm::None,
        };
        let outcome = HashCheckOutcome { index: index.0, agreed, alarm: alarm.into() };

        if agreed.is_some() {
            self.comparison.agreed_ms = Some(now_ms);
            cx.output.integrity(IntegrityEvent::Agreed(index));
        }

        for (id, response) in responses {
            if has_diverged(response, outcome) {
                self.comparison.suspects.insert(id);
                cx.output.integrity(IntegrityEvent::StoreDiverged(id));
            } else if agreed.is_some() && response.hash == agreed {
                self.comparison.suspects.remove(&id);
            }
        }

        if alarm != CorruptionAlarm::None || !self.comparison.suspects.is_empty() {
            self.comparison.repeat_at_ms = now_ms + REPEAT_PAUSE_MS + self.hashing_time_ms();
        }

        for to in cx.peers.connected().filter(|id| cx.raft.configuration().contains(*id)) {
            cx.output.send(to, PeerMessage::HashOutcome(outcome));
        }
        Some(outcome)
    }

    /// Raises or clears the alarm `CORRUPT` according to the leader's comparison of the store
    /// hashes. Returns the followers' requests for snapshot chunks that were postponed while no
    /// hash had a majority. The caller must submit them again.
    pub(crate) fn adopt_alarm(
        &mut self,
        outcome: HashCheckOutcome,
    ) -> impl Iterator<Item = SnapshotRead> + use<R> {
        self.comparison.alarm = outcome.alarm();
        std::mem::take(&mut self.comparison.held_chunks).into_values()
    }

    /// Stops this server if the outcome shows that its store differs from that of a majority.
    pub(crate) fn check_own_hash(
        &mut self,
        outcome: HashCheckOutcome,
        output: &mut ReplicaOutput<R>,
    ) {
        if self
            .comparison
            .last_response
            .take()
            .is_some_and(|response| has_diverged(response, outcome))
        {
            output.push(ReplicaAction::StoreDiverged(Index(outcome.index)));
        }
    }
}

/// Returns whether a majority has agreed on a hash, and the responding member has another hash or a
/// corrupt store.
fn has_diverged(response: StoreHash, outcome: HashCheckOutcome) -> bool {
    if response.index != outcome.index {
        return false;
    }
    let Some(agreed) = outcome.agreed else {
        return false;
    };
    response.is_corrupt || response.hash.is_some_and(|hash| hash != agreed)
}

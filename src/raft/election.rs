//! Elections: which server may become leader, and when a leader must step down (§5.2, §5.4.1).
//!
//! Four extensions prevent needless elections and leaders that cannot commit:
//! - *Pre-vote* (thesis §9.6): a server asks whether it could win before it enters a new term, so a
//!   server that returns from a partition does not depose the leader.
//! - *Leader stickiness* (§6, thesis §4.2.3): a server grants no vote if it has had contact with a
//!   leader within the election timeout, so a removed server cannot depose the leader either.
//! - *Check-quorum* (thesis §6.2): a leader steps down after an election timeout without contact
//!   with a majority. Otherwise stickiness could preserve a leader that cannot commit.
//! - *Stalled disks*: a server with a stalled disk does not campaign, and a leader with a stalled
//!   disk steps down (`disk_stall`).
//!
//! Three rules let an election succeed even if it takes longer than the election timeout:
//! - A server neither starts nor grants a pre-vote until its term and vote are durable. After it
//!   has voted, it grants no pre-vote for the time that disk writes add to an election.
//! - A candidate keeps counting late votes until it wins the pre-vote for the next term. Meanwhile
//!   it repeats its request to the voters that rejected it.
//! - If two servers run a pre-vote at the same time, the worse candidate abandons its pre-vote, so
//!   that the votes do not split. The more up-to-date log wins, then the preferred server, then the
//!   smaller id. If no election follows, the server that yielded does not yield the next time. A
//!   server waits at most two extra heartbeat intervals for a preferred candidate.
//!
//! The *preferred* of two servers has the higher `leader-priority`, or else the shorter configured
//! election timeout (`rank.rs`). Neither is preferred if one of the timeouts is unknown. Health
//! does not count in elections, because both servers must reach the same result, and their views of
//! each other's health may differ.
//!
//! A *fast election* follows when a refused connection shows that the leader's process is dead:
//! pre-votes then start at once, and are retried after about two round trips. To *back off* is to
//! lengthen the election timeout after a failed election or a lost majority.
//!
//! A learner campaigns only if the cluster could otherwise elect no leader. This happens when a
//! voter's log has the learner's promotion, but a later leader has overwritten that entry in the
//! learner's log. The voter then needs the learner's vote, and its log is too old to get it. Like a
//! removed server (thesis §4.2.2), the learner counts only the votes of voters, and transfers
//! leadership after its first commit. This is safe, because safety depends on majorities and on the
//! comparison of logs, not on the candidate's own vote.

use std::collections::{BTreeMap, BTreeSet};

use super::check::MAX_TERM_STEP;
use super::disk_stall::DiskStallDetector;
use super::message::{LogPosition, RaftMessage};
use super::progress::Progress;
use super::quorum::{self, VoteResult};
use super::read_index::ReadRounds;
use super::ready::StepDownReason;
use super::status::RecentCommits;
use super::{LeaderState, Raft, RaftRole};
use crate::types::{ELECTION_TIMEOUT_MS, Entry, HardState, NodeId, Term};

/// The minimum interval between two pre-votes after the leader's process was found dead. The
/// pre-vote is retried because the other voters reject it until they have detected the failure too.
const MIN_RETRY_MS: u64 = 10;

/// The reason why a server requests votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CampaignKind {
    /// The server has won a pre-vote.
    Election,
    /// The leader transfers leadership to the server, so leader stickiness does not apply.
    Transfer,
}

/// The votes or pre-votes received in one campaign. A voter is in at most one of the sets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct VoteTracker {
    granted: BTreeSet<NodeId>,
    rejected: BTreeSet<NodeId>,
}

/// The state of a candidate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct CandidateState {
    votes: VoteTracker,
    /// The replies to the pre-vote for the next term, which a candidate starts when its election
    /// times out; `None` if no such pre-vote runs. Meanwhile the candidate keeps counting late
    /// votes of the current term, so a slow election can still succeed.
    next_pre_votes: Option<VoteTracker>,
}

/// Tracks the other candidates to which this server has granted pre-votes, to avoid split votes. It
/// is reset by contact with a leader and by a new term.
#[derive(Clone, Debug, Default)]
pub(super) struct CompetingCandidates {
    /// True if this server has granted a pre-vote to a better candidate: one with a more up-to-date
    /// log, or with an equal log and a preferred priority, election timeout or id. This server then
    /// starts no pre-vote of its own to outbid a worse candidate.
    has_granted_better: bool,
    /// True if this server has already abandoned its own pre-vote in favour of a better candidate,
    /// to avoid a split vote. It does not do so again, because that candidate may be unable to win,
    /// and then no leader would be elected.
    pub(super) has_yielded: bool,
    /// The less preferred candidates (by `leader-priority` and election timeout) whose pre-vote
    /// request this server has answered with one of its own, to make them abandon their pre-vote.
    /// That is done only once per candidate, which may be the only server able to win.
    challenged: BTreeSet<NodeId>,
}

impl VoteTracker {
    fn record(&mut self, voter: NodeId, granted: bool) {
        // If a voter replies twice, for example to a repeated request, its first reply stands. So
        // it is never counted as both granting and rejecting.
        if granted && !self.rejected.contains(&voter) {
            self.granted.insert(voter);
        } else if !granted && !self.granted.contains(&voter) {
            self.rejected.insert(voter);
        }
        debug_assert!(
            !(self.granted.contains(&voter) && self.rejected.contains(&voter)),
            "a voter is counted at most once"
        );
    }
}

impl Raft {
    /// Compares the message's term with the current term, and becomes a follower if the message's
    /// term is newer. Returns whether the caller must handle the message. A leader or candidate of
    /// an older term is sent the current term.
    pub(super) fn accept_term(&mut self, from: NodeId, message: &RaftMessage) -> bool {
        // A pre-vote carries a term that its candidate has not entered, so it must not change this
        // server's term.
        if message.has_future_term() {
            return true;
        }

        let term = message.term();
        if term > self.term() {
            // Leader stickiness: ignore the vote request, so that it cannot depose a working
            // leader.
            if message.is_non_transfer_vote_request() && self.has_recent_leader_contact() {
                return false;
            }
            self.become_follower(term.min(Term(self.term().0 + MAX_TERM_STEP)));
        }

        if term < self.term() && message.is_from_leader_or_candidate() {
            self.send(from, RaftMessage::NewerTerm { term: self.term() });
        }
        term == self.term()
    }

    /// Becomes or stays a follower of `leader`, which has sent a message in the current term, and
    /// resets the election timer.
    ///
    /// # Panics
    /// When another server, or this one, already leads the term: two leaders in a term are unsafe.
    pub(super) fn follow_leader(&mut self, leader: NodeId) {
        assert!(
            !matches!(self.role, RaftRole::Leader(_))
                && self.leader.is_none_or(|known| known == leader),
            "{leader} leads term {}, and so does {:?}",
            self.term(),
            self.leader
        );

        self.role = RaftRole::Follower;
        self.leader = Some(leader);
        self.competitors = CompetingCandidates::default();
        self.blocks_election = false;

        // A long gap between two messages of the same leader shows that the election timeout is too
        // short for this network.
        if self.leader_contact_term == Some(self.term()) {
            self.config.timing.record_leader_silence(self.now_ms - self.leader_contact_ms);
        }
        self.leader_contact_term = Some(self.term());

        self.leader_contact_ms = self.now_ms;
        self.fast_election_until_ms = 0;
        self.voted_at_ms = None;
        self.reset_election_deadline();
    }

    /// Becomes a follower in the current term.
    pub(super) fn step_down(&mut self) {
        self.become_follower(self.term());
    }

    /// Enters `term` without a vote. Does nothing if `term` is not newer.
    pub(super) fn enter_term(&mut self, term: Term) {
        if term > self.term() {
            self.hard_state = HardState { term, vote: None };
            self.fast_election_until_ms = 0;
            self.voted_at_ms = None;
            self.competitors = CompetingCandidates::default();
        }
    }

    /// Restarts the election timer with a random time between one and two timeouts.
    pub(super) fn reset_election_deadline(&mut self) {
        let timing = &self.config.timing;
        let timeout_ms = if self.now_ms < self.fast_election_until_ms {
            // A refused connection has shown that the leader's process is dead, so there is no
            // leader to wait for. Retry the pre-vote after two round trips instead of a full
            // election timeout.
            MIN_RETRY_MS.max(2 * timing.round_trip_ms())
        } else if self.term() == self.startup_term && self.leader_contact_term.is_none() {
            // This server has seen neither a leader nor a new term since it started. A long
            // election timeout protects an existing leader, but here it would only delay the first
            // election, so cap it.
            timing.election_ms().min(ELECTION_TIMEOUT_MS.max(3 * timing.round_trip_ms()))
        } else {
            timing.election_ms()
        };

        let random_ms = self.prng.below(timeout_ms);
        self.election_deadline_ms = self.now_ms.saturating_add(timeout_ms + random_ms);
    }

    /// Returns whether this server is the only voter and can elect itself without waiting.
    #[must_use]
    pub fn is_sole_voter(&self) -> bool {
        let id = self.config.id;
        let configuration = self.log.configuration();
        !configuration.is_joint() && configuration.voters.iter().eq([&id])
    }

    /// Prevents this server from starting a pre-vote or granting a vote before `until_ms`. A later
    /// call replaces that time.
    pub fn abstain_until(&mut self, until_ms: u64) {
        self.abstains_until_ms = until_ms;
    }

    /// Starts a pre-vote after the election deadline, if this server may campaign.
    pub(super) fn tick_election(&mut self) {
        if self.now_ms >= self.election_deadline_ms.max(self.abstains_until_ms) {
            self.begin_election();
        }
    }

    /// Drops the known leader, restarts the election timer, and starts a pre-vote if this server
    /// may campaign. A candidate keeps its role, so that late votes still count.
    fn begin_election(&mut self) {
        if !matches!(self.role, RaftRole::Candidate(_)) {
            self.step_down();
        }
        self.reset_election_deadline();
        if self.may_campaign() {
            self.pre_campaign();
        }
        self.blocks_election = false;
    }

    /// Runs the leader's periodic work: steps down if it can no longer lead, and otherwise sends
    /// the heartbeats that are due.
    pub(super) fn tick_leader(&mut self) {
        if !self.has_majority_contact() {
            // Do not transfer leadership: a successor could not win without a majority either.
            self.outbox.step_down = Some(StepDownReason::NoMajority);
            self.config.timing.back_off();
            self.step_down();
            return;
        }

        if self.detect_own_disk_stall() {
            self.outbox.step_down = Some(StepDownReason::StalledDisk);
            self.transfer_and_step_down();
            return;
        }

        if !self.delivers_to_majority() {
            self.outbox.step_down = Some(StepDownReason::Undelivered);
            return self.step_down_and_delay_campaign();
        }

        self.expire_transfer();
        self.probe_follower_disks();

        let RaftRole::Leader(leader) = &mut self.role else { return };
        if self.now_ms >= leader.heartbeat_deadline_ms {
            leader.heartbeat_deadline_ms = self.now_ms + self.config.timing.heartbeat_ms();
            leader.recent_commits.record(
                self.log.commit().max(leader.term_start),
                &self.config.timing,
                self.now_ms,
            );
            leader.reads.next_heartbeat();
            self.send_heartbeats(|_| true);
            self.check_deliveries();
        }
    }

    /// Enters a new term and requests votes.
    pub(super) fn campaign(&mut self, kind: CampaignKind) {
        if let RaftRole::Candidate(_) = self.role {
            self.config.timing.back_off();
        }

        self.become_follower(self.term().next());
        self.hard_state.vote = Some(self.config.id);
        self.role = RaftRole::Candidate(CandidateState::default());
        self.reset_election_deadline();

        let last = self.log.last();
        let term = self.term();
        let transfer = kind == CampaignKind::Transfer;
        self.send_to_voters(|| RaftMessage::Vote { term, last, transfer });
    }

    /// Returns whether this server may campaign: it may be a voter, its disk is not stalled, its
    /// term and vote are durable, and it is not installing a snapshot.
    ///
    /// A server that its latest configuration removes may campaign until that configuration is
    /// committed. Voters without that entry may need its vote to win, and it rejects them because
    /// its own log is longer (thesis §4.2.2).
    pub(super) fn may_campaign(&self) -> bool {
        (self.log.may_be_voter(self.config.id) || self.blocks_election)
            && !self.is_stalled_for(self.stall_timeout_ms())
            && self.durability.is_hard_state_durable(self.hard_state)
            && !self.is_installing()
    }

    /// Counts the candidate's vote for itself once it is durable.
    pub(super) fn count_own_vote(&mut self) {
        if self.durability.is_hard_state_durable(self.hard_state) {
            self.reset_election_deadline();
            self.on_vote_reply(self.config.id, true);
        }
    }

    /// Answers a pre-vote request for `term` from a candidate whose log ends at `last`.
    pub(super) fn on_pre_vote(&mut self, from: NodeId, term: Term, last: LogPosition) {
        let voting_ms = self.config.timing.voting_ms();
        let granted = term > self.term()
            && self.now_ms >= self.abstains_until_ms
            && self.voted_at_ms.is_none_or(|at_ms| self.now_ms >= at_ms + voting_ms)
            && !self.has_recent_leader_contact()
            && self.durability.is_hard_state_durable(self.hard_state)
            && last.is_up_to_date_with(self.log.last());

        if granted {
            self.resolve_competing_pre_vote(from, last);
        }

        // A learner is asked for its vote only by a candidate whose log contains that learner's
        // promotion to voter, so the candidate may need that vote. If the learner must reject it
        // because its own log has a newer term, the learner may be the only server that can win. It
        // then campaigns itself at its next election timeout.
        self.blocks_election |= last.term < self.log.last().term
            && self.log.configuration().learners.contains(&self.config.id);

        let term = if granted { term } else { self.term() };
        self.send(from, RaftMessage::PreVoteReply { term, granted });
    }

    pub(super) fn on_pre_vote_reply(&mut self, from: NodeId, term: Term, granted: bool) {
        let next_term = self.term().next();
        let (RaftRole::PreCandidate(tracker)
        | RaftRole::Candidate(CandidateState { next_pre_votes: Some(tracker), .. })) =
            &mut self.role
        else {
            return;
        };
        // A grant for another term answers an earlier pre-vote of this server.
        if granted && term != next_term {
            return;
        }

        tracker.record(from, granted);
        match quorum::vote_result(self.log.configuration(), &tracker.granted, &tracker.rejected) {
            VoteResult::Won => self.campaign(CampaignKind::Election),
            VoteResult::Pending => {}
            VoteResult::Lost => self.end_pre_vote(),
        }
    }

    pub(super) fn on_vote(&mut self, from: NodeId, last: LogPosition) {
        let can_vote = self.hard_state.vote.is_none() && self.leader.is_none();
        let can_vote = can_vote && self.now_ms >= self.abstains_until_ms;
        let granted = (can_vote || self.hard_state.vote == Some(from))
            && last.is_up_to_date_with(self.log.last());

        if granted {
            self.hard_state.vote = Some(from);
            self.voted_at_ms = Some(self.now_ms);
            self.end_pre_vote();
            self.reset_election_deadline();
        }

        self.send(from, RaftMessage::VoteReply { term: self.term(), granted });
    }

    pub(super) fn on_vote_reply(&mut self, from: NodeId, granted: bool) {
        let RaftRole::Candidate(CandidateState { votes: tracker, .. }) = &mut self.role else {
            return;
        };
        tracker.record(from, granted);
        match quorum::vote_result(self.log.configuration(), &tracker.granted, &tracker.rejected) {
            VoteResult::Won => self.become_leader(),
            VoteResult::Pending => {}
            VoteResult::Lost => {
                self.config.timing.back_off();
                self.step_down();
            }
        }
    }

    /// Starts a pre-vote for the next term, and counts this server's own pre-vote.
    fn pre_campaign(&mut self) {
        self.retry_rejected_votes();
        match &mut self.role {
            RaftRole::Candidate(campaign) => campaign.next_pre_votes = Some(VoteTracker::default()),
            role => *role = RaftRole::PreCandidate(VoteTracker::default()),
        }

        let message = RaftMessage::PreVote { term: self.term().next(), last: self.log.last() };
        self.send_to_voters(|| message.clone());
        self.on_pre_vote_reply(self.config.id, self.term().next(), true);
    }

    /// Repeats a candidate's vote request to the voters that have rejected it.
    ///
    /// A voter that has just started rejects all requests for a short time, and its vote may be the
    /// missing one. Moving on to the next term would be slow: after a disk stall, the voters that
    /// have already voted reject pre-votes for many seconds.
    fn retry_rejected_votes(&mut self) {
        let RaftRole::Candidate(campaign) = &mut self.role else { return };
        let rejected = std::mem::take(&mut campaign.votes.rejected);

        let term = self.term();
        let last = self.log.last();
        for voter in rejected {
            self.send(voter, RaftMessage::Vote { term, last, transfer: false });
        }
    }

    /// Abandons this server's running pre-vote, if any. A candidate stays a candidate in its
    /// current term.
    fn end_pre_vote(&mut self) {
        match &mut self.role {
            RaftRole::PreCandidate(_) => self.step_down(),
            RaftRole::Candidate(campaign) => campaign.next_pre_votes = None,
            RaftRole::Follower | RaftRole::Leader(_) => {}
        }
    }

    /// Returns whether another candidate, whose log ends at `last`, should lead rather than this
    /// server. The more up-to-date log wins, then the preferred server, then the smaller id.
    fn is_better_candidate(&self, competitor: NodeId, last: LogPosition) -> bool {
        if last != self.log.last() {
            return last.is_up_to_date_with(self.log.last());
        }
        self.preference_over(competitor).then(competitor.cmp(&self.config.id)).is_lt()
    }

    /// Returns the pre-votes received so far, or `None` if this server is not running a pre-vote.
    fn pre_votes_mut(&mut self) -> Option<&mut VoteTracker> {
        match &mut self.role {
            RaftRole::PreCandidate(tracker) => Some(tracker),
            RaftRole::Candidate(campaign) => campaign.next_pre_votes.as_mut(),
            RaftRole::Follower | RaftRole::Leader(_) => None,
        }
    }

    /// Avoids a split vote when this server grants the pre-vote request of `competitor`. If the
    /// competitor has the more up-to-date log, or wins the tie-break between equal logs, this
    /// server abandons its own pre-vote. Otherwise, if this server is the preferred leader by
    /// `leader-priority` and election timeout, it sends the competitor a pre-vote request of its
    /// own.
    fn resolve_competing_pre_vote(&mut self, competitor: NodeId, last: LogPosition) {
        let is_fast_election = self.now_ms < self.fast_election_until_ms;
        if self.is_better_candidate(competitor, last) {
            self.competitors.has_granted_better = true;

            // Abandon this server's own pre-vote in favour of the better candidate, but only once,
            // and keep the election deadline. That candidate may be unable to receive replies and
            // so never win; always giving way to it would leave the cluster without a leader.
            // Giving way in the rapid retries right after a leader's crash does not count as that
            // one time.
            if self.pre_votes_mut().is_some() && !self.competitors.has_yielded {
                self.competitors.has_yielded = !is_fast_election;
                self.end_pre_vote();
            }
        } else if self.preference_over(competitor).is_gt() && self.may_campaign() {
            self.challenge(competitor);
        }

        if is_fast_election {
            // After a leader's crash, pre-votes are retried every few round trips. Postpone this
            // server's next one, so that the candidate that it has just supported can finish: that
            // candidate must first persist its vote, possibly behind pending log writes.
            self.reset_election_deadline();
            self.election_deadline_ms += self.config.timing.voting_ms() * 3 / 2;

            // Wait longer still if the candidate is preferred as leader, for example by a higher
            // `leader-priority`. It may be at a distant site whose round-trip time has not been
            // measured yet.
            if self.preference_over(competitor).is_lt() {
                self.election_deadline_ms += 2 * self.config.timing.heartbeat_ms();
            }
        }
    }

    /// Sends a pre-vote request to `competitor`, a candidate that is less preferred as leader than
    /// this server (by `leader-priority` and election timeout).
    ///
    /// The request arrives before this server's grant of the competitor's pre-vote, so the
    /// competitor gives way before it can win. This is done only once per competitor, because it
    /// may be the only server that is able to win.
    fn challenge(&mut self, competitor: NodeId) {
        if !self.competitors.challenged.insert(competitor) {
            return;
        }

        if let Some(tracker) = self.pre_votes_mut() {
            tracker.rejected.remove(&competitor);
        } else if !self.competitors.has_granted_better {
            return self.begin_election();
        }
        self.send(
            competitor,
            RaftMessage::PreVote { term: self.term().next(), last: self.log.last() },
        );
    }

    /// Becomes a follower without a known leader, in `term` or in the current one if it is newer.
    pub(super) fn become_follower(&mut self, term: Term) {
        self.enter_term(term);
        match std::mem::replace(&mut self.role, RaftRole::Follower) {
            RaftRole::Leader(mut leader) => {
                leader.reads.fail_all(&mut self.outbox.read_states);
                self.reset_election_deadline();
            }
            RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => self.reset_election_deadline(),
            RaftRole::Follower => {}
        }
        self.leader = None;
        self.forwarded_reads.fail_all(&mut self.outbox.read_states);
    }

    fn become_leader(&mut self) {
        let id = self.config.id;
        let next_index = self.log.last_index().next();
        let members = self.log.configuration().members.keys();
        let progress: BTreeMap<NodeId, Progress> = members
            .filter(|&&peer| peer != id)
            .map(|&peer| (peer, Progress::new(next_index, self.now_ms)))
            .collect();
        let durable_commit = self.log.commit().min(self.durability.index());

        self.role = RaftRole::Leader(Box::new(LeaderState {
            progress,
            term_start: next_index,
            durable_commit,
            pending_entry_bytes: self.log.bytes_between(durable_commit, self.log.last_index()),
            heartbeat_deadline_ms: self.now_ms + self.config.timing.heartbeat_ms(),
            recent_commits: RecentCommits::new(next_index, self.now_ms),
            reads: ReadRounds::default(),
            transfer: None,
            failed_transfers: Default::default(),
            disk_stall: DiskStallDetector::default(),
        }));

        self.leader = Some(id);
        self.incoming_snapshot = None;
        // Entries of earlier terms can only commit together with an entry of this term (§5.4.2).
        self.append_as_leader(Entry::noop(next_index, self.term()));
    }

    /// Returns whether this server is the leader, or has had contact with the leader within the
    /// election timeout.
    #[must_use]
    pub fn has_recent_leader_contact(&self) -> bool {
        let silent_ms = self.now_ms - self.leader_contact_ms;
        match self.role {
            RaftRole::Leader(_) => true,
            RaftRole::Follower | RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => {
                self.leader.is_some() && silent_ms < self.config.timing.election_ms()
            }
        }
    }

    /// Returns whether a majority of the voters was in contact within the election timeout.
    fn has_majority_contact(&self) -> bool {
        let RaftRole::Leader(leader) = &self.role else { return false };
        let since_ms = quorum::majority_value(self.log.configuration(), |voter| {
            if voter == self.config.id {
                self.now_ms
            } else {
                leader.progress.get(&voter).map_or(0, Progress::contact_ms)
            }
        });
        since_ms.is_some_and(|ms| self.now_ms - ms < self.config.timing.election_ms())
    }

    fn send_to_voters(&mut self, message: impl Fn() -> RaftMessage) {
        let configuration = self.log.configuration();
        for &voter in configuration.voters.union(&configuration.outgoing) {
            if voter != self.config.id {
                self.outbox.send(voter, message());
            }
        }
    }
}

//! Elections: who may become leader, and when a leader must step down (§5.2, §5.4.1).
//!
//! Four additions prevent needless elections and leaders that cannot commit:
//! - *Pre-vote* (thesis §9.6): a server asks whether it could win before it enters a new term, so a
//!   server that returns from a partition does not depose the leader.
//! - *Stickiness* (§6, thesis §4.2.3): a server refuses to vote while it has had contact with a
//!   leader within the election timeout, so a removed server cannot depose the leader either.
//! - *Check-quorum* (thesis §6.2): a leader steps down after an election timeout without contact
//!   with a majority. Otherwise stickiness could preserve a leader that cannot commit.
//! - *Stalled disks*: a server with a stalled disk does not campaign, and such a leader gives way (`stall`).
//!
//! Three rules let an election succeed however long it takes, and whatever the timeouts are:
//! - A server takes part in no further pre-vote until its term and vote are durable. After a vote, it
//!   grants none for the time that the disks add to an election.
//! - A candidate counts late votes, until it wins the pre-vote for the next term. Meanwhile it asks again those that
//!   have refused.
//! - Of two simultaneous pre-votes, the one with the shorter log, the worse `rank` or the greater id ends at once. If
//!   no election follows, it goes on the next time. A server waits for a preferred rival for two heartbeats at most.
//!
//! A learner campaigns only if it blocks an election. A voter may hold a promotion that a later leader
//! has overwritten in the learner's log. That voter needs the learner's vote, and its log is too old to get it.
//! Like a removed server (thesis §4.2.2), the learner counts only voters, and hands over after its first
//! commit. Safety depends on the majorities and on the comparison of logs, not on the candidate's own vote.

use std::collections::{BTreeMap, BTreeSet};

use super::check::MAX_TERM_STEP;
use super::message::{Message, Position};
use super::progress::Progress;
use super::quorum::{self, Outcome};
use super::read_index::ReadRounds;
use super::ready::StepDown;
use super::stall::Stall;
use super::status::RecentCommits;
use super::{Leader, Raft, Role};
use crate::types::{ELECTION_TIMEOUT_MS, Entry, HardState, NodeId, Term};

/// The least interval between two pre-votes after the leader's death. Others may notice it a little later.
const MIN_RETRY_MS: u64 = 10;

/// The votes received in a campaign. A voter is in at most one of the sets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Ballot {
    granted: BTreeSet<NodeId>,
    refused: BTreeSet<NodeId>,
}

/// The state of a candidate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Campaign {
    votes: Ballot,
    /// The pre-votes for the next term, once the votes are overdue.
    next: Option<Ballot>,
}

/// The pre-votes that a server has granted since it has last had a leader or a new term.
#[derive(Clone, Debug, Default)]
pub(super) struct Rivals {
    /// One was for a better candidate.
    has_better: bool,
    /// It has given its own pre-vote up for one.
    pub(super) has_yielded: bool,
    /// The less preferred ones that it has asked in return.
    challenged: BTreeSet<NodeId>,
}

impl Ballot {
    fn record(&mut self, voter: NodeId, granted: bool) {
        // Only the first reply to a request counts.
        if granted && !self.refused.contains(&voter) {
            self.granted.insert(voter);
        } else if !granted && !self.granted.contains(&voter) {
            self.refused.insert(voter);
        }
    }
}

impl Raft {
    /// Adopts the message's term if it is newer. Returns whether the message must be handled.
    pub(super) fn admit(&mut self, from: NodeId, message: &Message) -> bool {
        if message.is_hypothetical() {
            return true;
        }
        let term = message.term();
        if term > self.term() {
            if message.is_uninvited_campaign() && self.hears_a_leader() {
                return false;
            }
            self.become_follower(term.min(Term(self.term().0 + MAX_TERM_STEP)));
        }
        if term < self.term() && message.claims_the_term() {
            self.send(from, Message::NewerTerm { term: self.term() });
        }
        term == self.term()
    }

    /// Follows `leader`, which has sent a message in the current term.
    ///
    /// # Panics
    /// When another server, or this one, already leads the term: two leaders in a term are unsafe.
    pub(super) fn follow(&mut self, leader: NodeId) {
        assert!(
            !matches!(self.role, Role::Leader(_))
                && self.leader.is_none_or(|known| known == leader),
            "{leader} leads term {}, and so does {:?}",
            self.term(),
            self.leader
        );
        self.role = Role::Follower;
        self.leader = Some(leader);
        self.rivals = Rivals::default();
        self.blocks_election = false;
        if self.leader_contact_term.replace(self.term()) == Some(self.term()) {
            self.config.timing.heard_after(self.now_ms - self.leader_contact_ms);
        }
        self.leader_contact_ms = self.now_ms;
        self.hurry_until_ms = 0;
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
            self.hurry_until_ms = 0;
            self.voted_at_ms = None;
            self.rivals = Rivals::default();
        }
    }

    pub(super) fn reset_election_deadline(&mut self) {
        let timing = &self.config.timing;
        let timeout_ms = if self.now_ms < self.hurry_until_ms {
            MIN_RETRY_MS.max(2 * timing.round_trip_ms())
        } else if self.term() == self.first_term && self.leader_contact_term.is_none() {
            // A long timeout spares a leader, and must not delay the first one.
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

    /// Starts no pre-vote and grants no vote before `until_ms`. A later call replaces that time.
    pub fn abstain_until(&mut self, until_ms: u64) {
        self.abstains_until_ms = until_ms;
    }

    /// Starts a pre-vote after the election deadline, if this server may campaign.
    pub(super) fn tick_election(&mut self) {
        if self.now_ms >= self.election_deadline_ms.max(self.abstains_until_ms) {
            self.begin_election();
        }
    }

    fn begin_election(&mut self) {
        if !matches!(self.role, Role::Candidate(_)) {
            self.step_down();
        }
        self.reset_election_deadline();
        if self.may_campaign() {
            self.pre_campaign();
        }
        self.blocks_election = false;
    }

    pub(super) fn tick_leader(&mut self) {
        if !self.has_majority_contact() {
            // No successor is told to campaign: without a majority it could not win either.
            self.outbox.step_down = Some(StepDown::NoMajority);
            self.config.timing.back_off();
            self.step_down();
            return;
        }
        if self.is_stalled_alone() {
            self.outbox.step_down = Some(StepDown::StalledDisk);
            self.hand_over_and_step_down();
            return;
        }
        if !self.reaches_majority() {
            self.outbox.step_down = Some(StepDown::Undelivered);
            return self.step_aside();
        }
        self.expire_transfer();
        self.probe_disks();
        let Role::Leader(leader) = &mut self.role else { return };
        if self.now_ms >= leader.heartbeat_deadline_ms {
            leader.heartbeat_deadline_ms = self.now_ms + self.config.timing.heartbeat_ms();
            leader.commits.record(
                self.log.commit().max(leader.term_start),
                &self.config.timing,
                self.now_ms,
            );
            leader.reads.next_heartbeat();
            self.send_heartbeats(|_| true);
            self.watch_deliveries();
        }
    }

    /// Enters a new term and requests votes.
    pub(super) fn campaign(&mut self, transfer: bool) {
        if let Role::Candidate(_) = self.role {
            self.config.timing.back_off();
        }
        self.become_follower(self.term().next());
        self.hard_state.vote = Some(self.config.id);
        self.role = Role::Candidate(Campaign::default());
        self.reset_election_deadline();
        let last = self.log.last();
        let term = self.term();
        self.send_to_voters(|| Message::Vote { term, last, transfer });
    }

    /// Returns whether this server may campaign. A server that its latest configuration removes may
    /// do so until that configuration is committed: voters without the entry may need its vote to
    /// win, and this server refuses it because its own log is longer (thesis §4.2.2).
    pub(super) fn may_campaign(&self) -> bool {
        (self.log.may_be_voter(self.config.id) || self.blocks_election)
            && !self.is_stalled_for(self.stall_ms())
            && self.durability.has(self.hard_state)
            && !self.is_installing()
    }

    /// Counts the candidate's vote for itself once it is durable.
    pub(super) fn count_own_vote(&mut self) {
        if self.durability.has(self.hard_state) {
            self.reset_election_deadline();
            self.on_vote_reply(self.config.id, true);
        }
    }

    pub(super) fn on_pre_vote(&mut self, from: NodeId, term: Term, last: Position) {
        let voting_ms = self.config.timing.voting_ms();
        let granted = term > self.term()
            && self.now_ms >= self.abstains_until_ms
            && self.voted_at_ms.is_none_or(|at_ms| self.now_ms >= at_ms + voting_ms)
            && !self.hears_a_leader()
            && self.durability.has(self.hard_state)
            && last.is_up_to_date_with(self.log.last());
        if granted {
            self.settle_rivalry(from, last);
        }
        self.blocks_election |= last.term < self.log.last().term
            && self.log.configuration().learners.contains(&self.config.id);
        let term = if granted { term } else { self.term() };
        self.send(from, Message::PreVoteReply { term, granted });
    }

    pub(super) fn on_pre_vote_reply(&mut self, from: NodeId, term: Term, granted: bool) {
        let next_term = self.term().next();
        let (Role::PreCandidate(ballot) | Role::Candidate(Campaign { next: Some(ballot), .. })) =
            &mut self.role
        else {
            return;
        };
        if granted && term != next_term {
            return;
        }
        ballot.record(from, granted);
        match quorum::outcome(self.log.configuration(), &ballot.granted, &ballot.refused) {
            Outcome::Won => self.campaign(false),
            Outcome::Open => {}
            Outcome::Lost => self.end_pre_vote(),
        }
    }

    pub(super) fn on_vote(&mut self, from: NodeId, last: Position) {
        let is_free = self.hard_state.vote.is_none() && self.leader.is_none();
        let is_free = is_free && self.now_ms >= self.abstains_until_ms;
        let granted = (is_free || self.hard_state.vote == Some(from))
            && last.is_up_to_date_with(self.log.last());
        if granted {
            self.hard_state.vote = Some(from);
            self.voted_at_ms = Some(self.now_ms);
            self.end_pre_vote();
            self.reset_election_deadline();
        }
        self.send(from, Message::VoteReply { term: self.term(), granted });
    }

    pub(super) fn on_vote_reply(&mut self, from: NodeId, granted: bool) {
        let Role::Candidate(Campaign { votes: ballot, .. }) = &mut self.role else { return };
        ballot.record(from, granted);
        match quorum::outcome(self.log.configuration(), &ballot.granted, &ballot.refused) {
            Outcome::Won => self.become_leader(),
            Outcome::Open => {}
            Outcome::Lost => {
                self.config.timing.back_off();
                self.step_down();
            }
        }
    }

    fn pre_campaign(&mut self) {
        self.repeat_refused_requests();
        match &mut self.role {
            Role::Candidate(campaign) => campaign.next = Some(Ballot::default()),
            role => *role = Role::PreCandidate(Ballot::default()),
        }
        let message = Message::PreVote { term: self.term().next(), last: self.log.last() };
        self.send_to_voters(|| message.clone());
        self.on_pre_vote_reply(self.config.id, self.term().next(), true);
    }

    /// Asks the voters again that have refused a candidate. One that has just started abstains for a moment, and its
    /// vote may be the missing one. The next term is no way out then: after a stall of their disks, those that have
    /// voted refuse pre-votes for many seconds.
    fn repeat_refused_requests(&mut self) {
        let Role::Candidate(campaign) = &mut self.role else { return };
        let refused = std::mem::take(&mut campaign.votes.refused);

        let term = self.term();
        let last = self.log.last();
        for voter in refused {
            self.send(voter, Message::Vote { term, last, transfer: false });
        }
    }

    fn end_pre_vote(&mut self) {
        match &mut self.role {
            Role::PreCandidate(_) => self.step_down(),
            Role::Candidate(campaign) => campaign.next = None,
            Role::Follower | Role::Leader(_) => {}
        }
    }

    /// Returns whether a rival, whose log ends at `last`, should lead rather than this server.
    fn is_better(&self, rival: NodeId, last: Position) -> bool {
        if last != self.log.last() {
            return last.is_up_to_date_with(self.log.last());
        }
        self.preference_over(rival).then(rival.cmp(&self.config.id)).is_lt()
    }

    /// Returns the pre-votes that this server collects.
    fn pre_ballot(&mut self) -> Option<&mut Ballot> {
        match &mut self.role {
            Role::PreCandidate(ballot) => Some(ballot),
            Role::Candidate(campaign) => campaign.next.as_mut(),
            Role::Follower | Role::Leader(_) => None,
        }
    }

    /// Leaves the election to the better of this server and a rival whose pre-vote it grants, so that the votes do
    /// not split.
    fn settle_rivalry(&mut self, rival: NodeId, last: Position) {
        let is_hurried = self.now_ms < self.hurry_until_ms;
        if self.is_better(rival, last) {
            self.rivals.has_better = true;

            // The rival may never get its replies. So outside a hurry this server yields only once, and its deadline stays.
            if self.pre_ballot().is_some() && !self.rivals.has_yielded {
                self.rivals.has_yielded = !is_hurried;
                self.end_pre_vote();
            }
        } else if self.preference_over(rival).is_gt() && self.may_campaign() {
            self.challenge(rival);
        }

        if is_hurried {
            // The winner's vote may queue behind writes of its log.
            self.reset_election_deadline();
            self.election_deadline_ms += self.config.timing.voting_ms() * 3 / 2;

            // A preferred rival may be at another site, at a distance that is not yet measured.
            if self.preference_over(rival).is_lt() {
                self.election_deadline_ms += 2 * self.config.timing.heartbeat_ms();
            }
        }
    }

    /// Asks a less preferred rival for its pre-vote. That request precedes this server's grant, so the rival yields
    /// before it can win. It is sent once, because only the rival may be able to win.
    fn challenge(&mut self, rival: NodeId) {
        if !self.rivals.challenged.insert(rival) {
            return;
        }

        if let Some(ballot) = self.pre_ballot() {
            ballot.refused.remove(&rival);
        } else if !self.rivals.has_better {
            return self.begin_election();
        }
        self.send(rival, Message::PreVote { term: self.term().next(), last: self.log.last() });
    }

    /// Becomes a follower without a known leader, in `term` or in the current one if it is newer.
    pub(super) fn become_follower(&mut self, term: Term) {
        self.enter_term(term);
        match std::mem::replace(&mut self.role, Role::Follower) {
            Role::Leader(mut leader) => {
                leader.reads.lose(&mut self.outbox.read_states);
                self.reset_election_deadline();
            }
            Role::PreCandidate(_) | Role::Candidate(_) => self.reset_election_deadline(),
            Role::Follower => {}
        }
        self.leader = None;
        self.forwarded.lose(&mut self.outbox.read_states);
    }

    fn become_leader(&mut self) {
        let id = self.config.id;
        let next_index = self.log.last_index().next();
        let members = self.log.configuration().members.keys();
        let progress: BTreeMap<NodeId, Progress> = members
            .filter(|&&peer| peer != id)
            .map(|&peer| (peer, Progress::new(next_index, self.now_ms)))
            .collect();
        let settled = self.log.commit().min(self.durability.index());

        self.role = Role::Leader(Box::new(Leader {
            progress,
            term_start: next_index,
            settled,
            unsettled_bytes: self.log.bytes_between(settled, self.log.last_index()),
            heartbeat_deadline_ms: self.now_ms + self.config.timing.heartbeat_ms(),
            commits: RecentCommits::new(next_index, self.now_ms),
            reads: ReadRounds::default(),
            transfer: None,
            failed_transfers: Default::default(),
            stall: Stall::default(),
        }));
        self.leader = Some(id);
        self.incoming = None;
        self.append_as_leader(Entry::noop(next_index, self.term()));
    }

    /// Returns whether a leader was in contact within the election timeout.
    #[must_use]
    pub fn hears_a_leader(&self) -> bool {
        let silent_ms = self.now_ms - self.leader_contact_ms;
        match self.role {
            Role::Leader(_) => true,
            Role::Follower | Role::PreCandidate(_) | Role::Candidate(_) => {
                self.leader.is_some() && silent_ms < self.config.timing.election_ms()
            }
        }
    }

    /// Returns whether a majority of the voters was in contact within the election timeout.
    fn has_majority_contact(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let since_ms = quorum::agreed(self.log.configuration(), |voter| {
            if voter == self.config.id {
                self.now_ms
            } else {
                leader.progress.get(&voter).map_or(0, Progress::contact_ms)
            }
        });
        since_ms.is_some_and(|ms| self.now_ms - ms < self.config.timing.election_ms())
    }

    fn send_to_voters(&mut self, message: impl Fn() -> Message) {
        let configuration = self.log.configuration();
        for &voter in configuration.voters.union(&configuration.outgoing) {
            if voter != self.config.id {
                self.outbox.send(voter, message());
            }
        }
    }
}

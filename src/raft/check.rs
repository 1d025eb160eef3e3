//! Validates received Raft messages, and rejects those that no correct member can have sent.
//!
//! Frames have checksums, so such a message was not corrupted in transit. Either its sender is
//! faulty or not a member, or this server has lost a part of its log. Handling the message could
//! violate an assertion and crash the server, so it is rejected and the Raft state stays unchanged.
//!
//! These checks protect against bugs and stray packets. They do not replace authentication
//! (`rpc/tls`).

use thiserror::Error;

use super::message::RaftMessage;
use super::{Raft, RaftRole};
use crate::types::{Entry, Index, NodeId, Term};

/// The maximum distance by which a message's term may exceed this server's term. 2^40 elections
/// would take thousands of years. Without this limit, one message could raise the term to
/// `u64::MAX` and prevent all later elections.
pub(super) const MAX_TERM_STEP: u64 = 1 << 40;

/// The reason why a received message was rejected: no correct member can have sent it.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum ImpossibleMessage {
    /// The message's term is further ahead than elections could have advanced it.
    #[error("its term {term} is impossible: this server is in term {own}")]
    Term {
        /// The term of the message.
        term: Term,
        /// The term of this server.
        own: Term,
    },
    /// The sender claims to lead a term that another server leads.
    #[error("it claims to lead term {term}, which {leader} leads")]
    SecondLeader {
        /// The term of the message.
        term: Term,
        /// The server that the receiver already knows as the leader of the message's term.
        leader: NodeId,
    },
    /// The leader's commit index is beyond this server's log. This server never acknowledged that
    /// entry, or has lost it.
    #[error("it commits entry {commit}, but the log ends at {last}")]
    Commit {
        /// The commit index in the message.
        commit: Index,
        /// The index of the last entry in the receiver's log.
        last: Index,
    },
    /// The entry at this index has an older term than the committed entry before it. Terms never
    /// decrease along a log.
    #[error("its entry {0} is of an older term than the committed one before it")]
    Conflict(Index),
    /// The follower acknowledges an entry that this leader never sent.
    #[error("it acknowledges entry {acknowledged}, but the log ends at {last}")]
    Acknowledged {
        /// The acknowledged index.
        acknowledged: Index,
        /// The last entry of this server's log.
        last: Index,
    },
    /// The follower responds to a heartbeat round that this leader has not started.
    #[error("it confirms round {0} of reads, which has not begun")]
    Round(u64),
}

impl Raft {
    /// Checks that a correct member may have sent `message`. Messages of older terms pass;
    /// [`accept_term`](Raft::accept_term) handles them.
    pub(super) fn validate_message(
        &self,
        from: NodeId,
        message: &RaftMessage,
    ) -> Result<(), ImpossibleMessage> {
        let term = message.term();
        let own_term = self.term();
        if term.0.saturating_sub(own_term.0) > MAX_TERM_STEP {
            return Err(ImpossibleMessage::Term { term, own: own_term });
        }
        if term < own_term {
            return Ok(());
        }

        let last = self.log.last_index();
        match message {
            RaftMessage::Append { entries, .. } => self.validate_entries(entries)?,
            RaftMessage::Heartbeat { commit, .. } | RaftMessage::Commit { commit, .. } => {
                if *commit > last {
                    return Err(ImpossibleMessage::Commit { commit: *commit, last });
                }
            }
            RaftMessage::SnapshotChunk { .. } => {}
            reply => return self.validate_reply(reply),
        }

        // Only a leader sends the remaining kinds of message, and a term has only one leader.
        match self.leader.filter(|leader| term == own_term && *leader != from) {
            Some(leader) => Err(ImpossibleMessage::SecondLeader { term, leader }),
            None => Ok(()),
        }
    }

    /// Checks that the received entry right after this server's commit index does not have an older
    /// term than the last committed entry: terms never decrease along a log. Received entries up to
    /// the commit index are not compared.
    fn validate_entries(&self, entries: &[Entry]) -> Result<(), ImpossibleMessage> {
        let commit = self.log.commit();
        let committed = self.log.position(commit).map(|position| position.term);
        let next = entries.iter().find(|entry| entry.index() == commit.next());
        match next.filter(|entry| Some(entry.term()) < committed) {
            Some(entry) => Err(ImpossibleMessage::Conflict(entry.index())),
            None => Ok(()),
        }
    }

    /// Checks that a follower's reply does not acknowledge an entry or a heartbeat round beyond
    /// those of this leader. Other messages, and replies of other terms, pass.
    fn validate_reply(&self, message: &RaftMessage) -> Result<(), ImpossibleMessage> {
        let RaftRole::Leader(leader) = &self.role else { return Ok(()) };
        let last = self.log.last_index();
        match *message {
            RaftMessage::Appended { term, match_index }
                if term == self.term() && match_index > last =>
            {
                Err(ImpossibleMessage::Acknowledged { acknowledged: match_index, last })
            }
            RaftMessage::HeartbeatReply { term, round }
                if term == self.term() && round > leader.reads.round() =>
            {
                Err(ImpossibleMessage::Round(round))
            }
            _ => Ok(()),
        }
    }
}

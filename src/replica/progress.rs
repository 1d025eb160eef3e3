//! Reports what the leader knows of each member. A follower asks the leader when a client wants it.

use super::{PeerMessage, Replica};
use crate::types::{Format, Index, NodeId};

/// The time for which a follower uses the leader's answer, or waits for it before it asks again.
const FRESH_MS: u64 = 100;

/// The leader's knowledge of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberProgress {
    /// The member.
    pub id: NodeId,
    /// The member's log is durable and matches the leader's up to this index.
    pub match_index: Index,
    /// The time since the member's last message.
    pub silent_ms: u64,
}

/// A follower's question to the leader.
#[derive(Debug, Default)]
pub(super) struct Inquiry {
    ask_at_ms: u64,
    /// The last answer, and the time of its arrival.
    answer: Option<(Vec<MemberProgress>, u64)>,
}

impl<R> Replica<R> {
    /// Returns the progress of all members, or `None` until the leader has answered.
    pub fn member_progress(&mut self, now_ms: u64) -> Option<Vec<MemberProgress>> {
        if self.is_leader() {
            let status = self.raft.status();
            let own = MemberProgress { id: self.id, match_index: status.commit, silent_ms: 0 };
            let others = status.progress.iter().map(|(id, peer)| MemberProgress {
                id: *id,
                match_index: peer.match_index,
                silent_ms: now_ms.saturating_sub(peer.last_contact_ms),
            });
            return Some(others.chain([own]).collect());
        }
        if let Some((members, at_ms)) = &self.inquiry.answer
            && let age_ms @ ..FRESH_MS = now_ms.saturating_sub(*at_ms)
        {
            let aged = |it: &MemberProgress| MemberProgress {
                silent_ms: it.silent_ms.saturating_add(age_ms),
                ..*it
            };
            return Some(members.iter().map(aged).collect());
        }
        if now_ms >= self.inquiry.ask_at_ms && self.store.format() >= Format::METERED {
            self.send(self.leadership.leader?, PeerMessage::AskProgress);
            self.inquiry.ask_at_ms = now_ms + FRESH_MS;
        }
        None
    }

    pub(super) fn progress_asked(&mut self, from: NodeId, now_ms: u64) {
        if self.is_leader()
            && let Some(members) = self.member_progress(now_ms)
        {
            self.send(from, PeerMessage::Progress(members));
        }
    }

    pub(super) fn progress_received(
        &mut self,
        from: NodeId,
        members: Vec<MemberProgress>,
        now_ms: u64,
    ) {
        if self.leadership.leader == Some(from) {
            self.inquiry.answer = Some((members, now_ms));
        }
    }
}

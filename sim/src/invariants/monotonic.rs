//! The term and the commit index of a server never decrease, and a server votes once per term (Raft
//! §5.1, §5.2, figure 2). A member is alive again only with a greater incarnation (SWIM §4.2).

use std::collections::BTreeMap;

use mokv::gossip::{GossipMember, GossipState};
use mokv::raft::RaftSummary;
use mokv::types::{Index, NodeId, Term};

/// The last observed commit index, term, vote and gossip view of each server.
#[derive(Clone, Debug, Default)]
pub(super) struct MonotonicityChecker {
    last_commit: Index,
    commits: BTreeMap<NodeId, Index>,
    votes: BTreeMap<NodeId, (Term, Option<NodeId>)>,
    /// The incarnation and gossip state of each member, keyed by the observing server and the
    /// member.
    members: BTreeMap<(NodeId, NodeId), (u64, GossipState)>,
}

impl MonotonicityChecker {
    /// Resets the records of a restarted server, because its commit index and its gossip view are
    /// not stored on disk. Its vote may be lost too, if it was neither durable nor sent;
    /// `durability` checks that.
    pub(super) fn on_restart(&mut self, id: NodeId) {
        self.commits.remove(&id);
        self.votes.remove(&id);
        self.reset_gossip_view(id);
    }

    /// Resets the recorded gossip view of server `id`.
    pub(super) fn reset_gossip_view(&mut self, id: NodeId) {
        self.members.retain(|(server, _), _| *server != id);
    }

    /// Returns the greatest commit index that any process has had.
    pub(super) fn last_commit(&self) -> Index {
        self.last_commit
    }

    /// Checks that the incarnation and state which server `id` now has for `member` are not older
    /// than the previous ones.
    pub(super) fn check_gossip_update(
        &mut self,
        id: NodeId,
        member: &GossipMember,
    ) -> Result<(), String> {
        let now = (member.incarnation, member.state);
        match self.members.insert((id, member.id), now) {
            Some(known) if now < known => {
                Err(format!("{id} takes {} from {known:?} back to {now:?}", member.id))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks that the commit index and the term of server `id` have not decreased, and that its
    /// vote has not changed within a term.
    pub(super) fn check_step(&mut self, id: NodeId, summary: RaftSummary) -> Result<(), String> {
        let commit = self.commits.entry(id).or_default();
        if summary.commit < *commit {
            return Err(format!(
                "the commit index of {id} falls from {commit} to {}",
                summary.commit
            ));
        }
        *commit = summary.commit;
        self.last_commit = self.last_commit.max(summary.commit);

        let now = summary.hard_state;
        let (term, vote) = self.votes.entry(id).or_insert((now.term, now.vote));
        if now.term < *term {
            return Err(format!("the term of {id} falls from {term} to {}", now.term));
        }
        if now.term == *term && vote.is_some() && *vote != now.vote {
            return Err(format!("{id} votes for {vote:?} and {:?} in term {term}", now.vote));
        }

        *term = now.term;
        *vote = now.vote;
        Ok(())
    }
}

//! The term and the commit index of a server never decrease, and a server votes once per term (Raft
//! §5.1, §5.2, figure 2). A member is alive again only with a greater incarnation (SWIM §4.2).

use std::collections::BTreeMap;

use mokv::gossip::{Member, State};
use mokv::raft::Outline;
use mokv::types::{Index, NodeId, Term};

/// The commit index, term and vote of each server, and what it knows of the members.
#[derive(Clone, Debug, Default)]
pub(super) struct Monotonic {
    last_commit: Index,
    commits: BTreeMap<NodeId, Index>,
    votes: BTreeMap<NodeId, (Term, Option<NodeId>)>,
    /// By server and member.
    members: BTreeMap<(NodeId, NodeId), (u64, State)>,
}

impl Monotonic {
    /// Forgets what a restarted server knew. The commit index and the members are not stored.
    /// A vote may be lost if it was neither durable nor sent, which `durability` checks.
    pub(super) fn restarts(&mut self, id: NodeId) {
        self.commits.remove(&id);
        self.votes.remove(&id);
        self.forgets_members(id);
    }

    /// Forgets the members that `id` knew.
    pub(super) fn forgets_members(&mut self, id: NodeId) {
        self.members.retain(|(server, _), _| *server != id);
    }

    /// Returns the greatest commit index that any process has had.
    pub(super) fn last_commit(&self) -> Index {
        self.last_commit
    }

    /// Checks what `id` has learned of a member.
    pub(super) fn hears(&mut self, id: NodeId, member: &Member) -> Result<(), String> {
        let now = (member.incarnation, member.state);
        match self.members.insert((id, member.id), now) {
            Some(known) if now < known => {
                Err(format!("{id} takes {} from {known:?} back to {now:?}", member.id))
            }
            Some(_) | None => Ok(()),
        }
    }

    pub(super) fn stepped(&mut self, id: NodeId, outline: Outline) -> Result<(), String> {
        let commit = self.commits.entry(id).or_default();
        if outline.commit < *commit {
            return Err(format!(
                "the commit index of {id} falls from {commit} to {}",
                outline.commit
            ));
        }
        *commit = outline.commit;
        self.last_commit = self.last_commit.max(outline.commit);
        let now = outline.hard_state;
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

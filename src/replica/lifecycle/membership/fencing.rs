//! Fences the members of a cluster that a forced recovery has replaced, so that the old cluster
//! cannot keep serving beside the new one.
//!
//! A *forced recovery* turns one member into a new cluster after the majority was lost. The new
//! cluster records the old one as its *predecessor*. To *fence* a member of the old cluster is to
//! tell it about the recovery, so that it stops. A *seed* is a configured address at which a server
//! looks for its cluster.
//!
//! ```text
//!   former member                                the recovered member, at its old address
//!        ├── hello: old cluster, old node id ──> finds both in `MemberList::predecessors`
//!        <── rejection: fenced, end of log ─────┤
//!   stops, and keeps its files                   reports a dialer that does not stop
//! ```
//!
//! Only a dial to that address gets the rejection, so a forced recovery on a copy elsewhere stops
//! no member. A restore records no predecessor, and so fences nothing. Members also poll their
//! seeds, and stop if a seed belongs to a cluster that [`fences`] them. No other cluster stops a
//! member.
//!
//! Former members often return together, and could elect a leader before any of them is fenced. So
//! after its start, a server takes no part in elections until it has dialed each member once, or an
//! election timeout has passed.

use std::collections::BTreeSet;

use super::join::lost_cluster::is_blank;
use crate::raft::{LogPosition, Raft};
use crate::types::{
    ClusterId, DiscoveryReply, ForeignDial, Index, MemberList, NodeId, PredecessorLog,
    ServerDescription, SuccessorCluster, Term,
};

/// The minimum time for which a starting server stays out of elections while it dials a non-voter,
/// including the TLS handshake. An operator may have forced a new cluster from that non-voter, and
/// the dial would reveal that this server must stop. The time allows for a non-voter on another
/// continent.
const STANDBY_DIAL_MS: u64 = 1_200;

/// Tracks whether a forced recovery has replaced this server's cluster, and keeps the server out of
/// elections until it has checked that with each member.
#[derive(Debug, Default)]
pub(crate) struct FencingState {
    /// The members whose first dial has neither succeeded nor failed yet.
    undialed: BTreeSet<NodeId>,
    /// The first tick has happened, at which this server begins to dial the members. That tick sets
    /// the deadline for staying out of elections, and later ticks must not extend it.
    is_dialing: bool,
    /// This server has learned that its cluster was replaced.
    is_fenced: bool,
}

impl FencingState {
    /// Creates the state for the server `id` at its start, and keeps Raft out of elections until
    /// the other members have been dialed.
    pub(crate) fn new(id: NodeId, raft: &mut Raft) -> FencingState {
        let mut undialed = BTreeSet::from_iter(raft.configuration().members.keys().copied());
        undialed.remove(&id);
        if !undialed.is_empty() {
            raft.abstain_until(u64::MAX);
        }
        FencingState { undialed, ..FencingState::default() }
    }

    /// At the first tick, sets the deadline after which Raft takes part in elections even if some
    /// members have not been dialed yet. The deadline is not set earlier because the dials begin
    /// only at that tick, which may be long after the start.
    pub(crate) fn tick(&mut self, raft: &mut Raft, now_ms: u64) {
        if !std::mem::replace(&mut self.is_dialing, true) && !self.undialed.is_empty() {
            let has_standby = self
                .undialed
                .iter()
                .any(|id| raft.configuration().member_list.awaits_promotion(*id));
            let min_wait_ms = if has_standby { STANDBY_DIAL_MS } else { 0 };
            raft.abstain_until(now_ms + raft.timing().election_ms().max(min_wait_ms));
        }
    }

    /// Records that a dial of `peer` has succeeded or failed without revealing that a forced
    /// recovery has replaced this server's cluster. Once every member has been checked in this way,
    /// Raft may take part in elections.
    pub(crate) fn record_dial(&mut self, peer: NodeId, raft: &mut Raft) {
        if self.undialed.remove(&peer) && self.undialed.is_empty() {
            raft.abstain_until(0);
        }
    }

    /// Records that an operator has forced a new cluster that replaces this server's. Returns true
    /// if the server must stop now, and false if it has no data or has already been told to stop.
    pub(crate) fn fence(&mut self, raft: &Raft) -> bool {
        // A server without data is not fenced, because it loses nothing by joining the new cluster.
        !is_blank(raft) && !std::mem::replace(&mut self.is_fenced, true)
    }

    /// Returns whether this server has learned that its cluster was replaced.
    pub(crate) fn is_fenced(&self) -> bool {
        self.is_fenced
    }
}

/// Checks whether `dial` comes from a member of a cluster that this one has replaced by a forced
/// recovery. That requires that it is addressed to the old cluster id and the old node id of the
/// recovered member. Returns the record of that recovery, which tells the dialer to stop.
pub(crate) fn predecessor_for(
    dial: &ForeignDial,
    member_list: &MemberList,
) -> Option<PredecessorLog> {
    let is_wanted = |predecessor: &PredecessorLog| {
        (predecessor.cluster, predecessor.node) == (dial.cluster.0, dial.to.0)
    };
    member_list.predecessors.iter().copied().find(is_wanted)
}

/// Returns whether a member of `cluster` must stop, because the server `other` belongs to a cluster
/// that has replaced it.
///
/// `other` counts only if it is at the address of a current member; an address that is merely
/// reserved is not enough. An operator may run a forced recovery on a removed member just to read
/// its data, and `MemberAdd` may have reserved that member's address again. Such a recovery must
/// not stop the live cluster.
pub(crate) fn fences(other: &ServerDescription, cluster: ClusterId, raft: &Raft) -> bool {
    other.as_member().is_some_and(|member| member.replaces.contains(&cluster))
        && raft.configuration().has_member_at(&other.peer_addr)
}

/// Returns the message that tells the operator why this member stops, after a polled server has
/// responded that a forced recovery has replaced this member's cluster (see [`fences`]).
pub(super) fn fencing_message_from_reply(
    DiscoveryReply { from, forced_from, .. }: &DiscoveryReply,
    raft: &Raft,
) -> String {
    match from.cluster().zip(*forced_from) {
        Some((cluster, predecessor)) => {
            fencing_message(SuccessorCluster { cluster, predecessor }, raft)
        }
        None => format!(
            "{:?} at {:?} belongs to a cluster that was forced from this member's. If this member has later \
             writes, which that cluster lacks, `mokv snapshot save FILE --data-dir DIR` saves them",
            from.name, from.peer_addr
        ),
    }
}

/// Returns the message for the operator when this member is fenced. It states whether the member
/// has writes that the new cluster lacks.
pub(crate) fn fencing_message(
    SuccessorCluster { cluster, predecessor }: SuccessorCluster,
    raft: &Raft,
) -> String {
    let PredecessorLog { node, index, term, revision, .. } = predecessor;
    let forced = match raft.configuration().members.get(&NodeId(node)) {
        Some(member) => format!("{} at {}", member.name, member.peer_addr),
        None => NodeId(node).to_string(),
    };
    let last = raft.summary().last;
    let writes = match raft
        .has_commands_after(LogPosition { index: Index(index), term: Term(term) })
    {
        true => format!(
            "This member has later writes, which the new cluster lacks: its log ends at entry {} of term {}, \
             and the forced one ended at entry {index} of term {term}. \
             `mokv snapshot save FILE --data-dir DIR` saves them",
            last.index, last.term
        ),
        false => "This member has no later writes".to_owned(),
    };
    format!(
        "force-new-cluster on the member {forced} has replaced this member's cluster with the cluster \
         {cluster}, at revision {revision}. {writes}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{self, RaftMessage, RoleName};
    use crate::replica::lifecycle::membership::testing::member;
    use crate::types::{
        ClusterMember, Configuration, ELECTION_TIMEOUT_MS, Entry, EntryBuilder, EntryKind,
        MemberEntry,
    };

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);
    const FORCED: PredecessorLog =
        PredecessorLog { cluster: 7, node: C.0, index: 2, term: 2, revision: 5 };
    const SUCCESSOR: SuccessorCluster =
        SuccessorCluster { cluster: ClusterId(8), predecessor: FORCED };

    /// Starts voter A of three. After its first entry, its log has entries of the given kinds and
    /// terms.
    fn start(log: &[(EntryKind, u64)]) -> (FencingState, Raft) {
        let member = |id: NodeId| {
            let name = format!("n{}", id.0);
            (
                id,
                ClusterMember {
                    peer_addr: format!("{name}:1"),
                    rpc_addr: format!("{name}:2"),
                    name,
                },
            )
        };
        let voters = [A, B, C].into();
        let members = [A, B, C].map(member).into();
        let mut configuration = Configuration { voters, members, ..Configuration::default() };
        let peer_urls = vec!["http://reserved:1".to_owned()];
        configuration.member_list.entries.push(MemberEntry {
            id: 9,
            peer_urls,
            ..MemberEntry::default()
        });
        let mut entries = vec![configuration.to_entry().seal(Index(1), Term(1))];
        for (index, (kind, term)) in (2..).zip(log) {
            entries.push(EntryBuilder::new(*kind, 0).seal(Index(index), Term(*term)));
        }
        start_with(entries)
    }

    fn start_with(entries: Vec<Entry>) -> (FencingState, Raft) {
        let config = raft::Config::lan(A, 1);
        let mut raft =
            Raft::new(config, raft::RecoveredRaftState { entries, ..Default::default() }, 0);
        while let Some(ready) = raft.ready() {
            raft.persisted(ready.number, 0);
        }
        (FencingState::new(A, &mut raft), raft)
    }

    fn campaigns(raft: &mut Raft, now_ms: u64) -> bool {
        raft.tick(now_ms);
        raft.summary().role == RoleName::PreCandidate
    }

    fn dial(cluster: u64, to: NodeId) -> ForeignDial {
        ForeignDial { cluster: ClusterId(cluster), from: A, to, host: "h".to_owned() }
    }

    fn member_list() -> MemberList {
        MemberList { predecessors: vec![FORCED], ..MemberList::default() }
    }

    #[test]
    fn a_server_campaigns_once_it_has_dialed_all_members() {
        let (mut fencing, mut raft) = start(&[]);
        fencing.tick(&mut raft, 10_000);
        fencing.record_dial(B, &mut raft);
        assert!(!campaigns(&mut raft, 10_001));
        fencing.record_dial(C, &mut raft);
        assert!(campaigns(&mut raft, 10_002));
    }

    #[test]
    fn a_silent_member_delays_the_campaign_by_one_election_timeout() {
        let (mut fencing, mut raft) = start(&[]);
        fencing.tick(&mut raft, 10_000);
        fencing.tick(&mut raft, 10_100);
        assert_eq!(raft.next_deadline_ms(), 10_000 + ELECTION_TIMEOUT_MS);
        assert!(!campaigns(&mut raft, 9_999 + ELECTION_TIMEOUT_MS));
        assert!(campaigns(&mut raft, 10_000 + ELECTION_TIMEOUT_MS));
    }

    #[test]
    fn a_server_grants_no_vote_before_it_has_dialed() {
        let (term, last) = (Term(5), LogPosition { index: Index(9), term: Term(4) });
        for has_dialed in [false, true] {
            let (mut fencing, mut raft) = start(&[]);
            if has_dialed {
                [B, C].into_iter().for_each(|peer| fencing.record_dial(peer, &mut raft));
            }
            raft.step(B, RaftMessage::PreVote { term, last }, 1).expect("it is valid");
            raft.step(B, RaftMessage::Vote { term, last, transfer: false }, 1)
                .expect("it is valid");
            let ready = raft.ready().expect("it replies");
            let replies = ready.send_now.iter().chain(&ready.send_after_persist);
            let grants = replies.map(|(_, reply)| match reply {
                RaftMessage::PreVoteReply { granted, .. }
                | RaftMessage::VoteReply { granted, .. } => *granted,
                other => panic!("{other:?} is no reply"),
            });
            assert_eq!(Vec::from_iter(grants), [has_dialed; 2]);
        }
    }

    #[test]
    fn the_text_says_whether_this_member_has_later_writes() {
        use EntryKind::{Commands, Noop};
        for (log, has_later) in [
            (&[][..], false),
            (&[(Commands, 2)], false),
            (&[(Commands, 2), (Noop, 3)], false),
            (&[(Commands, 1), (Commands, 1)], false),
            (&[(Commands, 2), (Commands, 2), (Noop, 3)], true),
            (&[(Commands, 3)], true),
        ] {
            let (mut fencing, raft) = start(log);
            let text = fencing_message(SUCCESSOR, &raft);
            assert!(text.contains("n3 at n3:1"), "{text}");
            assert_eq!(text.contains("has later writes"), has_later, "{log:?}");
            assert!(fencing.fence(&raft) && !fencing.fence(&raft), "it stops once");
        }
    }

    #[test]
    fn a_member_stops_only_for_a_successor_at_the_address_of_a_member() {
        for (replaces, addr, stops) in [
            (vec![7], "n2:1", true),
            (vec![7, 6], "n2:1", true),
            (vec![7], "removed:1", false),
            (vec![7], "reserved:1", false),
            (vec![6], "n2:1", false),
            (vec![], "n2:1", false),
        ] {
            let other = member(2, 8)
                .with_member(|member| member.replaces.extend(replaces.into_iter().map(ClusterId)))
                .with_sender(|server| server.peer_addr = addr.to_owned())
                .from;
            assert_eq!(fences(&other, ClusterId(7), &start(&[]).1), stops, "{other:?}");
        }
    }

    #[test]
    fn a_blank_server_does_not_stop() {
        let (mut fencing, raft) = start_with(Vec::new());
        assert!(!fencing.fence(&raft));
        assert!(!fencing.is_fenced());
    }

    #[test]
    fn only_a_server_that_dials_the_forced_member_gets_the_answer() {
        let answer = |cluster, to| predecessor_for(&dial(cluster, to), &member_list());
        assert_eq!(answer(7, C), Some(FORCED));
        assert_eq!(answer(7, B), None, "the forced data was a copy");
        assert_eq!(answer(6, C), None);
    }
}

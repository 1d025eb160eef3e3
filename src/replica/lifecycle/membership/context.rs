//! Defines the interface between the membership code and the rest of the replica: the state that it
//! may access, and the effects that it may request.
//!
//! Each call of `ClusterMembership` receives a `MembershipContext`. The call sends messages and
//! logs events through `output`. For anything else that it cannot do itself, it pushes a
//! `MembershipEffect`, which the replica executes afterwards.

use std::collections::BTreeMap;

use super::reconfiguration::admission::MembershipProposal;
use super::reconfiguration::view::{JoinGate, LeaveRequest, MembershipView};
use crate::gossip::Gossip;
use crate::raft::{self, Raft};
use crate::replica::action::ReplicaEvent;
use crate::replica::config::ReplicaConfig;
use crate::replica::context::LeadershipView;
use crate::replica::log::LogRequest;
use crate::replica::output::ReplicaOutput;
use crate::replica::peers::PeerTable;
use crate::types::{ClusterId, Configuration, NodeId, StoreFormat};

/// The components of the replica that one call of `ClusterMembership` borrows, and the values that
/// it needs from the other components.
#[derive(Debug)]
pub(crate) struct MembershipContext<'a, R> {
    pub(crate) config: &'a ReplicaConfig,
    pub(crate) leadership: &'a LeadershipView,
    pub(crate) raft: &'a mut Raft,
    pub(crate) gossip: &'a mut Gossip,
    pub(crate) peers: &'a mut PeerTable,
    pub(crate) output: &'a mut ReplicaOutput<R>,
    /// The cluster that this server has entered.
    pub(crate) cluster: Option<ClusterId>,
    /// The last configuration that was applied, and thus committed.
    pub(crate) applied: &'a Configuration,
    /// The store's current format: the version of the rules by which it applies log entries. A
    /// server that does not support this format may not join.
    pub(crate) format: StoreFormat,
    /// Access control is on in the store.
    pub(crate) has_access_control: bool,
    /// The highest store format that the cluster may reach through an upgrade that is already
    /// logged or proposed, or that happens automatically. A joining server may have to support it
    /// in order to apply the log.
    pub(crate) reachable_format: StoreFormat,
    /// The server may propose a configuration: it has replayed the log that it started with, and is
    /// not waiting for an upgrade of its store.
    pub(crate) may_propose: bool,
    /// The server has caught up with some leader since its start, and is not installing a snapshot.
    /// A server that rejoined under a new id keeps its old files at least until then.
    pub(crate) has_caught_up: bool,
    /// The server has applied the entries that were committed before the current leader took over.
    /// Until then its store may be outdated, so decisions that depend on it must wait, such as
    /// whether access control keeps a server from joining.
    pub(crate) is_current: bool,
    /// For some time, the server has had no leader and has not reached a majority of the voters. A
    /// server that has moved to a new address then contacts its former peers, and asks whether they
    /// have removed it.
    pub(crate) lacks_majority: bool,
    pub(crate) now_ms: u64,
    /// The effects that this call has requested. The replica executes them after the call, in
    /// order.
    pub(crate) effects: Vec<MembershipEffect>,
}

/// A request from the membership code to a component of the replica that it cannot access directly.
#[derive(Debug)]
pub(crate) enum MembershipEffect {
    /// Persist the Paxos acceptor state, or the id of the cluster that this server enters.
    Store(Box<LogRequest>),
    /// Queue client requests instead of rejecting them, because a cluster is about to be
    /// bootstrapped.
    HoldRequests,
    /// Fail the queued client requests, because this server is stopping.
    FailRequests,
    /// Compare the hashes of the members' stores.
    CompareStores,
}

impl<R> MembershipContext<'_, R> {
    /// Returns the id of this server.
    pub(super) fn id(&self) -> NodeId {
        self.leadership.local
    }

    pub(super) fn is_leader(&self) -> bool {
        self.leadership.is_local()
    }

    /// Returns whether this server has copied enough from the cluster that it can delete its
    /// quarantined files: the old data that it set aside when it restarted under a new id.
    ///
    /// The server must have caught up and be a voter: a learner's data counts for no quorum, so the
    /// cluster may still need those files. A non-voter only has to catch up. It never becomes a
    /// voter, so it would otherwise count as healing forever, and a forced recovery cannot run on a
    /// healing server.
    pub(super) fn has_finished_copying(&self) -> bool {
        let is_non_voter = self.peers.is_non_voter(self.id(), self.applied);
        self.has_caught_up && (self.applied.voters.contains(&self.id()) || is_non_voter)
    }

    /// Returns the inputs for decisions on membership changes, or `None` if this server has no
    /// cluster.
    pub(super) fn view<'a>(
        &'a self,
        status: &'a raft::RaftStatus<'_>,
        leaving: &'a BTreeMap<NodeId, LeaveRequest>,
    ) -> Option<MembershipView<'a>> {
        Some(MembershipView {
            now_ms: self.now_ms,
            timing: *self.raft.timing(),
            leader_since_ms: self.leadership.since_ms,
            addresses: &self.peers.addresses,
            seeds: &self.config.settings.start_join_addrs,
            local: self.id(),
            cluster: self.cluster?,
            policy: self.config.settings.membership,
            gate: self.gate(),
            configuration: status.configuration,
            last_index: status.last_index,
            earlier_commit: status.earlier_commit,
            followers: &status.progress,
            gossip: self.gossip.members().map(|member| (member.id, member)).collect(),
            leaving,
            format: self.format,
            reachable_format: self.reachable_format,
            formats: self.peers.formats().collect(),
            outdated: self.peers.outdated().collect(),
            peer_infos: self.peers.all_info().chain([(self.id(), &self.peers.own_info)]).collect(),
        })
    }

    /// Returns whether the leader admits servers that it does not know by name or address. A member
    /// receives all keys, so access control closes this gate unless `open_joins` is set.
    fn gate(&self) -> JoinGate {
        if self.config.settings.membership.open_joins {
            JoinGate::Open
        } else if !self.is_current {
            JoinGate::Undecided
        } else if self.has_access_control {
            JoinGate::Closed
        } else {
            JoinGate::Open
        }
    }

    /// Proposes a membership change. Raft rejects it while another change is pending, and until the
    /// first entry of the term is committed, so the caller must retry.
    pub(super) fn propose(&mut self, MembershipProposal { target, reason }: MembershipProposal) {
        if self.may_propose && self.raft.propose_configuration(target.clone()).is_ok() {
            self.output.event(ReplicaEvent::MemberChangeProposed { target, reason });
        }
    }
}

//! Defines all that the life cycle sees of the replica, and the effects with which it changes the rest.

use std::collections::BTreeMap;

use super::admission::Change;
use super::view::{Gate, LeaveRequest, View};
use crate::gossip::Gossip;
use crate::raft::{self, Raft};
use crate::replica::action::Event;
use crate::replica::config::Config;
use crate::replica::context::Leadership;
use crate::replica::log::LogRequest;
use crate::replica::output::Output;
use crate::replica::peers::Peers;
use crate::types::{ClusterId, Configuration, Format, NodeId};

/// The parts that the replica lends to one call of its `Membership`, and the state of the others.
#[derive(Debug)]
pub(crate) struct Scope<'a, R> {
    pub(crate) config: &'a Config,
    pub(crate) leadership: &'a Leadership,
    pub(crate) raft: &'a mut Raft,
    pub(crate) gossip: &'a mut Gossip,
    pub(crate) peers: &'a mut Peers,
    pub(crate) output: &'a mut Output<R>,
    /// The cluster that this server has entered.
    pub(crate) cluster: Option<ClusterId>,
    /// The last configuration that was applied, and thus committed.
    pub(crate) applied: &'a Configuration,
    /// The format of the store.
    pub(crate) format: Format,
    /// Access control is on in the store.
    pub(crate) has_access_control: bool,
    /// The latest format to which the log may have an upgrade.
    pub(crate) reachable_format: Format,
    /// The server has applied the log that it has started with, and does not await the upgrade of its store.
    pub(crate) may_propose: bool,
    /// The server has caught up with some leader since its start.
    pub(crate) has_caught_up: bool,
    /// The server has caught up with the present leader.
    pub(crate) is_current: bool,
    /// The server has had no leader, and has reached no majority, for long.
    pub(crate) lacks_majority: bool,
    pub(crate) now_ms: u64,
    /// The replica executes these after the call, in order.
    pub(crate) effects: Vec<Effect>,
}

/// A change of a part that is not lent.
#[derive(Debug)]
pub(crate) enum Effect {
    /// Store a ballot, or the cluster id.
    Store(Box<LogRequest>),
    /// Let requests wait, because a cluster is about to begin.
    HoldRequests,
    /// Fail the waiting requests, because this server stops.
    FailRequests,
    /// Compare the stores of the members.
    CompareStores,
}

impl<R> Scope<'_, R> {
    /// Returns the id of this server.
    pub(super) fn id(&self) -> NodeId {
        self.leadership.local
    }

    pub(super) fn is_leader(&self) -> bool {
        self.leadership.is_local()
    }

    /// Returns whether this server's data can take the place of the files that it has quarantined.
    ///
    /// A learner's copy counts for no quorum, so the cluster may still need those files. A non-voter's never will, and
    /// it could not be forced while it heals.
    pub(super) fn has_new_copy(&self) -> bool {
        let is_non_voter = self.peers.is_non_voter(self.id(), self.applied);
        self.has_caught_up && (self.applied.voters.contains(&self.id()) || is_non_voter)
    }

    /// Returns the inputs of the policy, or `None` without a cluster.
    pub(super) fn view<'a>(
        &'a self,
        status: &'a raft::Status<'_>,
        leaving: &'a BTreeMap<NodeId, LeaveRequest>,
    ) -> Option<View<'a>> {
        Some(View {
            now_ms: self.now_ms,
            timing: *self.raft.timing(),
            led_since_ms: self.leadership.since_ms,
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
            profiles: self.peers.profiles().chain([(self.id(), &self.peers.own_profile)]).collect(),
        })
    }

    /// Returns the rule for unexpected servers.
    fn gate(&self) -> Gate {
        if self.config.settings.membership.open_joins {
            Gate::Open
        } else if !self.is_current {
            Gate::Undecided
        } else if self.has_access_control {
            Gate::Closed
        } else {
            Gate::Open
        }
    }

    /// Proposes a change of the members. Raft refuses it during another one, and until the term's first
    /// entry is committed, so the caller must try again.
    pub(super) fn propose(&mut self, Change { target, reason }: Change) {
        if self.may_propose && self.raft.propose_configuration(target.clone()).is_ok() {
            self.output.event(Event::Proposed { target, reason });
        }
    }
}

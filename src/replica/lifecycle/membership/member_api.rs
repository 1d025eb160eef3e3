//! Implements etcd's member API: builds the member list, and forwards add, update, promote and
//! remove requests to the leader.
//!
//! ```text
//!   any member ── MemberChange ──> leader: proposes it (`admission`), or sends it back with an error
//!   the member finds the change in its own log, or asks again
//! ```
//!
//! Each server sends its [`PeerInfo`], which includes its URLs, over every new link, so every
//! member has the URLs of the live servers. The leader records in the configuration those URLs that
//! cannot be derived from a member's addresses.
//!
//! A *node id* identifies a server in Raft, and a *member id* identifies it in etcd's API. They are
//! equal unless the server took a *reservation*: a member entry that was created for it before it
//! joined, for example by `MemberAdd`.

use std::collections::VecDeque;

use super::context::MembershipContext;
use super::leave::LeaveTracker;
use super::reconfiguration::admission::{MembershipRequest, admit};
use super::reconfiguration::rejection::MembershipRejection;
use super::reconfiguration::view::derive_peer_info;
use crate::prng::Prng;
use crate::replica::message::PeerMessage;
use crate::replica::peers::PeerTable;
use crate::types::{Configuration, MemberChange, MemberChangeError, MemberEntry, NodeId, PeerInfo};

/// The maximum number of rejections that are kept for the calls that wait for them.
const MAX_REJECTIONS: usize = 64;

/// Forwards requests of etcd's member API to the leader, and keeps the leader's rejections.
#[derive(Debug)]
pub(crate) struct MemberApiRequests {
    /// The member API requests that the leader has recently rejected, newest first. Each has the
    /// random number that identifies one attempt at the request, by which the waiting call finds
    /// its error.
    rejections: VecDeque<(u64, MemberChangeError)>,
    prng: Prng,
}

impl MemberApiRequests {
    pub(super) fn new(seed: u64) -> MemberApiRequests {
        MemberApiRequests { rejections: VecDeque::new(), prng: Prng::new(!seed) }
    }

    /// Returns an id for a new member.
    pub(crate) fn new_member_id(&mut self) -> u64 {
        self.prng.next_u64().max(1)
    }

    /// Sends `change` to the leader under a new attempt number. Sends nothing if no leader is
    /// known.
    pub(crate) fn request_change<R>(
        &mut self,
        change: &mut MemberChange,
        leave_tracker: &LeaveTracker,
        cx: &mut MembershipContext<'_, R>,
    ) {
        change.number = self.prng.next_u64();
        if let Some(leader) = cx.leadership.leader {
            self.send(leader, change.clone(), leave_tracker, cx);
        }
    }

    /// Returns the error with which the leader rejected the latest attempt at `change`, if it did.
    pub(super) fn rejection_of(&self, change: &MemberChange) -> Option<MemberChangeError> {
        let (_, rejection) = self.rejections.iter().find(|(number, _)| *number == change.number)?;
        Some(*rejection)
    }

    /// Handles a `MemberChange` message: a request if this server is the leader, or a rejected
    /// request that the leader has sent back.
    pub(super) fn handle_change<R>(
        &mut self,
        from: NodeId,
        change: MemberChange,
        leave_tracker: &LeaveTracker,
        cx: &mut MembershipContext<'_, R>,
    ) {
        if change.error.is_some() {
            self.rejections.truncate(MAX_REJECTIONS - 1);
            return self.rejections.push_front((change.number, change.error()));
        }

        let status = cx.raft.status();
        let is_free = cx.is_leader() && cx.is_current && !status.has_pending_change;
        let is_known = status.configuration.contains(from);
        if !is_free || !is_known || status.configuration.reflects_change(&change) {
            return;
        }

        let Some(view) = cx.view(&status, leave_tracker.leaving()) else { return };
        match admit(&view, &MembershipRequest::EtcdApi(&change)) {
            Ok(change) => cx.propose(change),
            Err(MembershipRejection::MemberIsLeader) => leave_tracker.transfer_if_leader(cx),
            Err(rejection) => {
                let rejection = Some(rejection.to_api_error().into());
                self.send(from, MemberChange { error: rejection, ..change }, leave_tracker, cx);
            }
        }
    }

    /// Sends `change` to the member `to`, or handles it at once if that is this server.
    fn send<R>(
        &mut self,
        to: NodeId,
        change: MemberChange,
        leave_tracker: &LeaveTracker,
        cx: &mut MembershipContext<'_, R>,
    ) {
        if to == cx.id() {
            self.handle_change(to, change, leave_tracker, cx);
        } else {
            cx.output.send(to, PeerMessage::Change(change));
        }
    }
}

/// Returns etcd's member list for a configuration, sorted by member id. It includes the entries
/// that are reserved for servers that have not joined yet.
pub(crate) fn member_entries(configuration: &Configuration, peers: &PeerTable) -> Vec<MemberEntry> {
    let Configuration { voters, learners, members, member_list, .. } = configuration;
    let taken = voters.iter().chain(learners).map(|&node| {
        let member_entry = member_list.entry_of(node);
        let peer_info = peers.info_or_own(node);
        let PeerInfo { peer_urls, client_urls, .. } = match (peer_info, member_entry) {
            (Some(peer_info), _) => peer_info.clone(),
            (None, Some(member_entry)) => {
                PeerInfo { client_urls: member_entry.client_urls.clone(), ..PeerInfo::default() }
            }
            (None, None) => derive_peer_info(&members[&node], &peers.own_info),
        };

        // A member that was added as a voter through `MemberAdd` is listed as a voter even while it
        // catches up as a learner. Such a member has a reserved member id, which differs from its
        // node id.
        let id = member_list.member_id(node);
        let is_catching_up = id == node.0 && !voters.contains(&node);
        MemberEntry {
            id,
            node: node.0,
            name: members[&node].name.clone(),
            peer_urls: member_entry
                .map_or(peer_urls, |member_entry| member_entry.peer_urls.clone()),
            advertised: Vec::new(),
            client_urls,
            is_learner: is_catching_up || member_list.awaits_promotion(node),
        }
    });

    let mut entries = Vec::from_iter(taken.chain(member_list.reservations().cloned()));
    entries.sort_by_key(|member_entry| member_entry.id);
    entries
}

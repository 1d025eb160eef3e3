//! Exchanges whole member tables over a stream (memberlist's push-pull), to join a cluster and to
//! repair missed updates. The receiver merges the request before it replies, so both nodes have the
//! same table afterwards.
//!
//! The exchange also detects a *duplicate*: a second process with this node's id, started from a
//! copy of its data directory. Each process sends its start time, and the one that started later
//! gets [`PacketError::Duplicate`].

use bytes::Bytes;

use crate::types::{ClusterId, NodeId};

use super::member::{GossipState, MemberUpdate, are_clusters_compatible};
use super::message::{PacketError, PushPullDirection, PushPullMessage, SenderIdentity};
use super::node::Gossip;
use super::wire::{self, GossipEncoder};

impl Gossip {
    /// Handles a push-pull request, and returns the reply to send on the same stream.
    ///
    /// If the sender has this node's id, the reply contains only this node's address and start
    /// time. From those, the sender determines whether it has dialed itself or a duplicate process,
    /// and which of the two processes started first.
    ///
    /// # Errors
    /// When the request is corrupt, has another version or cluster, or is a reply. It then has no
    /// effect, and the driver closes the stream.
    pub fn handle_push_pull_request(
        &mut self,
        bytes: &[u8],
        now_ms: u64,
    ) -> Result<Bytes, PacketError> {
        self.postpone_after_stall(now_ms);
        let PushPullMessage { direction, sender, updates } = wire::decode_push_pull(bytes)?;
        if direction == PushPullDirection::Reply {
            return Err(PacketError::Field("half of the exchange"));
        }

        if sender.id == self.config.identity.id {
            if let Some(at) = self.older_duplicate_addr(sender, &updates) {
                // The request says that another process with this node's id started first. This
                // node reports itself as a duplicate only on the evidence of a reply to its own
                // request, so send a request to that process's address.
                self.query_duplicate(at, now_ms);
            }
            return Ok(self.encode_identity(PushPullDirection::Reply, now_ms));
        }

        self.check_sender(sender)?;
        self.merge_all(updates, now_ms);
        Ok(self.encode_table(PushPullDirection::Reply, sender.cluster, now_ms))
    }

    /// Handles the reply to this node's push-pull request (an exchange of whole member tables), and
    /// merges the received table. Returns the node id and cluster of the sender.
    ///
    /// The table is not merged, and the returned cluster is `None`, in two cases. Either the sender
    /// has this node's id, for example because this node dialed its own address. Or neither node
    /// has a cluster yet, and this node is configured to join only an existing one.
    ///
    /// # Errors
    /// When the reply is corrupt, has another version or cluster, is a request, or comes from an
    /// older process with this node's identity. It then has no effect.
    pub fn handle_push_pull_reply(
        &mut self,
        bytes: &[u8],
        now_ms: u64,
    ) -> Result<(NodeId, Option<ClusterId>), PacketError> {
        self.postpone_after_stall(now_ms);
        let PushPullMessage { direction, sender, updates } = wire::decode_push_pull(bytes)?;
        if direction == PushPullDirection::Request {
            return Err(PacketError::Field("half of the exchange"));
        }

        if let Some(at) = self.older_duplicate_addr(sender, &updates) {
            return Err(PacketError::Duplicate { at });
        }

        match self.check_sender(sender) {
            Err(PacketError::Hidden | PacketError::OwnId) => return Ok((sender.id, None)),
            checked => checked?,
        }

        self.merge_all(updates, now_ms);
        Ok((sender.id, sender.cluster))
    }

    /// Sends a push-pull request to the address `to`, to find out whether the process there also
    /// runs with this node's identity.
    pub(super) fn query_duplicate(&mut self, to: String, now_ms: u64) {
        let request = self.encode_identity(PushPullDirection::Request, now_ms);
        self.outbox.queue_push_pull(to, request);
    }

    /// Returns a message with only this node's own entry, in which the incarnation number is the
    /// start time of this process. Two processes with the same node id exchange it to find out
    /// which of them started first.
    fn encode_identity(&self, direction: PushPullDirection, now_ms: u64) -> Bytes {
        let mut writer = GossipEncoder::push_pull(self.as_sender(), direction);
        let own = self.table.update_for(self.config.identity.id, now_ms);
        let incarnation = self.config.identity.incarnation;
        let fits = own.is_none_or(|own| writer.push(&MemberUpdate { incarnation, ..own }));
        assert!(fits, "one update fits into a message");
        writer.finish()
    }

    /// Returns the sender's address if it is another process with this node's identity, and started
    /// first.
    fn older_duplicate_addr(
        &self,
        sender: SenderIdentity,
        updates: &[MemberUpdate],
    ) -> Option<String> {
        let own = &self.config.identity;
        let update = updates.iter().find(|update| update.id == own.id && sender.id == own.id)?;
        if update.incarnation < own.incarnation { self.conflicting_addr(update) } else { None }
    }

    /// Returns the address in an update about this node, if that address differs from this node's
    /// own.
    ///
    /// Compares the advertised peer address first, and then the socket address: a cloned machine
    /// may advertise the same host name while it has another IP address.
    pub(super) fn conflicting_addr(&self, update: &MemberUpdate) -> Option<String> {
        let own = &self.config.identity;
        let other = &update.metadata;
        if other.peer_addr != own.peer_addr {
            Some(other.peer_addr.clone())
        } else if other.addr != own.addr {
            Some(other.addr.to_string())
        } else {
            None
        }
    }

    /// Schedules another exchange within a probe interval, after a request got no reply. If there
    /// is no other member, the driver must call [`join`](Gossip::join) again.
    pub fn push_pull_failed(&mut self, now_ms: u64) {
        self.postpone_after_stall(now_ms);
        let retry_ms = now_ms + self.config.probe_interval_ms;
        self.next_push_pull_ms = self.next_push_pull_ms.min(retry_ms);
    }

    /// Starts a push-pull exchange with the node at `to`; `cluster` is that node's cluster, if
    /// known.
    ///
    /// A hidden node (one that only joins an existing cluster, and has none yet) sends no updates.
    /// Otherwise the receiver would add it to its member table, and might bootstrap a new cluster
    /// with it.
    pub(super) fn request_push_pull(
        &mut self,
        to: String,
        cluster: Option<ClusterId>,
        now_ms: u64,
    ) {
        let request = if self.is_hidden() {
            GossipEncoder::push_pull(self.as_sender(), PushPullDirection::Request).finish()
        } else {
            self.encode_table(PushPullDirection::Request, cluster, now_ms)
        };
        self.outbox.queue_push_pull(to, request);
    }

    /// Exchanges tables with one random member.
    pub(super) fn push_pull_round(&mut self, now_ms: u64) {
        let candidates = self.table.other_ids(GossipState::is_live);
        for id in self.pick_random(candidates, 1) {
            let partner =
                self.table.get(id).map(|member| (member.peer_addr.clone(), member.cluster));
            let (to, cluster) = partner.expect("it was picked from the table");
            self.request_push_pull(to, cluster, now_ms);
        }
    }

    /// Encodes the member table as a push-pull message for a receiver in `cluster`. Members of
    /// other clusters are left out, so that clusters do not mix.
    fn encode_table(
        &self,
        direction: PushPullDirection,
        cluster: Option<ClusterId>,
        now_ms: u64,
    ) -> Bytes {
        let mut writer = GossipEncoder::push_pull(self.as_sender(), direction);
        for member in
            self.table.members().filter(|member| are_clusters_compatible(member.cluster, cluster))
        {
            if let Some(update) = self.table.update_for(member.id, now_ms) {
                let fits = writer.push(&update);
                assert!(fits, "a whole table fits into its message");
            }
        }
        writer.finish()
    }
}

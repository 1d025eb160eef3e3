//! Exchanges whole member tables over a stream (memberlist's push-pull), to join a cluster and to repair missed updates. The receiver merges the request before it replies, so both nodes have the same table afterwards.

use bytes::Bytes;

use crate::types::{ClusterId, NodeId};

use super::member::{State, Update, may_mix};
use super::message::{Half, PacketError, PushPull, Sender};
use super::node::Gossip;
use super::wire::{self, Writer};

impl Gossip {
    /// Handles a push-pull request, and returns the reply to send on the same stream.
    ///
    /// If the sender has this node's id, the reply contains only this node's address and start time. From those, the sender determines whether it has dialed itself or a duplicate process, and which of the two processes started first.
    ///
    /// # Errors
    /// When the request is corrupt, has another version or cluster, or is a reply. It then has no
    /// effect, and the driver closes the stream.
    pub fn push_pull_request(&mut self, bytes: &[u8], now_ms: u64) -> Result<Bytes, PacketError> {
        self.forgive_stall(now_ms);
        let PushPull { half, sender, updates } = wire::decode_push_pull(bytes)?;
        if half == Half::Reply {
            return Err(PacketError::Field("half of the exchange"));
        }

        if sender.id == self.config.identity.id {
            if let Some(at) = self.earlier_duplicate(sender, &updates) {
                // The request claims that the other process started first. Only a reply counts as proof of a duplicate, so send that process a request of our own.
                self.ask_duplicate(at, now_ms);
            }
            return Ok(self.introduction(Half::Reply, now_ms));
        }

        self.check_sender(sender)?;
        self.merge_all(updates, now_ms);
        Ok(self.whole_table(Half::Reply, sender.cluster, now_ms))
    }

    /// Handles the reply to this node's push-pull request. Returns the id and cluster of the sender, which is this node itself if it dialed its own address.
    ///
    /// # Errors
    /// When the reply is corrupt, has another version or cluster, is a request, or comes from an older process with this node's identity. It then has no effect.
    pub fn push_pull_reply(
        &mut self,
        bytes: &[u8],
        now_ms: u64,
    ) -> Result<(NodeId, Option<ClusterId>), PacketError> {
        self.forgive_stall(now_ms);
        let PushPull { half, sender, updates } = wire::decode_push_pull(bytes)?;
        if half == Half::Request {
            return Err(PacketError::Field("half of the exchange"));
        }

        if let Some(at) = self.earlier_duplicate(sender, &updates) {
            return Err(PacketError::Duplicate { at });
        }

        match self.check_sender(sender) {
            Err(PacketError::Hidden | PacketError::OwnId) => return Ok((sender.id, None)),
            checked => checked?,
        }

        self.merge_all(updates, now_ms);
        Ok((sender.id, sender.cluster))
    }

    /// Sends a push-pull request to the address `to`, to find out whether the process there also runs with this node's identity.
    pub(super) fn ask_duplicate(&mut self, to: String, now_ms: u64) {
        let request = self.introduction(Half::Request, now_ms);
        self.outbox.push_pull(to, request);
    }

    /// Returns a message with this node's address and first incarnation, which is its start time.
    fn introduction(&self, half: Half, now_ms: u64) -> Bytes {
        let mut writer = Writer::push_pull(self.as_sender(), half);
        let own = self.table.update(self.config.identity.id, now_ms);
        let incarnation = self.config.identity.incarnation;
        let fits = own.is_none_or(|own| writer.push(&Update { incarnation, ..own }));
        assert!(fits, "one update fits into a message");
        writer.finish()
    }

    /// Returns the sender's address if it is another process with this node's identity, and started first.
    fn earlier_duplicate(&self, sender: Sender, updates: &[Update]) -> Option<String> {
        let own = &self.config.identity;
        let update = updates.iter().find(|update| update.id == own.id && sender.id == own.id)?;
        self.elsewhere(update).filter(|_| update.incarnation < own.incarnation)
    }

    /// Returns the address in an update about this node, if that address differs from this node's own.
    ///
    /// Compares the advertised peer address first, and then the socket address: a cloned machine may advertise the same host name while it has another IP address.
    pub(super) fn elsewhere(&self, update: &Update) -> Option<String> {
        let own = &self.config.identity;
        let other = &update.metadata;
        let seen = || (other.addr != own.addr).then(|| other.addr.to_string());
        (other.peer_addr != own.peer_addr).then(|| other.peer_addr.clone()).or_else(seen)
    }

    /// Schedules another exchange within a probe interval, after a request got no reply. If there
    /// is no other member, the driver must call [`join`](Gossip::join) again.
    pub fn push_pull_failed(&mut self, now_ms: u64) {
        self.forgive_stall(now_ms);
        let retry_ms = now_ms + self.config.probe_interval_ms;
        self.next_push_pull_ms = self.next_push_pull_ms.min(retry_ms);
    }

    /// Starts a push-pull exchange with the node at `to`; `cluster` is that node's cluster, if known. A hidden node sends no updates, so that the receiver does not add it to its member table.
    pub(super) fn request_push_pull(
        &mut self,
        to: String,
        cluster: Option<ClusterId>,
        now_ms: u64,
    ) {
        let request = if self.is_hidden() {
            Writer::push_pull(self.as_sender(), Half::Request).finish()
        } else {
            self.whole_table(Half::Request, cluster, now_ms)
        };
        self.outbox.push_pull(to, request);
    }

    /// Exchanges tables with one random member.
    pub(super) fn push_pull_round(&mut self, now_ms: u64) {
        let candidates = self.table.others(State::is_live);
        for id in self.pick(candidates, 1) {
            let partner =
                self.table.get(id).map(|member| (member.peer_addr.clone(), member.cluster));
            let (to, cluster) = partner.expect("it was picked from the table");
            self.request_push_pull(to, cluster, now_ms);
        }
    }

    /// Returns a message with all updates that a member of `cluster` may receive.
    fn whole_table(&self, half: Half, cluster: Option<ClusterId>, now_ms: u64) -> Bytes {
        let mut writer = Writer::push_pull(self.as_sender(), half);
        for member in self.table.members().filter(|member| may_mix(member.cluster, cluster)) {
            if let Some(update) = self.table.update(member.id, now_ms) {
                let fits = writer.push(&update);
                assert!(fits, "a whole table fits into its message");
            }
        }
        writer.finish()
    }
}

//! Exchanges whole tables over a stream, to join a cluster and to repair missed updates. The
//! receiver merges the request before it replies, so both nodes have the same table afterwards.

use bytes::Bytes;

use crate::types::{ClusterId, NodeId};

use super::member::{State, Update, may_mix};
use super::message::{Half, PacketError, PushPull, Sender};
use super::node::Gossip;
use super::wire::{self, Writer};

impl Gossip {
    /// Handles a request from a stream. Returns the reply for the same stream. A sender with
    /// this node's identity also gets a reply, which tells it whether it has dialed itself, or which of
    /// the two started first.
    ///
    /// # Errors
    /// When the request is damaged, has another version or cluster, or is a reply. It then has no
    /// effect, and the driver closes the stream.
    pub fn push_pull_request(&mut self, bytes: &[u8], now_ms: u64) -> Result<Bytes, PacketError> {
        self.forgive_stall(now_ms);
        let PushPull { half, sender, updates } = wire::decode_push_pull(bytes)?;
        if half == Half::Reply {
            return Err(PacketError::Field("half of the exchange"));
        }
        if sender.id == self.config.identity.id {
            if let Some(at) = self.earlier_duplicate(sender, &updates) {
                // The request says that the other process started first. Only a reply proves it.
                self.ask_duplicate(at, now_ms);
            }
            return Ok(self.introduction(Half::Reply, now_ms));
        }
        self.check_sender(sender)?;
        self.merge_all(updates, now_ms);
        Ok(self.whole_table(Half::Reply, sender.cluster, now_ms))
    }

    /// Handles the reply to a request of this node. Returns the sender, which may be this node, and its cluster.
    ///
    /// # Errors
    /// When it is damaged, has another version or cluster, or is a request. It then has no effect.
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

    /// Asks the process at `to` whether it also runs with this node's identity.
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

    /// Returns the address in an update about this node, unless it is this node's. A copy of a machine
    /// may advertise the same name, and see another address behind it.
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

    /// Requests the table of the node at `to`; `cluster` is its cluster, if known.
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

//! Keeps one record for each other server: the state of its link, and what it has reported about
//! itself.
//!
//! The *link* to a peer is the connection that this server dials; the peer connects to this server
//! separately. *Peer info* is the message in which a server reports its settings and its state.
//!
//! A peer reports its latest data format once, when it connects. That may be before gossip has
//! discovered the peer, and the connection may outlast the peer's entry in gossip. So the record of
//! an *unknown peer*, which this server does not dial and gossip does not list, is dropped only
//! when there are too many.
//!
//! A release forms a cluster only with the one before it. A peer is *outdated* once it has reported
//! an older format or release generation. It then counts as disconnected, and only peer info is
//! exchanged with it, so it gets no entry and no vote. An upgraded process keeps its node id, and
//! its first peer info ends the rejection. Missing peer info alone does not make a peer outdated.

mod address_book;
mod clocks;
mod reports;
mod udp;
mod usage;

use std::collections::BTreeMap;

use bytes::Bytes;

pub(crate) use address_book::AddressBook;
pub use clocks::MAX_SKEW_MS;

use super::action::ReplicaAction;
use super::config::MAX_MEMBERS;
use super::message::{MemberCondition, PeerMessage};
use super::output::ReplicaOutput;
use super::report::MemberStatusReport;
use crate::raft::LeaderHealth;
use crate::types::{
    CertificateWarnings, Configuration, LogSpace, NodeId, PeerInfo, StoreFormat, addresses,
};
use reports::ReportRequests;
use udp::UdpWarning;
use usage::UsageReporting;

/// The most records that are kept for peers that this server does not dial and gossip does not
/// list.
const MAX_UNKNOWN_PEERS: usize = MAX_MEMBERS;
/// The time to wait after a peer has connected for its `PeerInfo` message, which would report a new
/// address. If none arrives, the peer is assumed to be at the address in the Raft configuration.
const PEER_INFO_WAIT_MS: u64 = 1_500;
/// The time after which a peer with too old a release counts as stopped, if its link is down and it
/// has not connected again. A running peer dials more often than this.
const OUTDATED_MS: u64 = 30_000;

/// The state of the link to one peer, and what the peer has reported about itself.
#[derive(Debug, Default)]
struct PeerRecord {
    /// The address at which the driver keeps a link to the peer.
    addr: Option<String>,
    /// Set while the link to the peer is up.
    is_link_up: bool,
    /// Set if the peer's release is too old to form a cluster with this one. The peer then counts
    /// as disconnected, and only `PeerInfo` messages are exchanged with it.
    is_outdated: bool,
    /// The latest data format that the peer supports.
    format: Option<StoreFormat>,
    /// The time at which the peer last connected to this server.
    linked_ms: u64,
    /// Set once [`PEER_INFO_WAIT_MS`] have passed since the peer connected. If it has reported no
    /// new address by then, it is assumed to be at the address in the Raft configuration.
    is_info_wait_over: bool,
    peer_info: Option<PeerInfo>,
    /// Set if the peer last reported the setting `non-voter`. Unlike `peer_info`, this is kept when
    /// the peer reconnects.
    is_non_voter: bool,
    /// The free space of the peer's log if it is short of space, and the time at which this report
    /// expires. A follower has this only for the leader, and infers it from the leader's
    /// rejections.
    log_space: Option<(LogSpace, u64)>,
    /// The peer's last status report, and the time of its arrival.
    report: Option<(MemberStatusReport, u64)>,
    condition: Option<MemberCondition>,
    /// The time at which the peer is next asked for a report, even if no client wants one.
    poll_at_ms: u64,
    /// The memory limit in the peer's last report. It is kept while the peer is down, because the
    /// peer must be able to load the history when it returns.
    max_memory_bytes: Option<usize>,
    /// Lower bounds, in ms, on how far the peer's clock is ahead of this server's, and how far it
    /// is behind.
    clock: Option<(u64, u64)>,
    /// Set if the peer's clock skew has been logged, and its end has not.
    is_skewed: bool,
    udp_warning: UdpWarning,
    /// The peer's last usage report, and the time of its arrival.
    usage: Option<(Bytes, u64)>,
}

impl PeerRecord {
    fn is_connected(&self) -> bool {
        self.is_link_up && !self.is_outdated
    }
}

/// The records of all peers.
#[derive(Debug)]
pub(crate) struct PeerTable {
    local: NodeId,
    /// This server's settings and state, such as its URLs and whether it is shutting down. They are
    /// sent to each peer on connecting, and again when they change.
    pub(crate) own_info: PeerInfo,
    records: BTreeMap<NodeId, PeerRecord>,
    /// Set if any peer may be short of log space. While it is false, the admission of a write skips
    /// the lookups.
    has_full_logs: bool,
    /// The Unix time, in ms, at which this server's monotonic clock was 0. Adding `now_ms` gives
    /// the current Unix time, which the members exchange to detect clock skew.
    epoch_ms: Option<u64>,
    /// The warnings about this server's own certificates, which it reports to its peers. `None`
    /// without TLS.
    pub(crate) own_certificates: Option<CertificateWarnings>,
    report_requests: ReportRequests,
    usage: UsageReporting,
    pub(crate) addresses: AddressBook,
}

impl PeerTable {
    pub(crate) fn new(local: NodeId, own_info: PeerInfo) -> PeerTable {
        PeerTable {
            local,
            own_info,
            records: BTreeMap::new(),
            has_full_logs: false,
            epoch_ms: None,
            own_certificates: None,
            report_requests: ReportRequests::default(),
            usage: UsageReporting::default(),
            addresses: AddressBook::default(),
        }
    }

    /// Returns the record of a peer, and creates it if there is none.
    fn record(&mut self, id: NodeId) -> &mut PeerRecord {
        self.records.entry(id).or_default()
    }

    fn ids(&self, is_wanted: fn(&PeerRecord) -> bool) -> impl Iterator<Item = NodeId> {
        self.records.iter().filter(move |(_, peer)| is_wanted(peer)).map(|(id, _)| *id)
    }

    /// Makes the driver keep links to exactly these peers, at these addresses.
    pub(crate) fn set_links<R>(
        &mut self,
        wanted: &BTreeMap<&NodeId, &String>,
        output: &mut ReplicaOutput<R>,
    ) {
        for (id, peer) in &mut self.records {
            if peer.addr.take_if(|_| !wanted.contains_key(id)).is_some() {
                output.push(ReplicaAction::RemovePeer { id: *id });
                peer.is_link_up = false;
                peer.peer_info = None;
            }
        }

        for (&&id, &addr) in wanted {
            let peer = self.record(id);
            if peer.addr.as_ref() != Some(addr) {
                peer.addr = Some(addr.clone());
                output.push(ReplicaAction::SetPeer { id, addr: addr.clone() });
            }
        }
    }

    /// Drops the oldest records of peers that this server does not dial and gossip does not list,
    /// if there are too many.
    pub(crate) fn forget_unknown_peers(&mut self, is_in_gossip: impl Fn(NodeId) -> bool) {
        if self.records.len() <= MAX_UNKNOWN_PEERS {
            return;
        }
        let unlinked = self.ids(|peer| peer.addr.is_none());
        let mut unknown_peers = Vec::from_iter(unlinked.filter(|id| !is_in_gossip(*id)));
        unknown_peers.sort_by_key(|id| self.records[id].linked_ms);
        for id in unknown_peers.iter().rev().skip(MAX_UNKNOWN_PEERS) {
            self.records.remove(id);
        }
    }

    /// Returns whether the driver keeps a link to a peer. It may be down.
    pub(crate) fn has_link(&self, id: NodeId) -> bool {
        self.records.get(&id).is_some_and(|peer| peer.addr.is_some())
    }

    /// Returns the peer that the driver dials at this address.
    pub(crate) fn linked_at(&self, addr: &str) -> Option<NodeId> {
        let (id, _) = self.records.iter().find(|(_, peer)| peer.addr.as_deref() == Some(addr))?;
        Some(*id)
    }

    /// Returns the peers to which the driver keeps a link.
    pub(crate) fn links(&self) -> impl Iterator<Item = NodeId> {
        self.ids(|peer| peer.addr.is_some())
    }

    /// Records that the link to a peer is up, or down.
    pub(crate) fn set_link_up(&mut self, id: NodeId, is_up: bool) {
        self.record(id).is_link_up = is_up;
    }

    pub(crate) fn is_connected(&self, id: NodeId) -> bool {
        self.records.get(&id).is_some_and(PeerRecord::is_connected)
    }

    /// Returns the address at which the link to a peer is up.
    pub(crate) fn connected_addr(&self, id: NodeId) -> Option<&str> {
        self.records.get(&id).filter(|peer| peer.is_connected())?.addr.as_deref()
    }

    /// Returns the peers whose link is up.
    pub(crate) fn connected(&self) -> impl Iterator<Item = NodeId> {
        self.ids(PeerRecord::is_connected)
    }

    /// Records that a peer has connected to this server. It may be a new process with other
    /// settings, so its earlier peer info and clock skew are discarded.
    pub(crate) fn peer_connected(&mut self, id: NodeId, latest: StoreFormat, now_ms: u64) {
        let peer = self.record(id);
        peer.format = Some(latest);
        peer.linked_ms = now_ms;
        peer.peer_info = None;
        peer.poll_at_ms = now_ms;
        peer.clock = None;
        peer.is_info_wait_over = false;
    }

    /// Sets `is_info_wait_over` for each peer that connected at least `PEER_INFO_WAIT_MS` ago, and
    /// so has had time to report a new address.
    pub(crate) fn expire_info_waits(&mut self, now_ms: u64) {
        for peer in self.records.values_mut().filter(|peer| peer.format.is_some()) {
            peer.is_info_wait_over = now_ms >= peer.linked_ms + PEER_INFO_WAIT_MS;
        }
    }

    /// Returns whether a peer has connected to this server, and has not reported within
    /// `PEER_INFO_WAIT_MS` that it has moved. The address in the Raft configuration is then assumed
    /// to be its current one, and safe to dial.
    pub(crate) fn has_dialed_from_logged_address(
        &self,
        id: NodeId,
        configuration: &Configuration,
    ) -> bool {
        let has_logged_address = |PeerInfo { peer_urls, .. }: &PeerInfo| {
            configuration
                .member_list
                .entry_of(id)
                .is_some_and(|entry| entry.advertised == *peer_urls)
                || addresses(peer_urls)
                    .any(|addr| !configuration.is_member_at_other_addr(id, &addr))
        };
        let peer = self.records.get(&id).filter(|peer| peer.is_info_wait_over);
        peer.is_some_and(|peer| peer.peer_info.as_ref().is_none_or(has_logged_address))
    }

    /// Returns whether another member has ever connected to this process. That shows that the
    /// members reach this process, and not another one from which its data directory was copied.
    pub(crate) fn is_dialed(&self, configuration: &Configuration) -> bool {
        self.other_members(configuration).any(|id| self.format_of(id).is_some())
    }

    /// Returns the latest data format that a peer supports, if it has reported one.
    pub(crate) fn format_of(&self, id: NodeId) -> Option<StoreFormat> {
        self.records.get(&id)?.format
    }

    /// Returns the latest supported data format of each peer that has reported one.
    pub(crate) fn formats(&self) -> impl Iterator<Item = (NodeId, StoreFormat)> {
        self.records.iter().filter_map(|(id, peer)| Some((*id, peer.format?)))
    }

    /// Records that a peer runs a release that is too old. Returns false if that was already
    /// recorded.
    pub(crate) fn mark_outdated(&mut self, id: NodeId) -> bool {
        !std::mem::replace(&mut self.record(id).is_outdated, true)
    }

    pub(crate) fn is_outdated(&self, id: NodeId) -> bool {
        self.records.get(&id).is_some_and(|peer| peer.is_outdated)
    }

    pub(crate) fn outdated(&self) -> impl Iterator<Item = NodeId> {
        self.ids(|peer| peer.is_outdated)
    }

    /// Forgets that a peer's release is too old, if its link is down and it has not connected for
    /// `OUTDATED_MS`, so that it has probably stopped. If it returns, it reports its release again.
    pub(crate) fn forget_outdated(&mut self, now_ms: u64) {
        for peer in self.records.values_mut() {
            peer.is_outdated &= peer.is_link_up || now_ms < peer.linked_ms + OUTDATED_MS;
        }
    }

    /// Returns whether `action` may be executed. A peer whose release is too old must get no
    /// message other than `PeerInfo`.
    pub(crate) fn allows(&self, action: &ReplicaAction) -> bool {
        let ReplicaAction::Send { to, message } = action else { return true };
        matches!(message, PeerMessage::PeerInfo(_)) || !self.is_outdated(*to)
    }

    /// Returns whether the link to a peer is up. Unlike `is_connected`, this includes a peer that
    /// is rejected because its release is too old.
    pub(crate) fn is_link_up(&self, id: NodeId) -> bool {
        self.records.get(&id).is_some_and(|peer| peer.is_link_up)
    }

    /// Returns the members of a configuration, without this server.
    pub(crate) fn other_members(
        &self,
        configuration: &Configuration,
    ) -> impl Iterator<Item = NodeId> {
        configuration.members.keys().copied().filter(|id| *id != self.local)
    }

    /// Records the settings and the state that a peer with a supported release has reported.
    pub(crate) fn info_received(&mut self, from: NodeId, peer_info: PeerInfo) {
        let peer = self.record(from);
        peer.is_outdated = false;
        peer.is_non_voter = peer_info.is_non_voter;
        peer.peer_info = Some(peer_info);
    }

    /// Returns the peer info that a peer has sent over its current connection.
    pub(crate) fn info_of(&self, id: NodeId) -> Option<&PeerInfo> {
        self.records.get(&id)?.peer_info.as_ref()
    }

    /// Returns the peer info of `id`, which may be this server.
    pub(crate) fn info_or_own(&self, id: NodeId) -> Option<&PeerInfo> {
        if id == self.local { Some(&self.own_info) } else { self.info_of(id) }
    }

    /// Returns whether a server has no vote, and is known to have the setting `non-voter`.
    pub(crate) fn is_non_voter(&self, id: NodeId, configuration: &Configuration) -> bool {
        let has_setting = if id == self.local {
            self.own_info.is_non_voter
        } else {
            self.records.get(&id).is_some_and(|peer| peer.is_non_voter)
        };
        has_setting && !configuration.is_voter(id)
    }

    /// Returns the time at which a peer last connected to this server.
    pub(crate) fn linked_ms(&self, id: NodeId) -> u64 {
        self.records.get(&id).map_or(0, |peer| peer.linked_ms)
    }

    /// Returns the peer info of all peers that have sent it.
    pub(crate) fn all_info(&self) -> impl Iterator<Item = (NodeId, &PeerInfo)> {
        self.records.iter().filter_map(|(id, peer)| Some((*id, peer.peer_info.as_ref()?)))
    }

    /// Returns whether a connected peer has asked to pause puts.
    pub(crate) fn pauses_puts(&self, id: NodeId) -> bool {
        self.info_of(id).is_some_and(|peer_info| peer_info.pauses_puts) && self.is_connected(id)
    }

    /// Records that the log of a peer is short of space. The record expires at `until_ms`.
    pub(crate) fn set_log_space(&mut self, id: NodeId, log_space: LogSpace, until_ms: u64) {
        if let Some(peer) = self.records.get_mut(&id).filter(|peer| peer.addr.is_some()) {
            peer.log_space = Some((log_space, until_ms));
            self.has_full_logs = true;
        }
    }

    /// Returns the free space in the log of a peer. Without a report, the peer is assumed to have
    /// enough.
    pub(crate) fn log_space_of(&self, id: NodeId) -> LogSpace {
        let record = if self.has_full_logs { self.records.get(&id) } else { None };
        record.and_then(|peer| peer.log_space).map_or(LogSpace::Enough, |(log_space, _)| log_space)
    }

    /// Returns how suitable a peer is as the next leader, according to its reports.
    pub(crate) fn leader_health_of(&self, id: NodeId) -> LeaderHealth {
        if self.info_of(id).is_some_and(|peer_info| peer_info.is_draining) {
            LeaderHealth::Stopping
        } else if self.log_space_of(id) < LogSpace::Enough || !self.is_connected(id) {
            LeaderHealth::Degraded
        } else if self.condition_of(id).is_some_and(|condition| condition.slow_disk_ms > 0) {
            LeaderHealth::SlowDisk
        } else {
            LeaderHealth::Healthy
        }
    }

    /// Drops the reports of full disks that were not repeated.
    pub(crate) fn expire_log_space_reports(&mut self, now_ms: u64) {
        self.has_full_logs = false;
        for peer in self.records.values_mut() {
            peer.log_space.take_if(|(_, until_ms)| now_ms >= *until_ms);
            self.has_full_logs |= peer.log_space.is_some();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set_links(peers: &mut PeerTable, ids: &[NodeId]) {
        let addr = "peer:8401".to_owned();
        peers.set_links(
            &ids.iter().map(|id| (id, &addr)).collect(),
            &mut ReplicaOutput::<()>::new(false),
        );
    }

    #[test]
    fn a_format_that_precedes_gossip_is_kept_across_links() {
        let mut peers = PeerTable::new(NodeId(1), PeerInfo::default());
        let id = NodeId(2);
        peers.peer_connected(id, StoreFormat::LATEST, 0);
        for links in [&[][..], &[id], &[]] {
            set_links(&mut peers, links);
            peers.forget_unknown_peers(|_| false);
            assert_eq!(peers.format_of(id), Some(StoreFormat::LATEST));
        }
    }

    #[test]
    fn an_outdated_peer_gets_only_peer_info_until_it_sends_its_own() {
        let mut peers = PeerTable::new(NodeId(1), PeerInfo::default());
        let id = NodeId(2);
        let allowed = |peers: &PeerTable| {
            [PeerMessage::PeerInfo(PeerInfo::default()), PeerMessage::ReportRequest]
                .map(|message| peers.allows(&ReplicaAction::Send { to: id, message }))
        };
        peers.set_link_up(id, true);
        assert_eq!(allowed(&peers), [true, true], "a missing profile proves nothing");

        assert!(peers.mark_outdated(id));
        peers.peer_connected(id, StoreFormat::LATEST, 0);
        peers.forget_outdated(OUTDATED_MS);
        assert_eq!((allowed(&peers), peers.is_connected(id)), ([true, false], false));

        peers.info_received(id, PeerInfo::default());
        assert_eq!((allowed(&peers), peers.is_connected(id)), ([true, true], true));
    }

    #[test]
    fn only_the_latest_unknown_peers_keep_their_records() {
        let mut peers = PeerTable::new(NodeId(1), PeerInfo::default());
        let member = NodeId(2);
        let gossiping = NodeId(3);
        [member, gossiping]
            .into_iter()
            .for_each(|id| peers.peer_connected(id, StoreFormat::LATEST, 0));
        set_links(&mut peers, &[member]);
        // Peers that connect later have lower ids, so that the order of ids does not decide.
        let unknown_peers = Vec::from_iter((10..1_000).rev().map(NodeId));
        for (now_ms, id) in (1..).zip(&unknown_peers) {
            peers.peer_connected(*id, StoreFormat::LATEST, now_ms);
            peers.forget_unknown_peers(|id| id == gossiping);
        }
        let latest = unknown_peers.iter().rev().take(MAX_UNKNOWN_PEERS);
        assert!(peers.records.keys().eq([&member, &gossiping].into_iter().chain(latest)));
    }
}

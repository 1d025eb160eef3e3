//! Asks the cluster whether a server with corrupt data may *heal*: move its files into a quarantine
//! directory, rejoin under a new id, and copy the data from the other members.
//!
//! The corrupt files may be the last copy of the data. So if no leader responds within
//! `heal-timeout`, the server gives up and changes nothing. Each response that the request is
//! pending, as while another member heals, restarts that timeout, up to twenty timeouts in all. A
//! server that has the address of no other member gives up after 2 s. A server whose address is not
//! known to lead to it may run on a copy of another member's directory. It first waits until
//! another server [reaches it](super::copy_status).
//!
//! A server that gives up exits with code 1 if it found the corruption at its start, and with 74 if
//! it found it later. It also exits with 74, and keeps its quarantined files, if the disk fills up
//! while it copies the data.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::address::AdvertisedAddress;
use super::table::StartOptions;
use crate::replica::config::{CopyStatus, MAX_MEMBERS};
use crate::replica::seeds::ResolvedSeeds;
use crate::storage::{ReadableMetadata, ServerIdentity};
use crate::types::{ClusterId, HealDecision, HealReply, HealRequest, NodeId, StoreFormat};

/// How long a server that has no address of another server waits for a member's gossip, before it
/// gives up healing.
const NO_PEERS_TIMEOUT_MS: u64 = 2_000;
/// A server with corrupt data waits `heal-timeout` for permission to rejoin, and restarts that
/// timeout whenever the leader answers that the request is pending. The total wait is limited to
/// this many timeouts.
const MAX_TIMEOUTS: u64 = 20;
/// The maximum number of addresses that the server learns from responses, and separately from
/// gossip.
const MAX_LEARNED_ADDRS: usize = 2 * MAX_MEMBERS;

/// Sends the heal request of a server with corrupt data, and retries until it is granted, rejected
/// or timed out.
#[derive(Debug, Default)]
pub(super) struct HealRequester {
    request: HealRequest,
    /// This server's own addresses, which it skips if they are among its seeds.
    own_addrs: [String; 2],
    /// The peer addresses of the other members, from the corrupt files and from responses.
    members: BTreeSet<String>,
    /// This server may run on a copy of a member's data directory, because its advertised address
    /// is not known to lead to this machine. Rejoining could then evict that member. So it sends no
    /// request until another server has reached it at that address.
    is_addr_unconfirmed: bool,
    /// The addresses from which gossip has arrived. For a server without seeds, they may be the
    /// only known peers.
    gossip_senders: BTreeSet<String>,
    /// The addresses with a request in flight.
    in_flight: BTreeSet<String>,
    /// This server knew no other server's address at its last attempt to send requests. It then
    /// gives up after `NO_PEERS_TIMEOUT_MS`, instead of waiting for the full timeout.
    is_alone: bool,
    /// The time of the first requests.
    began_ms: Option<u64>,
    timeout_ms: u64,
    /// The last time at which the leader answered that the request to rejoin is still pending, or
    /// else the time of the first request. The server gives up `timeout_ms` after this.
    pending_ms: u64,
    /// The reason that the last response gave for not granting the request.
    reason: Option<String>,
    /// The new identity once the leader has granted the request, or the reason for a final
    /// rejection.
    outcome: Option<Result<ServerIdentity, String>>,
}

impl HealRequester {
    /// Prepares the request with which a server with corrupt data asks to rejoin its cluster under
    /// the new id `node`. `remains` has the old ids and the Raft configuration, as far as they are
    /// still readable. The leader checks that `free_bytes` of disk space suffice to copy the data
    /// again.
    pub(super) fn new(
        node: NodeId,
        options: &StartOptions,
        advertised: &AdvertisedAddress,
        copy_status: CopyStatus,
        remains: ReadableMetadata,
        free_bytes: u64,
    ) -> Self {
        // If this server is at another address than its files record, it may run on a copy of a
        // member's data directory. Send the address from the settings then. With the recorded
        // address, the leader would take this server for that member.
        let has_moved = copy_status == CopyStatus::Moved;
        let server =
            options.to_member(if has_moved { &options.peers.addr } else { &advertised.addr });
        let listed = remains.node.filter(|id| remains.configuration.contains(*id));
        let is_elsewhere = listed
            .is_some_and(|id| remains.configuration.is_member_at_other_addr(id, &server.peer_addr));
        let members = remains.configuration.members.into_iter();
        let others = members.filter(|(id, _)| Some(*id) != remains.node);
        let members = BTreeSet::from_iter(others.map(|(_, member)| member.peer_addr));

        HealRequester {
            request: HealRequest {
                node: node.0,
                name: server.name.clone(),
                peer_addr: server.peer_addr.clone(),
                rpc_addr: server.rpc_addr.clone(),
                format: StoreFormat::LATEST.0.into(),
                free_bytes: free_bytes.saturating_add(remains.spare_bytes),
                cluster: remains.cluster.map(|cluster| cluster.map_or(0, |cluster| cluster.0)),
                old_node: remains.node.map(|node| node.0),
                is_at_listed_addr: listed.is_some() && !is_elsewhere,
                is_at_other_addr: is_elsewhere,
            },
            own_addrs: [server.peer_addr.clone(), options.addr.to_string()],
            is_addr_unconfirmed: copy_status == CopyStatus::Unproven && !members.is_empty(),
            members,
            timeout_ms: options.settings.heal_timeout_ms,
            ..HealRequester::default()
        }
    }

    /// Returns `host:port` of the known members.
    pub(super) fn members(&self) -> Vec<String> {
        self.members.iter().cloned().collect()
    }

    /// Records that another server has contacted this one. That shows that the advertised address
    /// leads here, and not to another machine with the same data, so this server may now ask to
    /// rejoin.
    pub(super) fn confirm_address(&mut self) {
        self.is_addr_unconfirmed = false;
    }

    /// Records the sender of a gossip packet as a server to ask.
    pub(super) fn record_gossip_sender(&mut self, addr: String) {
        self.confirm_address();
        if self.gossip_senders.len() < MAX_LEARNED_ADDRS {
            let is_new = self.gossip_senders.insert(addr);
            if is_new {
                self.is_alone = false;
            }
        }
    }

    /// Returns the heal requests to send, given the resolved addresses of the seeds and the
    /// members.
    pub(super) fn requests(&mut self, seeds: &ResolvedSeeds, now_ms: u64) -> Vec<(String, Bytes)> {
        let first_request_ms = *self.began_ms.get_or_insert(now_ms);
        self.pending_ms = self.pending_ms.max(first_request_ms);
        if self.is_addr_unconfirmed {
            return Vec::new();
        }

        let others = seeds
            .resolved
            .iter()
            .flatten()
            .chain(&self.gossip_senders)
            .filter(|addr| !self.own_addrs.contains(addr));
        self.is_alone = seeds.unresolved.is_empty() && others.clone().next().is_none();
        let idle = others.filter(|addr| self.in_flight.insert((*addr).clone()));
        idle.map(|addr| (addr.clone(), self.request.to_bytes())).collect()
    }

    /// Handles the response of the server at `from` to a heal request. `None` means that the
    /// request failed.
    pub(super) fn handle_response(&mut self, from: &str, reply: Option<Bytes>, now_ms: u64) {
        self.in_flight.remove(from);
        let Some(reply) = reply.and_then(|bytes| HealReply::from_bytes(&bytes)) else { return };
        let answer = reply.answer();
        let HealReply { reason, cluster, members, .. } = reply;
        self.members
            .extend(members.into_iter().take(MAX_LEARNED_ADDRS.saturating_sub(self.members.len())));

        match answer {
            HealDecision::Granted if cluster != 0 => {
                let node = NodeId(self.request.node);
                let cluster = Some(ClusterId(cluster));
                self.outcome = Some(Ok(ServerIdentity { node, cluster }));
            }
            HealDecision::Rejected => _ = self.outcome.get_or_insert(Err(reason)),
            HealDecision::Pending => {
                self.pending_ms = now_ms;
                self.reason = Some(reason);
            }
            HealDecision::Granted | HealDecision::Unconfirmed if reason.is_empty() => {}
            HealDecision::Granted | HealDecision::Unconfirmed => self.reason = Some(reason),
        }
    }

    /// Returns the new identity if the leader has granted the request, or the reason why the server
    /// cannot heal. Returns `None` while the request is undecided.
    pub(super) fn outcome(&self, now_ms: u64) -> Option<Result<ServerIdentity, String>> {
        let waited_ms = now_ms.saturating_sub(self.began_ms?);
        let is_late = now_ms.saturating_sub(self.pending_ms) >= self.timeout_ms
            || waited_ms / MAX_TIMEOUTS >= self.timeout_ms;
        if self.outcome.is_some() {
            self.outcome.clone()
        } else if self.is_addr_unconfirmed {
            let reason = "no member has reached this server, so it may be a copy; if it is none, give it seeds";
            is_late.then(|| Err(reason.to_owned()))
        } else if self.is_alone && (is_late || waited_ms >= NO_PEERS_TIMEOUT_MS) {
            Some(Err("this server knows no other member".to_owned()))
        } else {
            let last = self.reason.iter().map(|reason| format!("; the last answer: {reason}"));
            is_late.then(|| {
                Err(format!("no leader has confirmed a majority{}", last.collect::<String>()))
            })
        }
    }
}

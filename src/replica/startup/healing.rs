//! Asks the cluster whether a server with damaged data may quarantine it, and copy it from the others.
//!
//! The damaged files may be the last copy, so the server gives up, and changes nothing, if no leader answers
//! within `heal-timeout`. Each answer that the request is pending, as while another member heals, restarts
//! that time, up to twenty timeouts in all. A server that knows no other member gives up after 2 s.
//! One that may be a copy at the address of its original first waits until another server reaches it (`standing`).
//!
//! A server that gives up exits with 1 if it found the damage at its start, and with 74 if it found
//! it later. It also exits with 74, and keeps its quarantined files, if the disk fills during the
//! copy.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::address::Advertised;
use super::table::Intent;
use crate::replica::config::{MAX_MEMBERS, Standing};
use crate::replica::seeds::Seeds;
use crate::storage::{Identity, Remains};
use crate::types::{ClusterId, Format, HealAnswer, HealReply, HealRequest, NodeId};

/// The time for which a server that knows no other one waits for a member's gossip.
const ALONE_MS: u64 = 2_000;
/// A leader that works on a request extends its timeout, up to this many times as long.
const MAX_TIMEOUTS: u64 = 20;
/// The most addresses that a server learns from replies, and the most from gossip.
const MAX_LEARNED: usize = 2 * MAX_MEMBERS;

/// The request of a damaged server.
#[derive(Debug, Default)]
pub(super) struct HealRequester {
    request: HealRequest,
    /// The addresses at which this server would ask itself.
    local: [String; 2],
    members: BTreeSet<String>,
    /// The members must not be asked yet, because the advertised address may lead to another server.
    is_unproven: bool,
    /// The senders of gossip. They may be all that a server without seeds knows.
    heard: BTreeSet<String>,
    /// The servers whose reply is outstanding.
    asked: BTreeSet<String>,
    /// No other server was known at the last requests.
    is_alone: bool,
    /// The time of the first requests.
    began_ms: Option<u64>,
    timeout_ms: u64,
    /// The last time at which a leader worked on the request.
    pending_ms: u64,
    /// The reason in the last reply.
    reason: Option<String>,
    outcome: Option<Result<Identity, String>>,
}

impl HealRequester {
    /// Begins to ask for the return as `node`, whose disk has `free_bytes` beside the `remains`.
    pub(super) fn new(
        node: NodeId,
        intent: &Intent,
        advertised: &Advertised,
        standing: Standing,
        remains: Remains,
        free_bytes: u64,
    ) -> Self {
        // The leader would take a copy with the stored address for its original.
        let has_moved = standing == Standing::Moved;
        let server = intent.server(if has_moved { &intent.peers.addr } else { &advertised.addr });
        let listed = remains.node.filter(|id| remains.configuration.contains(*id));
        let is_elsewhere =
            listed.is_some_and(|id| remains.configuration.has_elsewhere(id, &server.peer_addr));
        let members = remains.configuration.members.into_iter();
        let others = members.filter(|(id, _)| Some(*id) != remains.node);
        let members = BTreeSet::from_iter(others.map(|(_, member)| member.peer_addr));
        HealRequester {
            request: HealRequest {
                node: node.0,
                name: server.name.clone(),
                peer_addr: server.peer_addr.clone(),
                rpc_addr: server.rpc_addr.clone(),
                format: Format::LATEST.0.into(),
                free_bytes: free_bytes.saturating_add(remains.spare_bytes),
                cluster: remains.cluster.map(|cluster| cluster.map_or(0, |cluster| cluster.0)),
                old_node: remains.node.map(|node| node.0),
                is_in_place: listed.is_some() && !is_elsewhere,
                is_elsewhere,
            },
            local: [server.peer_addr.clone(), intent.addr.to_string()],
            is_unproven: standing == Standing::Unproven && !members.is_empty(),
            members,
            timeout_ms: intent.settings.heal_timeout_ms,
            ..HealRequester::default()
        }
    }

    /// Returns `host:port` of the known members.
    pub(super) fn members(&self) -> Vec<String> {
        self.members.iter().cloned().collect()
    }

    /// Notes that another server has sent something to the address of this one.
    pub(super) fn reached(&mut self) {
        self.is_unproven = false;
    }

    /// Notes the sender of a gossip packet.
    pub(super) fn heard_from(&mut self, addr: String) {
        self.reached();
        if self.heard.len() < MAX_LEARNED {
            self.is_alone &= !self.heard.insert(addr);
        }
    }

    /// Returns the push-pulls to send, given the addresses of the seeds and the members.
    pub(super) fn requests(&mut self, seeds: &Seeds, now_ms: u64) -> Vec<(String, Bytes)> {
        self.pending_ms = self.pending_ms.max(*self.began_ms.get_or_insert(now_ms));
        if self.is_unproven {
            return Vec::new();
        }

        let others = seeds
            .resolved
            .iter()
            .flatten()
            .chain(&self.heard)
            .filter(|it| !self.local.contains(it));
        self.is_alone = seeds.unresolved.is_empty() && others.clone().next().is_none();
        let idle = others.filter(|addr| self.asked.insert((*addr).clone()));
        idle.map(|addr| (addr.clone(), self.request.to_bytes())).collect()
    }

    /// Handles the reply to a request, or `None` if it failed.
    pub(super) fn replied(&mut self, from: &str, reply: Option<Bytes>, now_ms: u64) {
        self.asked.remove(from);
        let Some(reply) = reply.and_then(|bytes| HealReply::from_bytes(&bytes)) else { return };
        let answer = reply.answer();
        let HealReply { reason, cluster, members, .. } = reply;
        self.members
            .extend(members.into_iter().take(MAX_LEARNED.saturating_sub(self.members.len())));
        match answer {
            HealAnswer::Granted if cluster != 0 => {
                let node = NodeId(self.request.node);
                let cluster = Some(ClusterId(cluster));
                self.outcome = Some(Ok(Identity { node, cluster }));
            }
            HealAnswer::Refused => _ = self.outcome.get_or_insert(Err(reason)),
            HealAnswer::Pending => (self.pending_ms, self.reason) = (now_ms, Some(reason)),
            HealAnswer::Granted | HealAnswer::Unconfirmed if reason.is_empty() => {}
            HealAnswer::Granted | HealAnswer::Unconfirmed => self.reason = Some(reason),
        }
    }

    /// Returns the identity with which the server may start afresh, or the reason why it may not.
    /// Returns `None` while that is open.
    pub(super) fn outcome(&self, now_ms: u64) -> Option<Result<Identity, String>> {
        let waited_ms = now_ms.saturating_sub(self.began_ms?);
        let is_late = now_ms.saturating_sub(self.pending_ms) >= self.timeout_ms
            || waited_ms / MAX_TIMEOUTS >= self.timeout_ms;
        if self.outcome.is_some() {
            self.outcome.clone()
        } else if self.is_unproven {
            let reason = "no member has reached this server, so it may be a copy; if it is none, give it seeds";
            is_late.then(|| Err(reason.to_owned()))
        } else if self.is_alone && (is_late || waited_ms >= ALONE_MS) {
            Some(Err("this server knows no other member".to_owned()))
        } else {
            let last = self.reason.iter().map(|reason| format!("; the last answer: {reason}"));
            is_late.then(|| {
                Err(format!("no leader has confirmed a majority{}", last.collect::<String>()))
            })
        }
    }
}

//! A simulated tool that manages the members as etcd's tools do: it lists them through a random
//! server, and asks that server for a change.
//!
//! The tool's list may be outdated, and its requests may get lost. It adds, promotes and updates
//! members, but the nemesis decides which running members are removed.
//!
//! With access control, the simulated operator also runs `mokv member add` for the servers that the
//! leader does not expect, whether or not the run has the tool.

use super::{SessionPhase, SimWorld, WorldEvent};
use crate::host::SimHost;
use crate::server::ProcessInput;
use mokv::replica::ClusterWaitReason;
use mokv::types::{MemberChange, MemberChangeKind, MemberEntry, NodeId, addresses};

/// The longest pause between two requests of the tool, in µs.
const MAX_PAUSE_US: u64 = 300_000;
/// The interval at which the operator looks for servers that the leader does not expect, in µs.
const ADMIT_INTERVAL_US: u64 = 1_000_000;

impl SimWorld {
    pub(super) fn on_member_tool_step(&mut self) {
        if self.invariants.is_unattended {
            return;
        }
        let after_us = 1 + self.prng.below(MAX_PAUSE_US);
        self.schedule(after_us, WorldEvent::MemberTool);

        let [via, subject] = [(); 2].map(|()| self.prng.below(self.hosts.len() as u64) as usize);
        let server = self.hosts[via]
            .server()
            .filter(|running| self.invariants.is_in_active_cluster(running.id));
        let Some(server) = server else { return };

        if let Some((kind, id, peer_urls)) =
            self.next_change_for(subject, &server.service.replica().member_entries())
        {
            if kind == MemberChangeKind::Promote {
                self.invariants.allow_promotion(id);
            } else if kind == MemberChangeKind::Remove {
                self.invariants.allow_removal(NodeId(id));
            }
            let change =
                MemberChange { kind: kind.into(), id, peer_urls, ..MemberChange::default() };
            self.send_input(via, ProcessInput::Change(Box::new(change)));
        }
    }

    /// Runs `mokv member add` for the servers that the leader rejects as unexpected. A server with
    /// corrupt data has no status to query, so it is added if it is down or starting and the member
    /// list lacks its name. A real operator would see that in its log.
    pub(super) fn admit_rejected(&mut self) {
        self.schedule(ADMIT_INTERVAL_US, WorldEvent::Admit);
        let Some(leader) = self.leader() else { return };
        let replica = self.hosts[leader].server().expect("it leads").service.replica();

        let is_rejected = |host: &&SimHost| match host.server() {
            Some(server) => {
                matches!(
                    server.service.replica().wait_reason(),
                    Some(ClusterWaitReason::Unexpected(_))
                )
            }
            None => {
                host.expected_recovery.is_some()
                    && !replica.servers().iter().any(|member| member.name == host.name())
            }
        };

        let has_access_control = replica.store().auth().is_enabled();
        let rejected = self
            .hosts
            .iter()
            .filter(|host| has_access_control && !host.is_retired)
            .filter(is_rejected);
        for url in Vec::from_iter(rejected.map(SimHost::peer_url)) {
            let kind = MemberChangeKind::AddVoter.into();
            let id = self.prng.next_u64();
            let change = MemberChange { kind, id, peer_urls: vec![url], ..MemberChange::default() };
            self.send_input(leader, ProcessInput::Change(Box::new(change)));
        }
    }

    /// Returns the next membership change that the tool should request for a machine, given the
    /// member list: its kind, the member id and the peer URLs.
    fn next_change_for(
        &mut self,
        host_id: usize,
        entries: &[MemberEntry],
    ) -> Option<(MemberChangeKind, u64, Vec<String>)> {
        let host = &self.hosts[host_id];
        let url = self.hosts[host_id].peer_url();
        let is_active = self.sessions.phase == SessionPhase::Active;
        // During the fault phase the tool often skips a due change, so that faults hit every
        // intermediate state.
        let mut draw_one_in = |one_in| is_active && self.prng.below(one_in) == 0;

        let by_node_id = entries.iter().find(|entry| Some(NodeId(entry.node)) == host.node_id);
        let by_address = entries
            .iter()
            .find(|entry| addresses(&entry.peer_urls).any(|addr| host.has_peer_addr(&addr)));

        match (by_node_id, by_address) {
            (Some(entry), None) if host.server().is_none() && (!is_active || draw_one_in(4)) => {
                Some((MemberChangeKind::Update, entry.id, vec![url]))
            }
            (Some(entry), _) if entry.is_learner && (!is_active || draw_one_in(4)) => {
                Some((MemberChangeKind::Promote, entry.id, Vec::new()))
            }
            (Some(entry), _) if draw_one_in(32) => {
                let alias = format!("https://{}.alias:{}", host.name(), entry.peer_urls.len());
                Some((MemberChangeKind::Update, entry.id, vec![url, alias]))
            }
            (None, Some(entry)) if entry.node == 0 && draw_one_in(32) => {
                Some((MemberChangeKind::Remove, entry.id, Vec::new()))
            }
            (None, None) if !host.is_retired && (!is_active || draw_one_in(2)) => {
                let kind = if self.prng.below(2) == 0 {
                    MemberChangeKind::AddVoter
                } else {
                    MemberChangeKind::AddLearner
                };
                Some((kind, self.prng.next_u64(), host.member_entry().peer_urls))
            }
            _ => None,
        }
    }

    /// Asks all servers to remove a member through etcd's `MemberRemove`. The member may still be
    /// running.
    pub(crate) fn remove_by_api(&mut self, node: NodeId) {
        for host_id in 0..self.hosts.len() {
            let Some(server) = self.hosts[host_id].server() else { continue };
            let kind = MemberChangeKind::Remove.into();
            let id = server.service.replica().member_id(node);
            self.send_input(
                host_id,
                ProcessInput::Change(Box::new(MemberChange {
                    kind,
                    id,
                    ..MemberChange::default()
                })),
            );
        }
    }
}

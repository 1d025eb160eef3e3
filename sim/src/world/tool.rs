//! A simulated tool that manages the members as etcd's tools do: it lists them through a random server, and asks that server for a change.
//!
//! The tool's list may be outdated, and its requests may get lost. It adds, promotes and updates members, but the nemesis decides which running members are removed.
//!
//! With access control, the simulated operator also runs `mokv member add` for the servers that the leader does not expect, whether or not the run has the tool.

use super::{Event, Phase, World};
use crate::host::Host;
use crate::server::Input;
use mokv::replica::Waiting;
use mokv::types::{ChangeKind, MemberChange, NodeId, Seat, addresses};

/// The longest pause between two requests of the tool, in µs.
const PAUSE_US: u64 = 300_000;
/// The interval at which the operator looks for servers that the leader does not expect, in µs.
const ADMIT_US: u64 = 1_000_000;

impl World {
    pub(super) fn tool_acts(&mut self) {
        if self.watch.is_unattended {
            return;
        }
        let after_us = 1 + self.prng.below(PAUSE_US);
        self.plan_event(after_us, Event::Tool);

        let [via, subject] = [(); 2].map(|()| self.prng.below(self.hosts.len() as u64) as usize);
        let server = self.hosts[via].server().filter(|it| self.watch.is_followed(it.id));
        let Some(server) = server else { return };

        if let Some((kind, id, peer_urls)) =
            self.change_for(subject, &server.service.replica().seats())
        {
            if kind == ChangeKind::Promote {
                self.watch.may_promote(id);
            } else if kind == ChangeKind::Remove {
                self.watch.may_go(NodeId(id));
            }
            let change =
                MemberChange { kind: kind.into(), id, peer_urls, ..MemberChange::default() };
            self.tell(via, Input::Change(Box::new(change)));
        }
    }

    /// Runs `mokv member add` for the servers that the leader rejects as unexpected. A server with corrupt data has no status to query, so it is added if it is down or starting and the member list lacks its name. A real operator would see that in its log.
    pub(super) fn admit_refused(&mut self) {
        self.plan_event(ADMIT_US, Event::Admit);
        let Some(leader) = self.leader() else { return };
        let replica = self.hosts[leader].server().expect("it leads").service.replica();

        let is_refused = |host: &&Host| match host.server() {
            Some(server) => {
                matches!(server.service.replica().waiting(), Some(Waiting::Unexpected(_)))
            }
            None => {
                host.lied.is_some()
                    && !replica.servers().iter().any(|member| member.name == host.name())
            }
        };

        let is_guarded = replica.store().auth().is_enabled();
        let refused =
            self.hosts.iter().filter(|host| is_guarded && !host.is_retired).filter(is_refused);
        for url in Vec::from_iter(refused.map(Host::peer_url)) {
            let kind = ChangeKind::AddVoter.into();
            let id = self.prng.next_u64();
            let change = MemberChange { kind, id, peer_urls: vec![url], ..MemberChange::default() };
            self.tell(leader, Input::Change(Box::new(change)));
        }
    }

    /// Returns the next membership change that the tool should request for a machine, given the member list: its kind, the member id and the peer URLs.
    fn change_for(&mut self, at: usize, seats: &[Seat]) -> Option<(ChangeKind, u64, Vec<String>)> {
        let host = &self.hosts[at];
        let url = self.hosts[at].peer_url();
        let is_active = self.sessions.phase == Phase::Active;
        // During the fault phase the tool often skips a due change, so that faults hit every intermediate state.
        let mut is_time = |one_in| is_active && self.prng.below(one_in) == 0;

        let own = seats.iter().find(|seat| Some(NodeId(seat.node)) == host.identity);
        let listed =
            seats.iter().find(|seat| addresses(&seat.peer_urls).any(|addr| host.is_called(&addr)));

        match (own, listed) {
            (Some(seat), None) if host.server().is_none() && (!is_active || is_time(4)) => {
                Some((ChangeKind::Update, seat.id, vec![url]))
            }
            (Some(seat), _) if seat.is_learner && (!is_active || is_time(4)) => {
                Some((ChangeKind::Promote, seat.id, Vec::new()))
            }
            (Some(seat), _) if is_time(32) => {
                let alias = format!("https://{}.alias:{}", host.name(), seat.peer_urls.len());
                Some((ChangeKind::Update, seat.id, vec![url, alias]))
            }
            (None, Some(seat)) if seat.node == 0 && is_time(32) => {
                Some((ChangeKind::Remove, seat.id, Vec::new()))
            }
            (None, None) if !host.is_retired && (!is_active || is_time(2)) => {
                let kind = if self.prng.below(2) == 0 {
                    ChangeKind::AddVoter
                } else {
                    ChangeKind::AddLearner
                };
                Some((kind, self.prng.next_u64(), host.seat().peer_urls))
            }
            _ => None,
        }
    }

    /// Asks all servers to remove a member through etcd's `MemberRemove`. The member may still be running.
    pub(crate) fn expel(&mut self, node: NodeId) {
        for at in 0..self.hosts.len() {
            let Some(server) = self.hosts[at].server() else { continue };
            let kind = ChangeKind::Remove.into();
            let id = server.service.replica().member_id(node);
            self.tell(
                at,
                Input::Change(Box::new(MemberChange { kind, id, ..MemberChange::default() })),
            );
        }
    }
}

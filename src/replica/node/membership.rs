//! Connects gossip to Raft: finds or creates a cluster, keeps peer links, proposes members.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::gossip::{self, State};
use crate::raft::{self, Raft};
use crate::replica::action::{Action, Event};
use crate::replica::log::LogRequest;
use crate::replica::membership::founding::{Choice, Electorate, Founding};
use crate::replica::membership::joining::{Bootstrap, DiscoveryView, Found};
use crate::replica::membership::policy::{Change, View, to_member};
use crate::replica::trace::Step;
use crate::replica::{Config, Replica};
use crate::types::{
    ClusterId, Configuration, Entry, HardState, Index, NodeId, Pledge, Seat, SnapshotMeta,
    Standing, Term,
};

/// The interval at which a server without a cluster, or that knows no living server, asks its
/// seeds.
const ASK_INTERVAL_MS: u64 = 500;
/// The interval at which a member asks the seeds that it does not know to be alive.
const REJOIN_INTERVAL_MS: u64 = 10_000;
/// The interval at which the leader notifies living servers that they were removed.
const NOTIFY_REMOVED_INTERVAL_MS: u64 = 1_000;

impl Config {
    /// Returns this server's part in the choice of a creator. `pledge` is the stored one.
    pub(crate) fn founding(&self, pledge: Option<Pledge>) -> Founding {
        let listed = if let Bootstrap::Majority(listed) = self.bootstrap { listed } else { 1 };
        let own = Standing { may_create: listed > 1 && !self.is_former_member, ..self.standing() };
        Founding::new(own, Electorate { listed, wait_ms: Founding::WAIT_MS }, pledge)
    }

    fn standing(&self) -> Standing {
        let gossip::Identity { id, name, peer_addr, .. } = self.gossip.identity.clone();
        Standing { node: id.0, name, peer_addr, ..Standing::default() }
    }
}

impl<R> Replica<R> {
    /// Returns the answer to a server that may create a cluster.
    pub(crate) fn standing_asked(&mut self, asker: &Standing, now_ms: u64) -> Bytes {
        if let Some(ClusterId(cluster)) = self.cluster {
            let (number, origin) = (asker.number, self.raft.configuration().roster.origin);
            let has_leader = self.leadership.leader.is_some();
            return Standing { number, origin, cluster, has_leader, ..self.config.standing() }
                .to_bytes();
        }
        let is_open = !self.joining.is_over && !self.config.is_former_member;
        let (answer, pledge) = self.founding.answer(asker, is_open, now_ms);
        self.log.queue.extend(pledge.map(LogRequest::Pledge));
        answer
    }

    /// Notes that the cluster id is durable. This server has entered the cluster. If it created the
    /// cluster, Raft restarts from its `first` entry.
    pub(crate) fn cluster_entered(
        &mut self,
        cluster: ClusterId,
        first: Option<(Entry, HardState)>,
        now_ms: u64,
    ) {
        assert!(self.cluster.is_none(), "a server enters only one cluster");
        self.cluster = Some(cluster);
        self.gossip.set_cluster(cluster);
        self.actions.push_back(Action::EnterCluster { cluster });
        self.await_founding(now_ms);
        if let Some((entry, hard_state)) = first {
            let snapshot = SnapshotMeta::default();
            let recovered = raft::Recovered {
                hard_state,
                snapshot,
                entries: vec![entry],
                ..Default::default()
            };
            let config = raft::Config { timing: *self.raft.timing(), ..self.config.raft.clone() };
            self.raft = Raft::new(config, recovered, now_ms);
        }
        self.refresh_links();
    }

    /// Executes the effects of gossip, and refreshes the peer links if a member changed.
    pub(crate) fn drain_gossip(&mut self) {
        let mut changed = false;
        while let Some(effect) = self.gossip.poll() {
            match effect {
                gossip::Effect::SendPacket { to, bytes } => {
                    self.actions.push_back(Action::SendPacket { to, bytes });
                }
                gossip::Effect::PushPull { to, bytes } => {
                    self.actions.push_back(Action::PushPull { to, bytes });
                }
                gossip::Effect::Changed(member) => {
                    changed = true;
                    self.report_namesake(&member);
                    let (name, id, state) = (member.name, member.id, member.state);
                    self.event(Event::Member { name, id, state });
                }
            }
        }
        if changed {
            self.refresh_links();
        }
    }

    /// Reports a living server with this server's name. One at the same address is its predecessor.
    fn report_namesake(&mut self, other: &gossip::Member) {
        let local = &self.config.gossip.identity;
        let is_other = other.id != self.id && other.peer_addr != local.peer_addr;
        if is_other && other.state == State::Alive && other.name == local.name {
            self.event(Event::Namesake { name: other.name.clone(), at: other.peer_addr.clone() });
        }
    }

    /// Continues the search for a cluster and for other servers.
    pub(crate) fn look_for_cluster(&mut self, now_ms: u64) {
        self.ask_seeds(now_ms);
        if self.cluster.is_some() || self.joining.is_over {
            return;
        }
        let mut view = self.view();
        if let Some(Choice::Create(founders)) = self.founding.choose(now_ms) {
            view.founders = Some(founders);
        } else if self.founding.stranger().is_some() {
            // A restored server is about to become the cluster.
            (view.seeds_answer, self.joining.started_ms) = (false, now_ms);
        }
        let questions = self.founding.questions(&self.joining.seeds, now_ms);
        self.actions
            .extend(questions.into_iter().map(|(to, bytes)| Action::PushPull { to, bytes }));
        if let Some(waiting) = self.joining.report_waiting(&view, now_ms) {
            self.event(Event::NoCluster(waiting));
        }
        let request = match self.joining.decide(&view, now_ms) {
            Some(Found::Enter(cluster)) => LogRequest::Enter(cluster, None),
            Some(Found::Create(founders)) => {
                let (entry, hard_state) = self.first_entry(founders);
                self.trace(|_| Step::Founding(hard_state, entry.clone()));
                LogRequest::Enter(self.config.fresh_cluster, Some((entry, hard_state)))
            }
            None => return,
        };
        self.log.queue.push_back(request);
    }

    fn view(&self) -> DiscoveryView {
        let searches =
            |member: &&gossip::Member| member.state == State::Alive && member.cluster.is_none();
        let searching: Vec<_> = self.gossip.members().filter(searches).collect();
        let searching_addrs: BTreeSet<_> =
            searching.iter().map(|member| &member.peer_addr).collect();
        let names: BTreeSet<_> = searching.iter().map(|member| &member.name).collect();
        DiscoveryView {
            clusters: self.gossip.members().filter_map(|member| member.cluster).collect(),
            has_replaced: searching_addrs.len() < searching.len(),
            has_namesakes: names.len() < searching.len(),
            searching: searching.into_iter().map(|member| member.id).collect(),
            seeds_answer: self.joining.seeds.are_all(|addr| self.is_alive_seed(addr)),
            founders: None,
        }
    }

    /// Returns whether the server that last answered at the address of a seed is alive.
    pub(crate) fn is_alive_seed(&self, addr: &str) -> bool {
        let server = self.joining.node_at(addr).and_then(|id| self.gossip.member(id));
        server.is_some_and(|server| server.state == State::Alive)
    }

    /// Asks the seeds and the configured members for others: often without a cluster or while
    /// gossip knows no living server, and rarely otherwise. If all servers restart during a
    /// partition, each side finds only its own servers, and must go on to find the other side.
    fn ask_seeds(&mut self, now_ms: u64) {
        let is_alone = self.cluster.is_none() || self.gossip.is_alone();
        let interval_ms = if is_alone { ASK_INTERVAL_MS } else { REJOIN_INTERVAL_MS };
        if self.asked_at_ms.is_some_and(|asked_at_ms| now_ms < asked_at_ms + interval_ms) {
            return;
        }
        self.asked_at_ms = Some(now_ms);
        let configuration = self.raft.configuration();
        let others = configuration.members.iter().filter(|(id, _)| **id != self.id);
        let members = others.map(|(_, member)| member.peer_addr.clone()).collect();
        self.actions.push_back(Action::ResolveSeeds { members });
    }

    /// Refreshes the peer links and drops expired requests to leave. The leader also proposes the
    /// next change of the members, if one is due.
    pub(crate) fn update_membership(&mut self, now_ms: u64) {
        self.refresh_links();
        self.leaving_members.retain(|_, request| now_ms < request.expires_ms);
        let status = self.raft.status();
        if !self.is_leader() || status.has_pending_change || status.configuration.is_joint() {
            return;
        }
        let Some(cluster) = self.cluster else { return };
        let view = self.policy_view(&status, cluster, now_ms);
        let conflicts = Vec::from_iter(view.name_conflicts().map(|it| (it.id, it.name.clone())));
        let too_old =
            Vec::from_iter(view.too_old().map(|(it, known)| (it.id, it.name.clone(), known)));
        let barred = Vec::from_iter(view.barred().map(|it| (it.id, it.name.clone())));
        let (required, change) = (view.required_format(), view.next_change());
        for (id, name) in conflicts {
            if self.reported_conflicts.insert(id) {
                self.event(Event::NameTaken { name, id });
            }
        }
        for (id, name) in barred {
            if self.reported_conflicts.insert(id) {
                self.event(Event::Barred(name));
            }
        }
        self.reported_too_old.retain(|id| too_old.iter().any(|(old, ..)| old == id));
        for (id, name, known) in too_old {
            if self.reported_too_old.insert(id) {
                self.event(Event::TooOld { name, known, required });
            }
        }
        if let Some(change) = change {
            self.propose_change(change);
        }
    }

    /// Returns the inputs of the policy on this leader.
    pub(crate) fn policy_view<'a>(
        &'a self,
        status: &'a raft::Status<'_>,
        cluster: ClusterId,
        now_ms: u64,
    ) -> View<'a> {
        View {
            now_ms,
            timing: *self.raft.timing(),
            local: self.id,
            cluster,
            policy: self.config.membership,
            configuration: status.configuration,
            last_index: status.last_index,
            followers: &status.progress,
            gossip: self.gossip.members().map(|member| (member.id, member)).collect(),
            leaving: &self.leaving_members,
            format: self.store.format(),
            reachable_format: self.reachable_format(),
            formats: &self.upkeep.formats,
            profiles: &self.seating.profiles,
        }
    }

    /// Proposes a change of the members. Raft refuses it during another one, and until the term's first
    /// entry is committed, so the caller must try again.
    pub(crate) fn propose_change(&mut self, Change { target, reason }: Change) {
        if self.raft.propose_configuration(target.clone()).is_ok() {
            self.event(Event::Proposed { target, reason });
        }
    }

    /// Notifies living servers that they were removed, if this server leads. No other server
    /// contacts one that crashed before it learned of its removal.
    pub(crate) fn notify_removed(&mut self, now_ms: u64) {
        if !self.is_leader() || now_ms < self.notify_removed_at_ms {
            return;
        }
        self.notify_removed_at_ms = now_ms + NOTIFY_REMOVED_INTERVAL_MS;
        let is_removed = |member: &&gossip::Member| {
            member.state == State::Alive && self.applied.configuration.has_removed(member.id)
        };
        let removed: Vec<NodeId> =
            self.gossip.members().filter(is_removed).map(|member| member.id).collect();
        for id in removed {
            self.send(id, self.removal_notice(id));
        }
    }

    /// Keeps links to all members of the configuration, and to all living servers of the cluster in
    /// gossip: a new server must answer a leader that is not in its log yet.
    pub(crate) fn refresh_links(&mut self) {
        let Some(cluster) = self.cluster else { return };
        let configuration = self.raft.configuration();
        let moved =
            configuration.roster.seats.iter().filter(|seat| seat.peer_urls != seat.advertised);
        let moved =
            Vec::from_iter(moved.filter_map(|seat| Some((NodeId(seat.node), seat.moved_to()?))));
        let mut wanted: BTreeMap<&NodeId, &String> =
            configuration.members.iter().map(|(id, member)| (id, &member.peer_addr)).collect();
        for member in self.gossip.members() {
            let is_wanted = member.state.is_live() || wanted.contains_key(&member.id);
            if member.cluster == Some(cluster) && is_wanted {
                wanted.insert(&member.id, &member.peer_addr);
            }
        }
        // `MemberUpdate` must not cut off a member that still answers at its old address.
        for (id, addr) in moved.iter().filter(|(id, _)| configuration.contains(*id)) {
            if !self.gossip.member(*id).is_some_and(|member| member.state.is_live()) {
                wanted.insert(id, addr);
            }
        }
        wanted.remove(&self.id);
        if wanted.iter().map(|(id, addr)| (*id, *addr)).eq(&self.links) {
            return;
        }
        let wanted: BTreeMap<NodeId, String> =
            wanted.into_iter().map(|(id, addr)| (*id, addr.clone())).collect();
        for id in self.links.keys().filter(|id| !wanted.contains_key(id)) {
            self.actions.push_back(Action::RemovePeer { id: *id });
            self.connected.remove(id);
            self.seating.profiles.remove(id);
        }
        for (id, addr) in wanted.iter().filter(|(id, addr)| self.links.get(id) != Some(addr)) {
            self.actions.push_back(Action::SetPeer { id: *id, addr: addr.clone() });
        }
        self.links = wanted;
    }

    /// Returns the first entry of a new cluster: a configuration with the founders as voters, and
    /// reservations for the absent servers of the list.
    fn first_entry(&mut self, founders: BTreeSet<NodeId>) -> (Entry, HardState) {
        let known = self.gossip.members().filter(|member| founders.contains(&member.id));
        let members = known.map(|member| (member.id, to_member(member))).collect();
        let mut configuration =
            Configuration { voters: founders, members, ..Configuration::default() };
        for seat in self.config.listed.clone() {
            if configuration.members.values().all(|member| member.name != seat.name) {
                configuration.roster.seats.push(Seat { id: self.new_member_id(), ..seat });
            }
        }
        let term = Term(1);
        (configuration.to_entry().seal(Index(1), term), HardState { term, vote: None })
    }
}

//! Drives a server's search for a cluster: gathers the inputs of the [join decision](super::joining), and executes its steps.

use super::copy::CopyHash;
use super::discovery::Discovery;
use super::electorate::Electorate;
use super::founding::{Founder, Founding, WAIT_MS};
use super::joining::{Evidence, SearchStep, next_step};
use super::newcomer::Newcomer;
use super::reminder::{PATIENCE_MS, Reminder};
use super::scope::{Effect, Scope};
use crate::gossip::State;
use crate::prng::Prng;
use crate::raft::Raft;
use crate::replica::action::{Action, Founded};
use crate::replica::config::{Bootstrap, Config};
use crate::replica::log::LogRequest;
use crate::replica::waiting::Waiting;
use crate::store::Store;
use crate::types::{Acceptor, ClusterId, RestoredCopy, Seat, ServerInfo, StateReply, StateRequest};

/// The state of a server without a cluster.
#[derive(Debug)]
pub(super) struct Search {
    since_ms: u64,
    /// A cluster that has dialed this server by its node id, and so has it in its configuration.
    pub(super) named_by: Option<ClusterId>,
    /// This server is restored, and has not found a majority for the bootstrap within the usual wait.
    pub(super) is_outnumbered: bool,
    pub(super) founding: Founding,
    hash: Option<CopyHash>,
}

impl Search {
    pub(super) fn new(
        own: &ServerInfo,
        acceptor: &Acceptor,
        config: &Config,
        raft: &Raft,
        now_ms: u64,
    ) -> Search {
        let founding = Founding::new(founder(own, config, raft), acceptor.clone());
        Search { since_ms: now_ms, named_by: None, is_outnumbered: false, founding, hash: None }
    }

    /// Hashes the next part of the restored data, if there is any.
    pub(super) fn hash_copy(&mut self, store: &mut Store, config: &Config) {
        if let Some(copy) = &mut self.founding.founder.copy
            && copy.state.is_none()
            && let Some(state) = self.hash.get_or_insert_with(|| CopyHash::new(store)).step(store)
        {
            copy.state = Some(state);
            self.hash = None;

            // The store is loaded now, so its access control is known. That is early enough, because this server starts no ballot before the hash is complete.
            self.founding.founder.guards_copy =
                store.auth().is_enabled() && !config.settings.membership.open_joins;
        }
    }

    pub(super) fn is_hashing(&self) -> bool {
        self.hash.is_some()
    }

    /// Returns the response to a state request, and persists any Paxos promise or acceptance that results from the request.
    pub(super) fn asked<R>(
        &mut self,
        request: &StateRequest,
        discovery: &mut Discovery,
        cx: &mut Scope<'_, R>,
    ) -> StateReply {
        let (reply, next) = self.founding.answer(request, discovery, cx.now_ms);
        if let Some(acceptor) = next {
            store_ballot(acceptor, cx);
        }
        reply
    }

    /// Takes the next step of the search, and sends the state requests that are due. Returns the cluster to enter once it is known.
    pub(super) fn advance<R>(
        &mut self,
        discovery: &mut Discovery,
        newcomer: &Newcomer,
        reminder: &mut Reminder,
        cx: &mut Scope<'_, R>,
    ) -> Option<Founded> {
        let evidence = self.evidence(discovery, newcomer, cx);
        match next_step(&mut self.founding, discovery, &evidence, cx.now_ms) {
            SearchStep::Enter(found) => {
                self.founding.withdraw();
                return Some(found);
            }
            SearchStep::Store(acceptor) => store_ballot(acceptor, cx),
            SearchStep::Wait(reason) => self.wait(reason, discovery, reminder, cx),
        }

        for (to, bytes) in self.founding.questions(discovery, &evidence.searching, cx.now_ms) {
            cx.output.push(Action::PushPull { to, bytes });
        }
        None
    }

    fn wait<R>(
        &mut self,
        reason: Waiting,
        discovery: &Discovery,
        reminder: &mut Reminder,
        cx: &mut Scope<'_, R>,
    ) {
        let wait_ms = self.founding.founder.wait_ms;
        self.is_outnumbered = matches!(reason, Waiting::RestoredMinority { .. })
            && cx.now_ms >= self.since_ms + wait_ms;

        // Clients may call as soon as the port is open. Queue their requests, because this server will probably bootstrap once it has finished listening.
        if reason == Waiting::Listening {
            cx.effects.push(Effect::HoldRequests);
        }

        let patience_ms = match reason {
            // Without seeds, no pending response could end the wait, so log the reason at once.
            _ if self.founding.founder.bootstrap_ban.as_ref() == Some(&reason)
                && !discovery.has_seeds() =>
            {
                0
            }
            // A proposer normally waits `wait_ms` for absent servers, so warn only after that.
            Waiting::Ballot => wait_ms + PATIENCE_MS,
            _ => PATIENCE_MS,
        };
        cx.output.extend(reminder.wait(reason, patience_ms, cx.now_ms).map(Action::Event));
    }

    fn evidence<R>(
        &self,
        discovery: &Discovery,
        newcomer: &Newcomer,
        cx: &Scope<'_, R>,
    ) -> Evidence {
        let living = cx.gossip.members().filter(|server| {
            server.state.is_live() && !discovery.has_heir(server.id, &server.peer_addr)
        });
        let searching = cx
            .gossip
            .members()
            .filter(|server| server.state == State::Alive && server.cluster.is_none());
        // Without seeds, accept an invitation only from a member that has a leader. This server could never detect that a leaderless cluster is lost, and would wait for it forever.
        let caller =
            newcomer.caller().filter(|caller| caller.has_leader() || discovery.has_seeds());

        Evidence {
            since_ms: self.since_ms,
            clusters: living
                .filter_map(|server| server.cluster)
                .chain(caller.and_then(ServerInfo::cluster))
                .collect(),
            named_by: self.named_by,
            searching: searching.map(|server| (server.id, server.peer_addr.clone())).collect(),
            claim: newcomer.claim(discovery, cx.now_ms),
            mismatch: newcomer.mismatch(),
        }
    }
}

/// Persists the Paxos acceptor state.
///
/// Once this server accepts an entry, other servers may choose it without this server learning of that. So in a migration, the guard file is written first: etcd must no longer start on this directory and help to thaw the cluster that the entry replaces.
fn store_ballot<R>(acceptor: Acceptor, cx: &mut Scope<'_, R>) {
    if acceptor.entry.is_some() && cx.config.start.restored.iter().any(|copy| copy.etcd_id != 0) {
        cx.output.push(Action::Guard);
    }
    cx.effects.push(Effect::Store(LogRequest::Ballot(acceptor).into()));
}

/// Derives the settings with which the server `own` takes part in a bootstrap.
fn founder(own: &ServerInfo, config: &Config, raft: &Raft) -> Founder {
    let mut prng = Prng::new(config.fresh_cluster.0);
    let restored = config.start.restored.clone().unwrap_or_default();
    let reserve = |seat: &Seat| Seat { id: prng.next_u64().max(1), ..seat.clone() };
    let (restores, seats) = match (restored.listed, config.bootstrap()) {
        _ if restored.is_forced => (Electorate::Answering, Vec::new()),
        (0, Bootstrap::Together(count)) => (Electorate::Expected(count), Vec::new()),
        (0, _) if config.listed.is_empty() => (Electorate::Expected(0), Vec::new()),
        (0, _) => (
            Electorate::Listed(config.listed.len() + 1),
            config.listed.iter().map(reserve).collect(),
        ),
        (count, _) => (
            Electorate::Listed(count),
            raft.configuration().roster.reservations().cloned().collect(),
        ),
    };

    let names = seats.iter().map(|seat| &seat.name).chain([&own.name]).cloned().collect();
    let copy = RestoredCopy {
        origin: restored.origin,
        state: None,
        list: if matches!(restores, Electorate::Listed(_)) { names } else { Vec::new() },
        etcd_id: (restored.etcd_id != 0).then_some(restored.etcd_id),
        seat: raft.configuration().roster.seat_of(own.id).cloned().map(Box::new),
    };
    Founder {
        own: own.clone(),
        copy: config.start.restored.is_some().then_some(copy),
        bootstrap: config.bootstrap(),
        is_non_voter: config.settings.non_voter && !restored.is_forced,
        bootstrap_ban: config.start.bootstrap_ban.clone(),
        guards_copy: false,
        restores: config.start.restored.is_some().then_some(restores),
        seats,
        // Restored data already has a cluster id on disk, which no other server has seen. Propose that id.
        cluster: config.gossip.identity.cluster.unwrap_or(config.fresh_cluster),
        wait_ms: WAIT_MS + restored.load_ms(),
        seed: prng.next_u64(),
    }
}

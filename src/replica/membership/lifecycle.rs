//! Follows a server from its search for a cluster to its removal.
//!
//! ```text
//!   Searching ──found──> Entering ──id is durable──> Member{healing} ──> Removed
//!                           |                           |
//!              a restored server restarts    without entry, snapshot or vote, it may
//!              as a member                   give the cluster up, and restart
//! ```
//!
//! Any state can stop, so that is no state. Raft knows whether a member votes.

use super::copy::CopyHash;
use super::discovery::Discovery;
use super::electorate::Electorate;
use super::founding::{Founder, Founding, WAIT_MS};
use super::joining::{DiscoveryView, Effect, Joining, heirs, is_lost};
use super::newcomer::Newcomer;
use crate::gossip::{self, Gossip, State};
use crate::prng::Prng;
use crate::raft::Raft;
use crate::replica::action::Ending;
use crate::replica::config::{Bootstrap, Config};
use crate::replica::seeds::Seeds;
use crate::replica::waiting::Waiting;
use crate::storage::Storage;
use crate::store::Store;
use crate::types::{Acceptor, ClusterId, Index, ListedMember, NodeId, Seat, Standing};

/// The interval at which a server without a cluster's data, or that knows no living server, asks its seeds.
const ASK_INTERVAL_MS: u64 = 500;
/// The interval at which a member asks the seeds that it does not know to be alive.
const REJOIN_INTERVAL_MS: u64 = 10_000;
/// The time for which the answers must show that a cluster is lost. Its members may be restarting.
const CONFIRM_MS: u64 = 3_000;
/// The bytes of a backup that a slow server loads in a millisecond. It does not answer meanwhile.
const LOADED_BYTES_PER_MS: u64 = 20 << 10;

/// The place of one server in the life cycle.
#[derive(Debug)]
pub(crate) struct Membership {
    /// The id, the name and the addresses of this server.
    own: Standing,
    lifecycle: Lifecycle,
    discovery: Discovery,
    newcomer: Newcomer,
    /// The last time when the seeds were resolved.
    asked_ms: Option<u64>,
    /// The data is a restored copy. Such a process never becomes a member.
    is_restored: bool,
}

#[derive(Debug)]
enum Lifecycle {
    Searching(Box<Search>),
    /// The server stores its choice. It answers others with its last state meanwhile.
    Entering(Box<Standing>),
    Member {
        cluster: ClusterId,
        /// Data of an earlier server is set aside.
        is_healing: bool,
        /// The time since when its cluster seems lost, if it has no entry, snapshot or vote.
        doubted_ms: Option<u64>,
    },
    Removed(ClusterId),
}

#[derive(Debug)]
struct Search {
    joining: Joining,
    founding: Founding,
    hash: Option<CopyHash>,
}

impl Membership {
    /// Continues from what `storage` and `raft` have recovered.
    pub(crate) fn new(config: &Config, storage: &Storage, raft: &Raft, now_ms: u64) -> Membership {
        let gossip::Identity { id, name, peer_addr, rpc_addr, .. } = config.gossip.identity.clone();
        let discovery = Discovery::new(id, peer_addr.clone());
        let own = Standing { node: id.0, name, peer_addr, rpc_addr, ..Standing::default() };
        let (is_healing, is_restored) = (config.is_healing, config.restored.is_some());
        let lifecycle = match config.cluster() {
            Some(cluster) => Lifecycle::Member { cluster, is_healing, doubted_ms: None },
            None => {
                let acceptor = storage.acceptor().clone();
                let founding = Founding::new(founder(&own, config, raft), acceptor);
                Lifecycle::Searching(
                    Search { joining: Joining::new(now_ms), founding, hash: None }.into(),
                )
            }
        };
        let newcomer = Newcomer::new(config);
        Membership { own, lifecycle, discovery, newcomer, asked_ms: None, is_restored }
    }

    /// Returns the cluster that this server has entered.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        match self.lifecycle {
            Lifecycle::Searching(_) | Lifecycle::Entering(_) => None,
            Lifecycle::Member { cluster, .. } | Lifecycle::Removed(cluster) => Some(cluster),
        }
    }

    /// Returns whether the data is a restored copy. Its Raft must not run.
    pub(crate) fn is_restored(&self) -> bool {
        self.is_restored
    }

    /// Returns whether this restored server has waited in vain for a majority.
    pub(crate) fn is_outnumbered(&self) -> bool {
        matches!(&self.lifecycle, Lifecycle::Searching(it) if it.joining.is_outnumbered)
    }

    /// Returns whether this server neither sends nor takes gossip.
    pub(crate) fn is_quiet(&self) -> bool {
        self.cluster().is_none() && self.newcomer.is_quiet(&self.discovery)
    }

    pub(crate) fn is_healing(&self) -> bool {
        matches!(self.lifecycle, Lifecycle::Member { is_healing: true, .. })
    }

    pub(crate) fn is_removed(&self) -> bool {
        matches!(self.lifecycle, Lifecycle::Removed(_))
    }

    /// Returns the reason why the search has not ended.
    pub(crate) fn waiting(&self) -> Option<&Waiting> {
        let Lifecycle::Searching(search) = &self.lifecycle else { return None };
        search.joining.waiting.as_ref()
    }

    /// Returns true if the seeds are to be resolved now: often without a cluster or while gossip knows no living
    /// server, and rarely otherwise. If all servers restart during a partition, each side finds only its own
    /// servers, and must go on to find the other side.
    pub(crate) fn resolves_seeds(&mut self, gossip: &Gossip, raft: &Raft, now_ms: u64) -> bool {
        let has_data = self.cluster().is_some() && !is_blank(raft);
        let interval_ms =
            if has_data && !gossip.is_alone() { REJOIN_INTERVAL_MS } else { ASK_INTERVAL_MS };
        let is_due = self.asked_ms.is_none_or(|asked_ms| now_ms >= asked_ms + interval_ms);
        if is_due {
            self.asked_ms = Some(now_ms);
        }
        is_due
    }

    /// Takes the addresses of the seeds, and gossips with those that may know further servers. Returns the
    /// seeds that a member asks for their [`Standing`]: the same, or all while it has no data.
    pub(crate) fn resolved(
        &mut self,
        seeds: Seeds,
        gossip: &mut Gossip,
        raft: &Raft,
        now_ms: u64,
    ) -> Vec<String> {
        self.discovery.resolved(seeds);
        let others = Vec::from_iter(self.discovery.others().cloned());
        let mut unknown = others.clone();
        unknown.retain(|addr| self.cluster().is_none() || !self.discovery.is_alive(addr, gossip));
        if !self.is_restored && !self.is_quiet() {
            gossip.join(&unknown, now_ms);
            let caller = self.newcomer.caller().filter(|_| gossip.is_alone());
            caller.inspect(|it| gossip.join(std::slice::from_ref(&it.peer_addr), now_ms));
        }
        let asked = if is_blank(raft) { &others } else { &unknown }.iter().collect();
        self.cluster().map(|_| self.discovery.poll.due(&asked, now_ms)).unwrap_or_default()
    }

    /// Notes that a member of `cluster` has dialed this server by its id.
    pub(crate) fn named_by(&mut self, cluster: ClusterId) {
        if let Lifecycle::Searching(search) = &mut self.lifecycle {
            search.joining.named_by = Some(cluster);
        }
    }

    /// Notes that a member of another cluster wants a link to this address.
    pub(crate) fn dialed(&mut self) {
        self.newcomer.dialed();
    }

    /// Notes that the server `node` at `from` has gossiped as a member of `cluster`, or of none.
    pub(crate) fn gossiped(&mut self, from: &str, node: NodeId, cluster: Option<ClusterId>) {
        self.discovery.gossiped(from, node, cluster);
    }

    /// Handles the answer of the server at `from`, or `None` if an exchange with it has failed.
    pub(crate) fn answered(&mut self, from: &str, mut answer: Option<Standing>, now_ms: u64) {
        let own = self.cluster();
        let foreign = answer.as_mut().filter(|it| Some(ClusterId(it.cluster)) != own);
        match (&mut self.lifecycle, foreign.filter(|it| !self.newcomer.accepts(from, it))) {
            (Lifecycle::Searching(_), Some(_)) => return self.discovery.ignore(from),
            (Lifecycle::Searching(search), None) => {
                search.founding.answered(from, answer.as_ref(), &self.discovery)
            }
            // A blank member must not take that cluster for the heir of its own.
            (_, Some(refuser)) => refuser.has_leader = false,
            (_, None) => {}
        }
        self.discovery.answered(from, answer, now_ms);
    }

    /// Returns the answer to the question of another server, and a state of the ballots that is to be stored.
    pub(crate) fn asked(
        &mut self,
        asker: &Standing,
        raft: &Raft,
        now_ms: u64,
    ) -> (Standing, Option<Acceptor>) {
        match &mut self.lifecycle {
            Lifecycle::Searching(search) => {
                self.newcomer.asked(asker, &self.discovery, now_ms);
                search.founding.answer(asker, &mut self.discovery, now_ms)
            }
            Lifecycle::Entering(last) => (Standing::clone(last), None),
            Lifecycle::Member { .. } | Lifecycle::Removed(_) => {
                let mut members = raft.configuration().members.iter();
                let has_namesake =
                    members.any(|(id, it)| it.name == asker.name && id.0 != asker.node);
                let mut predecessors = raft.configuration().roster.predecessors.iter().copied();
                let forces = predecessors.find(|it| it.cluster == asker.cluster);
                let (own, roster) = (self.standing(raft), &raft.configuration().roster);
                let is_reserved = roster.reservations().any(|it| it.id == asker.etcd_id);
                let etcd_id = if is_reserved && own.has_leader { asker.etcd_id } else { 0 };
                (Standing { has_namesake, forces, etcd_id, ..own }, None)
            }
        }
    }

    /// Returns the state of this member for others.
    pub(crate) fn standing(&self, raft: &Raft) -> Standing {
        let roster = &raft.configuration().roster;
        let cluster = self.cluster().map_or(0, |it| it.0);
        Standing {
            origin: roster.origin,
            cluster,
            sees_all: self.discovery.all_answer(|it| !it.has_data_of(cluster)),
            has_leader: raft.leadership().1.is_some(),
            is_blank: is_blank(raft),
            replaces: roster.predecessors.iter().map(|it| it.cluster).collect(),
            members: ListedMember::all(raft.configuration()),
            ..self.own.clone()
        }
    }

    /// Notes that the last [`Effect::Store`], or the state from [`asked`](Membership::asked), is durable.
    pub(crate) fn stored(&mut self, now_ms: u64) {
        if let Lifecycle::Searching(search) = &mut self.lifecycle {
            search.founding.stored(&mut self.discovery, now_ms);
        }
    }

    /// Notes that the last [`Effect::Enter`] is durable.
    pub(crate) fn entered(&mut self, cluster: ClusterId, is_healing: bool) {
        assert!(
            matches!(self.lifecycle, Lifecycle::Entering(_)),
            "a server enters only one cluster"
        );
        self.asked_ms = self.asked_ms.filter(|_| !self.is_quiet());
        self.lifecycle = Lifecycle::Member { cluster, is_healing, doubted_ms: None };
    }

    /// Ends the healing of this server. Returns false if there is none.
    pub(crate) fn healed(&mut self) -> bool {
        let Lifecycle::Member { is_healing, .. } = &mut self.lifecycle else { return false };
        std::mem::take(is_healing)
    }

    /// Notes that this server was removed from its cluster.
    pub(crate) fn remove(&mut self) {
        if let Some(cluster) = self.cluster() {
            self.lifecycle = Lifecycle::Removed(cluster);
        }
    }

    /// Hashes the next part of a restored copy, which must be loaded.
    pub(crate) fn hash_copy(&mut self, store: &mut Store) {
        if let Lifecycle::Searching(search) = &mut self.lifecycle
            && self.is_restored
            && search.founding.founder.own.state.is_none()
            && let Some(state) = search.hash.get_or_insert_with(|| CopyHash::new(store)).step(store)
        {
            (search.founding.founder.own.state, search.hash) = (Some(state), None);
        }
    }

    /// Returns whether parts of it are left.
    pub(crate) fn is_hashing(&self) -> bool {
        matches!(&self.lifecycle, Lifecycle::Searching(search) if search.hash.is_some())
    }

    /// Returns the steps that are due.
    pub(crate) fn advance(&mut self, gossip: &Gossip, raft: &Raft, now_ms: u64) -> Vec<Effect> {
        let discovery = &mut self.discovery;
        self.newcomer.tick(discovery, now_ms);
        match &mut self.lifecycle {
            Lifecycle::Searching(search) => {
                let Search { joining, founding, .. } = &mut **search;
                let view = view(gossip, discovery, &self.newcomer, now_ms);
                let effect = joining.advance(founding, discovery, &view, now_ms);
                if let Some(Effect::Enter(found)) = effect {
                    let last = Standing { is_candidate: false, ..founding.standing(discovery) };
                    self.lifecycle = Lifecycle::Entering(last.into());
                    return match self.is_restored {
                        true => vec![Effect::End(Ending::Founded(Box::new(found)))],
                        false => vec![Effect::Enter(found)],
                    };
                }
                let questions = founding.questions(discovery, &view.searching, now_ms);
                questions.into_iter().map(|(to, it)| Effect::Ask(to, it)).chain(effect).collect()
            }
            Lifecycle::Member { cluster, doubted_ms, .. } => {
                let is_unbound = is_blank(raft) && raft.leadership().1.is_none();
                let is_doubted = is_unbound && is_lost(*cluster, discovery);
                *doubted_ms = is_doubted.then(|| doubted_ms.unwrap_or(now_ms));
                let is_sure = |ms| now_ms >= ms + CONFIRM_MS && discovery.poll.is_newer_than(ms);
                if !doubted_ms.is_some_and(is_sure) {
                    return Vec::new();
                }
                let mut heirs = heirs(*cluster, discovery);
                let next = heirs.pop_first();
                if !heirs.is_empty() {
                    return Vec::new();
                }
                self.lifecycle = Lifecycle::Entering(self.standing(raft).into());
                vec![Effect::End(Ending::Blank(next))]
            }
            Lifecycle::Entering(_) | Lifecycle::Removed(_) => Vec::new(),
        }
    }
}

/// Returns the settings of the server `own` for the ballots.
fn founder(own: &Standing, config: &Config, raft: &Raft) -> Founder {
    let mut prng = Prng::new(config.fresh_cluster.0);
    let restored = config.restored.clone().unwrap_or_default();
    let reserve = |seat: &Seat| Seat { id: prng.next_u64().max(1), ..seat.clone() };
    let (restores, seats) = match (restored.listed, config.bootstrap) {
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
    let restores = config.restored.is_some().then_some(restores);
    let names = seats.iter().map(|seat| &seat.name).chain([&own.name]).cloned();
    let list = names.filter(|_| matches!(restores, Some(Electorate::Listed(_)))).collect();
    let seat = raft.configuration().roster.seat_of(NodeId(own.node)).cloned().map(Box::new);
    Founder {
        own: Standing {
            origin: restored.origin,
            list,
            etcd_id: restored.etcd_id,
            seat,
            ..own.clone()
        },
        bootstrap: config.bootstrap,
        is_former_member: config.is_former_member,
        restores,
        seats,
        // A restored copy has a cluster of its own on disk, which no other server knows.
        cluster: config.gossip.identity.cluster.unwrap_or(config.fresh_cluster),
        wait_ms: WAIT_MS + restored.bytes / LOADED_BYTES_PER_MS,
        seed: prng.next_u64(),
    }
}

/// Returns whether a server has no entry, snapshot or vote.
pub(super) fn is_blank(raft: &Raft) -> bool {
    let outline = raft.outline();
    outline.last.index == Index(0) && outline.hard_state.vote.is_none() && !raft.is_installing()
}

fn view(gossip: &Gossip, discovery: &Discovery, newcomer: &Newcomer, now_ms: u64) -> DiscoveryView {
    let searching = gossip.members().filter(|it| it.state == State::Alive && it.cluster.is_none());
    let is_living =
        |it: &&gossip::Member| it.state.is_live() && !discovery.has_heir(it.id.0, &it.peer_addr);
    let gossiped = gossip.members().filter(is_living).filter_map(|it| it.cluster);
    // Without seeds, a server could never give up a cluster that does not return.
    let caller = newcomer.caller().filter(|it| it.has_leader || discovery.has_seeds());
    DiscoveryView {
        clusters: gossiped.chain(caller.map(|it| ClusterId(it.cluster))).collect(),
        obstacle: newcomer.obstacle(discovery, now_ms),
        refuser: newcomer.refuser(),
        searching: searching.map(|member| (member.id.0, member.peer_addr.clone())).collect(),
        seeds_answer: discovery.seeds.are_all(|addr| discovery.is_alive(addr, gossip)),
    }
}

//! Lets servers agree on the id and the first entry of a new cluster: single-decree Paxos (Lamport, "Paxos
//! Made Simple") over push-pulls.
//!
//! ```text
//!   candidate: the least id with enough servers           each other server
//!   stores a promise for its new ballot
//!   Standing(promised) ─────────────────────────────────> stores that promise, unless it has a later one
//!             <────────────────────────────────────────── Standing(promised, accepted)
//!   with a quorum: accepts the entry of the latest ballot among them, or a new one that names them as voters
//!   Standing(accepted) ─────────────────────────────────> stores that entry, unless it has a later promise
//!             <─────────────────────────────────────────> each server that sees a quorum with it enters the cluster
//! ```
//!
//! Every message is the durable state of its sender. So a lost one needs no handling, and a candidate that
//! restarts continues its ballot. If it stays away, the next one completes its entry or replaces it. No server
//! has a cluster before that is chosen. Clocks only decide who tries, and when.
//!
//! Restored copies take part in the same way, together with empty servers. Their entry names the state of the
//! candidate's copy. It is chosen only once a voter with that state has accepted it, so the data reaches the
//! cluster. Entries of different origins do not compete: a restore replaces any other cluster.
//!
//! Restored founders vote from the first entry. One with another state, or none, gets the snapshot from
//! the leader before it acknowledges anything.
//!
//! The copy of a frozen etcd counts only copies of its origin. A majority of those proves that etcd has
//! committed no thaw since. Other servers neither help nor block it, and take their reserved seats later.
//!
//! # Lost disks
//! A server that lost its disk has a new id, and has forgotten its promises. It does not count for an entry that
//! names its predecessor, unless the whole electorate is present. An entry that has lost too many voters for a
//! majority is dropped. If the disks of founders that have entered the cluster are lost, and the other members
//! cannot be reached, nothing prevents a second cluster.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};

use super::discovery::Discovery;
use super::electorate::{Census, Electorate, Servers};
use crate::prng::Prng;
use crate::replica::config::{Bootstrap, MAX_MEMBERS};
use crate::replica::waiting::Waiting;
use crate::types::{
    Acceptor, Ballot, ClusterId, Configuration, FirstEntry, NodeId, Roster, Seat, Standing,
};

/// The time for which a candidate waits for absent servers, unless they have much to load.
pub(super) const WAIT_MS: u64 = 5_000;
/// The time after which a server whose write is not durable stops taking part.
const STALLED_MS: u64 = 30_000;
/// A candidate pauses at most this long after its first ballot. Each further one doubles that.
const BACKOFF_MS: u64 = 100;
const MAX_DOUBLINGS: u32 = 7;
/// The most servers that are asked because they have asked this one.
const MAX_LEARNED: usize = 2 * MAX_MEMBERS;

/// The settings of a founder.
#[derive(Clone, Debug)]
pub(super) struct Founder {
    /// The id, name and addresses of this server, and the origin of its copy.
    pub(super) own: Standing,
    pub(super) bootstrap: Bootstrap,
    /// Its data directory has belonged to a cluster, so it founds no empty one.
    pub(super) is_former_member: bool,
    /// The electorate of a restored copy.
    pub(super) restores: Option<Electorate>,
    /// The other listed members. Those that are no founders keep these reservations.
    pub(super) seats: Vec<Seat>,
    /// The cluster id of its first proposal.
    pub(super) cluster: ClusterId,
    /// The time for which it waits for absent servers.
    pub(super) wait_ms: u64,
    pub(super) seed: u64,
}

/// The next step of a founder.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Store this state, then call [`Founding::stored`].
    Store(Acceptor),
    /// This entry is chosen.
    Chosen(FirstEntry),
    /// Nothing is to be done now.
    Wait(Waiting),
}

/// One server's part in the ballots.
#[derive(Debug)]
pub(super) struct Founding {
    pub(super) founder: Founder,
    /// The durable state.
    acceptor: Acceptor,
    /// The state that is being stored, and the time when that began.
    storing: Option<(Acceptor, u64)>,
    /// The addresses of the servers that have asked this one, by id.
    learned: BTreeMap<u64, String>,
    /// Another server has this one as a seed.
    is_seed: bool,
    /// The name of a restored server that this empty one has heard of. It is never forgotten, because that
    /// server does not answer while it restarts.
    restored: Option<String>,
    is_candidate: bool,
    /// The time since when this server is the least candidate.
    leads_since_ms: Option<u64>,
    /// The number of ballots that this process has begun.
    ballots: u32,
    next_ballot_ms: u64,
    prng: Prng,
}

impl Founding {
    /// Continues from the stored `acceptor`.
    pub(super) fn new(founder: Founder, acceptor: Acceptor) -> Founding {
        let restored = acceptor.entry.as_ref().filter(|entry| entry.origin != 0).map(|entry| {
            let mut members = entry.configuration().members;
            let candidate = members.remove(&NodeId(acceptor.accepted.node));
            candidate.map(|member| member.name).unwrap_or_default()
        });
        Founding {
            acceptor,
            storing: None,
            learned: BTreeMap::new(),
            is_seed: false,
            restored,
            is_candidate: false,
            leads_since_ms: None,
            ballots: 0,
            next_ballot_ms: 0,
            prng: Prng::new(founder.seed),
            founder,
        }
    }

    /// Returns the entry that this server has accepted last.
    pub(super) fn accepted(&self) -> Option<&FirstEntry> {
        self.acceptor.entry.as_ref()
    }

    /// Returns the state of this server for others.
    pub(super) fn standing(&self, discovery: &Discovery) -> Standing {
        Standing {
            acceptor: Some(self.acceptor.clone()),
            is_candidate: self.is_candidate,
            sees_all: discovery.all_answer(|_| true),
            ..self.founder.own.clone()
        }
    }

    /// Returns the push-pulls that are due. `gossiped` has the addresses of further servers without a cluster.
    pub(super) fn questions(
        &self,
        discovery: &mut Discovery,
        gossiped: &BTreeMap<u64, String>,
        now_ms: u64,
    ) -> Vec<(String, Bytes)> {
        let seeds: BTreeSet<_> = discovery.others().cloned().collect();
        let seeded = seeds.iter().filter_map(|addr| Some(discovery.poll.at(addr)?.node));
        let seeded: BTreeSet<_> = seeded.chain([self.founder.own.node]).collect();
        let others = self.learned.iter().chain(gossiped).filter(|(id, _)| !seeded.contains(id));
        let addrs = others.map(|(_, addr)| addr).chain(&seeds).collect();
        let (due, own) = (discovery.poll.due(&addrs, now_ms), self.standing(discovery));
        let ask = |addr: String| {
            let question = Standing { asks_seed: seeds.contains(&addr), ..own.clone() };
            (addr, question.to_bytes())
        };
        due.into_iter().map(ask).collect()
    }

    /// Returns the answer to a question, and a state that is to be stored.
    pub(super) fn answer(
        &mut self,
        asker: &Standing,
        discovery: &mut Discovery,
        now_ms: u64,
    ) -> (Standing, Option<Acceptor>) {
        let is_other = asker.node != self.founder.own.node;
        if is_other && asker.cluster == 0 {
            self.heard(asker);
            discovery.poll.overheard(asker);
            self.is_seed |= asker.asks_seed;
            self.learned.retain(|id, addr| *id == asker.node || *addr != asker.peer_addr);
            if self.learned.len() < MAX_LEARNED
                && self.learned.insert(asker.node, asker.peer_addr.clone()).is_none()
            {
                discovery.poll.hurry(now_ms);
            }
        }
        let consents = is_other && self.consents(asker, discovery, now_ms);
        let asked = asker.acceptor.as_ref().filter(|it| consents && it.promised.node == asker.node);
        let asked = asked.filter(|it| it.promised >= self.acceptor.promised);
        let next = asked.map(|asked| match asked.accepted == asked.promised {
            true => asked.clone(),
            false => Acceptor { promised: asked.promised, ..self.acceptor.clone() },
        });
        let is_new = |next: &Acceptor| {
            (next.promised, next.accepted) != (self.acceptor.promised, self.acceptor.accepted)
        };
        let next = next.filter(|next| is_new(next) && self.storing.is_none());
        self.storing = self.storing.take().or(next.clone().map(|next| (next, now_ms)));
        (Standing { consents, ..self.standing(discovery) }, next)
    }

    /// Handles the answer of the server at `from`, or `None` if an exchange with it has failed.
    pub(super) fn answered(&mut self, from: &str, answer: Option<&Standing>, known: &Discovery) {
        match answer {
            Some(answer) => self.heard(answer),
            // A server that still runs asks again.
            None => self.learned.retain(|_, addr| addr != from || known.poll.at(from).is_some()),
        }
    }

    /// Notes that the last state that was to be stored is durable.
    pub(super) fn stored(&mut self, discovery: &mut Discovery, now_ms: u64) {
        (self.acceptor, _) = self.storing.take().expect("a state is being stored");
        discovery.poll.hurry(now_ms);
    }

    fn heard(&mut self, other: &Standing) {
        if other.is_restored() {
            self.restored = Some(other.name.clone());
        }
    }

    /// Returns whether this server takes part in the ballots of `asker`.
    fn consents(&self, asker: &Standing, discovery: &Discovery, now_ms: u64) -> bool {
        let Founder { own, bootstrap, is_former_member, .. } = &self.founder;
        let may_found = *bootstrap != Bootstrap::Never && !is_former_member;
        let is_welcome = if asker.origin == 0 {
            own.origin == 0 && self.restored.is_none() && !is_former_member
        } else {
            let mut copies = discovery.poll.answers().chain([own]).filter(|it| it.is_restored());
            copies.all(|copy| copy.origin == asker.origin || !concerns(own, copy))
        };
        // A server that was told to join may have lost its disk. It helps only if no seed can have a cluster.
        is_welcome && (own.origin != 0 || may_found || asker.sees_all) && !self.is_stalled(now_ms)
    }

    fn is_stalled(&self, now_ms: u64) -> bool {
        self.storing.as_ref().is_some_and(|(_, since_ms)| now_ms >= since_ms + STALLED_MS)
    }

    /// Ends the candidacy of this server, because it knows of a cluster.
    pub(super) fn withdraw(&mut self) {
        (self.is_candidate, self.leads_since_ms) = (false, None);
    }

    /// Returns the next step. `may_go_alone` says whether [`Bootstrap::Alone`] has waited for the seeds.
    pub(super) fn step(&mut self, discovery: &Discovery, may_go_alone: bool, now_ms: u64) -> Step {
        let own = self.standing(discovery);
        let was_leading_ms = self.leads_since_ms;
        self.withdraw();
        let electorate = match self.electorate(may_go_alone) {
            Ok(Some(electorate)) => electorate,
            Ok(None) => return Step::Chosen(self.new_entry(&[(own.node, &own)].into())),
            Err(reason) => return Step::Wait(reason),
        };
        let census = Census { electorate, own: &own, is_seed: self.is_seed, discovery };
        if let Some(entry) = self.chosen(&census) {
            return Step::Chosen(entry.clone());
        }
        let present = self.electors(&census, |it| it.consents);
        if let Some(reason) = self.obstacle(&census, &present, now_ms) {
            return Step::Wait(reason);
        }
        let has_rival = present
            .values()
            .any(|it| it.is_candidate && it.origin == own.origin && it.node < own.node);
        let since_ms = (!has_rival).then(|| was_leading_ms.unwrap_or(now_ms));
        let next = since_ms.filter(|_| self.storing.is_none()).and_then(|since_ms| {
            self.lead(&census, &present, now_ms >= since_ms + self.founder.wait_ms, now_ms)
        });
        (self.is_candidate, self.leads_since_ms) = (true, since_ms);
        if let Some(Step::Store(next)) = &next {
            if next.promised != self.acceptor.promised {
                let most_ms = BACKOFF_MS << self.ballots.min(MAX_DOUBLINGS);
                self.next_ballot_ms = now_ms + self.prng.below(most_ms);
                self.ballots += 1;
            }
            self.storing = Some((next.clone(), now_ms));
        }
        next.unwrap_or(Step::Wait(Waiting::Ballot))
    }

    /// Returns the electorate of this server, or `None` if it founds a cluster alone now.
    fn electorate(&self, may_go_alone: bool) -> Result<Option<Electorate>, Waiting> {
        let Founder { own, bootstrap, is_former_member, restores, .. } = &self.founder;
        match (&self.restored, *bootstrap) {
            _ if restores.is_some() => Ok(*restores),
            (Some(name), _) => Err(Waiting::BesideRestored(name.clone())),
            _ if *is_former_member => Err(Waiting::FormerMember),
            (None, Bootstrap::Never) => Err(Waiting::NoBootstrap),
            (None, Bootstrap::Together(count)) => Ok(Some(Electorate::Expected(count))),
            (None, Bootstrap::Majority(count)) => Ok(Some(Electorate::Listed(count))),
            (None, Bootstrap::Alone) => match self.accepted() {
                Some(entry) => Err(absent_founders(entry, &[(own.node, own)].into())),
                None if self.storing.is_some() => Err(Waiting::Ballot),
                None if may_go_alone => Ok(None),
                None => Err(Waiting::SilentSeeds),
            },
        }
    }

    /// Returns this server, and the others of its electorate that answer, have no cluster and pass `test`.
    fn electors<'a>(&self, census: &Census<'a>, test: impl Fn(&Standing) -> bool) -> Servers<'a> {
        let (seats, poll) = (&self.founder.seats, &census.discovery.poll);
        let is_listed = |it: &&Standing| {
            census.own.list.is_empty() || seats.iter().any(|seat| is_seat_of(seat, it))
        };
        let seeds = census.discovery.others().filter_map(|addr| poll.at(addr));
        let all: Vec<_> = match census.electorate {
            Electorate::Listed(_) => seeds.filter(is_listed).collect(),
            Electorate::Expected(_) | Electorate::Answering => poll.answers().collect(),
        };
        let others = all.into_iter().filter(|it| it.acceptor.is_some() && test(it));
        let others = others.filter(|it| concerns(census.own, it));
        others.chain([census.own]).map(|it| (it.node, it)).collect()
    }

    /// Returns the entry that this server has accepted, if enough servers have done so in the same ballot.
    fn chosen(&self, census: &Census<'_>) -> Option<&FirstEntry> {
        let entry = self.accepted().filter(|entry| entry.origin == census.own.origin)?;
        let agrees = |it: &Standing| state(it).accepted == self.acceptor.accepted;
        // A copy that is not hashed yet would be set aside as different, and fetched again.
        let is_hashed = census.own.origin == 0 || census.own.state.is_some();
        (is_hashed && carries(census, entry, &self.electors(census, agrees))).then_some(entry)
    }

    /// Returns the reason why a ballot with the servers that are `present` cannot succeed.
    fn obstacle(&self, census: &Census<'_>, present: &Servers<'_>, now_ms: u64) -> Option<Waiting> {
        let own = census.own;
        let answers = census.discovery.poll.answers().filter(|it| concerns(own, it));
        let is_counted = census.electorate != Electorate::Answering;
        let mut searching = answers.clone().filter(|it| it.cluster == 0);
        let earlier = searching.find(|it| it.acceptor.is_none() && (is_counted || it.origin != 0));
        // A restore replaces a running cluster. Without a count, nothing else keeps two backups apart.
        let is_enough = census.is_quorum(present) && is_counted;
        let mut copies =
            answers.clone().filter(|it| it.origin != 0 && (it.cluster == 0 || !is_enough));
        let mut names = BTreeSet::new();
        let is_foreign = |it: &&Standing| it.origin != own.origin || it.has_namesake;
        if let Some(other) = copies.find(is_foreign).filter(|_| own.origin != 0) {
            return Some(match other.origin == own.origin {
                true => Waiting::RestoredAgain(other.name.clone()),
                false => Waiting::OtherBackup(other.name.clone()),
            });
        } else if let Some(other) = answers.clone().find(|it| self.has_other_list(it)) {
            return Some(Waiting::OtherList(other.name.clone()));
        } else if let Some(other) = earlier {
            return Some(Waiting::EarlierRelease(other.name.clone()));
        } else if let Some(twin) = present.values().find(|it| !names.insert(&it.name)) {
            // Neither could replace a lost disk later.
            return Some(Waiting::Namesakes(twin.name.clone()));
        } else if self.is_stalled(now_ms) || own.origin != 0 && own.state.is_none() {
            return Some(Waiting::Ballot);
        }
        let (found, needed) = (present.len(), census.needed());
        match (pending(census, present), census.electorate) {
            (Some(entry), _) if carries(census, entry, present) => None,
            (Some(entry), _) if census.is_quorum(present) || !has_voters(entry, present) => {
                Some(absent_founders(entry, present))
            }
            (_, Electorate::Expected(needed)) if own.origin == 0 && found < needed => {
                Some(Waiting::TooFew { found, needed })
            }
            // An absent seed may belong to a cluster.
            (_, Electorate::Expected(_)) if own.origin == 0 => {
                (!census.is_complete(present)).then_some(Waiting::SilentSeeds)
            }
            _ if census.is_quorum(present) => None,
            _ if own.origin == 0 => Some(Waiting::TooFew { found, needed }),
            _ if own.etcd_id != 0 => Some(Waiting::FrozenMinority { found, needed }),
            _ => Some(Waiting::RestoredMinority { found, needed: needed.max(found + 1) }),
        }
    }

    /// Returns whether another copy was restored for other members. Its majority may exclude this one's.
    fn has_other_list(&self, other: &Standing) -> bool {
        let Founder { own, seats, .. } = &self.founder;
        // A server's own name need not be the one in its list.
        let is_same = own.list.len() == other.list.len()
            && seats.iter().any(|it| is_seat_of(it, other))
            && seats.iter().all(|it| is_seat_of(it, other) || other.list.contains(&it.name));
        !(is_same || own.list.is_empty() || other.list.is_empty() || own.node == other.node)
    }

    /// Returns the next step of the least candidate, if one is due.
    fn lead(
        &self,
        census: &Census<'_>,
        present: &Servers<'_>,
        has_waited: bool,
        now_ms: u64,
    ) -> Option<Step> {
        let (own, Acceptor { promised, accepted, .. }) = (census.own, self.acceptor.clone());
        let needs_all = own.origin == 0 && matches!(census.electorate, Electorate::Expected(_));
        let may_begin = |servers: &Servers<'_>| match census.is_complete(servers) {
            true => has_waited || servers.len() == present.len(),
            false => has_waited && !needs_all && census.is_quorum(servers),
        };
        if present.len() == 1 && self.accepted().is_none() {
            // No other server takes part, so a ballot would decide nothing.
            let has_asked = has_waited
                || census.discovery.has_tried_all() && census.discovery.seeds.unresolved == 0;
            return (has_asked && may_begin(present))
                .then(|| Step::Chosen(self.new_entry(present)));
        }
        let latest = present.values().map(|it| state(it).promised).max()?;
        let is_spent = accepted == promised && pending(census, present) != self.accepted();
        if latest != promised || promised.node != own.node || is_spent {
            let promised = Ballot { round: latest.round + 1, node: own.node };
            let next = Acceptor { promised, ..self.acceptor.clone() };
            return (now_ms >= self.next_ballot_ms && next.is_valid()).then_some(Step::Store(next));
        } else if accepted == promised {
            return None;
        }
        let promisers = self.electors(census, |it| it.consents && state(it).promised == promised);
        let entry = match pending(census, &promisers) {
            Some(entry) => carries(census, entry, &promisers).then(|| entry.clone())?,
            None => may_begin(&promisers).then(|| self.new_entry(&promisers))?,
        };
        Some(Step::Store(Acceptor { promised, accepted: promised, entry: Some(entry) }))
    }

    /// Returns a first entry with the founders as voters, and reservations for the absent servers of the list.
    fn new_entry(&self, founders: &Servers<'_>) -> FirstEntry {
        let Founder { own, seats, cluster, .. } = &self.founder;
        let others = founders.values().copied().filter(|it| it.node != own.node);
        let founders = Vec::from_iter([own].into_iter().chain(others).take(MAX_MEMBERS));
        let is_absent = |seat: &&Seat| !founders.iter().any(|it| is_seat_of(seat, it));
        let taken = founders.iter().filter_map(|it| it.seat.as_deref());
        let seats = seats.iter().filter(is_absent).chain(taken).cloned().collect();
        let configuration = Configuration {
            voters: founders.iter().map(|it| NodeId(it.node)).collect(),
            members: founders.iter().map(|it| (NodeId(it.node), it.member())).collect(),
            roster: Roster { seats, origin: own.origin, ..Roster::default() },
            ..Configuration::default()
        };
        let mut encoded = BytesMut::new();
        configuration.encode(&mut encoded);
        // This server accepts its own proposal first, so it has made none unless it has accepted one.
        let cluster = match self.accepted() {
            None => cluster.0,
            Some(_) => {
                Prng::new(cluster.0 ^ u64::from(self.acceptor.promised.round)).next_u64().max(1)
            }
        };
        FirstEntry {
            cluster,
            configuration: encoded.freeze(),
            origin: own.origin,
            state: own.state,
        }
    }
}

/// Returns the state in the ballots of an elector.
fn state(elector: &Standing) -> &Acceptor {
    elector.acceptor.as_ref().expect("an elector takes part in ballots")
}

/// Returns whether `other` has any part in the ballots of `founder`.
fn concerns(founder: &Standing, other: &Standing) -> bool {
    founder.etcd_id == 0 || other.origin == founder.origin
}

fn is_seat_of(seat: &Seat, server: &Standing) -> bool {
    seat.name == server.name || seat.is_at(&server.peer_addr)
}

/// Returns the entry of the latest ballot among `servers`, unless no cluster can run with it.
fn pending<'a>(census: &Census<'_>, servers: &Servers<'a>) -> Option<&'a FirstEntry> {
    let has_entry = |it: &&&Standing| it.entry().is_some_and(|it| it.origin == census.own.origin);
    let entry = servers.values().filter(has_entry).max_by_key(|it| state(it).accepted)?.entry()?;
    let voters = entry.configuration().members;
    let is_replaced = |id: &NodeId| {
        let is_heir =
            |it: &&Standing| it.name == voters[id].name && it.peer_addr == voters[id].peer_addr;
        !servers.contains_key(&id.0) && servers.values().any(is_heir)
    };
    let may_have_state = |id: &NodeId| {
        let is_hashing = |it: &Standing| it.origin != 0 && it.state.is_none();
        servers.get(&id.0).is_none_or(|it| it.state == entry.state || is_hashing(it))
    };
    let remaining = Vec::from_iter(voters.keys().filter(|id| !is_replaced(id)));
    (remaining.len() > voters.len() / 2 && remaining.into_iter().any(may_have_state))
        .then_some(entry)
}

/// Returns whether `servers` have a majority of the entry's voters, and one with the state that it names.
fn has_voters(entry: &FirstEntry, servers: &Servers<'_>) -> bool {
    let voters = entry.configuration().voters;
    let present = Vec::from_iter(voters.iter().filter_map(|id| servers.get(&id.0)));
    present.len() > voters.len() / 2 && present.iter().any(|it| it.state == entry.state)
}

/// Returns whether `servers` are enough to choose `entry`.
fn carries(census: &Census<'_>, entry: &FirstEntry, servers: &Servers<'_>) -> bool {
    let voters = entry.configuration().members;
    let mut remembering = servers.clone();
    remembering.retain(|id, it| {
        voters.contains_key(&NodeId(*id)) || voters.values().all(|voter| voter.name != it.name)
    });
    has_voters(entry, servers) && (census.is_quorum(&remembering) || census.is_complete(servers))
}

fn absent_founders(entry: &FirstEntry, present: &Servers<'_>) -> Waiting {
    let voters = entry.configuration().members.into_iter();
    let absent = voters.filter(|(id, _)| !present.contains_key(&id.0));
    Waiting::AbsentFounders(absent.map(|(_, member)| member.name).collect())
}

//! Keeps an empty server out of a cluster that its operator did not mean, and from founding one beside its own.
//!
//! Members state their list in each request and reply. With `confirm-joins`, a server without data judges it:
//!
//! | the cluster | the server |
//! |---|---|
//! | has a member or a reservation at the server's address | joins |
//! | lacks its name, and has only voters that the server lists, as when a chart scales | joins |
//! | states no list, as in release 0.5.0 | joins |
//! | has a majority of voters that the server lists | waits for `MemberAdd` |
//! | is any other | treats that seed as silent |
//!
//! A server that bootstraps without seeds may be a first member that has lost its disk. So it listens first, and
//! joins a cluster that lists its name at its address.
//!
//! Gossip has no lists, so these servers do not gossip until they have a cluster.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::discovery::Discovery;
use crate::replica::config::{Bootstrap, Config};
use crate::replica::waiting::Waiting;
use crate::types::{ListedMember, Seat, ServerInfo, StateRequest, addresses};

/// The time for which a lone founder listens. Members dial every second.
const LISTEN_MS: u64 = 2_000;
/// The time within which a member asks at each address of its list. Release 0.5.0 does so every 10 s.
const CALL_MS: u64 = 15_000;

/// The settings of a server without data, and the clusters that it has met.
#[derive(Debug)]
pub(super) struct Newcomer {
    own: ListedMember,
    /// The other servers of its list.
    listed: Vec<Seat>,
    confirms_joins: bool,
    bootstraps_alone: bool,
    /// The time of its first step, when members can reach it.
    began_ms: Option<u64>,
    listen_ms: u64,
    /// The name of each seed whose cluster it may not join, by address.
    refusers: BTreeMap<String, (String, Verdict)>,
    /// The last question of a member that lists this server, and its time.
    caller: Option<(ServerInfo, u64)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Welcome,
    /// The server means this cluster, which does not expect it.
    Unlisted,
    Stranger,
}

impl Newcomer {
    pub(super) fn new(config: &Config) -> Newcomer {
        let (identity, is_empty) = (&config.gossip.identity, config.restored.is_none());
        let is_reachable = !is_local(&identity.peer_addr);
        // Any machine may have a further URL on loopback.
        let further =
            addresses(&config.profile.peer_urls).filter(|it| !is_reachable || !is_local(it));
        let addrs = further.chain([identity.peer_addr.clone()]).collect();
        Newcomer {
            own: ListedMember { name: identity.name.clone(), addrs, is_voter: false },
            listed: config.listed.clone(),
            confirms_joins: config.membership.confirms_joins && is_empty,
            bootstraps_alone: config.bootstrap == Bootstrap::Alone
                && is_empty
                && !config.is_former_member,
            began_ms: None,
            listen_ms: if is_reachable { LISTEN_MS } else { 0 },
            refusers: BTreeMap::new(),
            caller: None,
        }
    }

    /// Returns whether this server gossips only once it has a cluster.
    pub(super) fn is_quiet(&self, discovery: &Discovery) -> bool {
        self.confirms_joins || self.is_lone_founder(discovery)
    }

    fn is_lone_founder(&self, discovery: &Discovery) -> bool {
        self.bootstraps_alone && !discovery.has_seeds()
    }

    /// Forgets the refusers that are no seeds, and a caller that is gone.
    pub(super) fn tick(&mut self, discovery: &Discovery, now_ms: u64) {
        self.began_ms.get_or_insert(now_ms);
        self.refusers.retain(|addr, _| discovery.others().any(|it| it == addr));
        self.caller.take_if(|(caller, at_ms)| {
            now_ms >= *at_ms + CALL_MS || discovery.has_heir(caller.id, &caller.peer_addr)
        });
    }

    /// Notes that a member of some cluster wants a link to this address.
    pub(super) fn dialed(&mut self) {
        if self.listen_ms > 0 {
            self.listen_ms = CALL_MS;
        }
    }

    /// Notes the question of another server.
    pub(super) fn asked(&mut self, request: &StateRequest, discovery: &Discovery, now_ms: u64) {
        let Some(asker) = request.from.as_member() else { return };
        let is_own = |it: &ListedMember| it.name == self.own.name && self.is_at(it);
        let is_meant = asker.members.is_empty() || asker.members.iter().any(is_own);
        // A member that is cut off must not hide one that has a leader.
        let is_news = asker.has_leader || !self.caller().is_some_and(ServerInfo::has_leader);
        let is_member = !asker.is_blank && request.former_addr.is_none();
        if is_member && is_meant && is_news && self.is_quiet(discovery) {
            self.caller = Some((request.from.clone(), now_ms));
        }
    }

    /// Returns the member that has last asked for this server.
    pub(super) fn caller(&self) -> Option<&ServerInfo> {
        self.caller.as_ref().map(|(caller, _)| caller)
    }

    /// Judges the answer of the server at `from`. Returns false if this server may not join its cluster.
    pub(super) fn accepts(&mut self, from: &str, answer: &ServerInfo) -> bool {
        let verdict = match answer.as_member() {
            Some(member) if self.confirms_joins => self.judge(&member.members),
            _ => Verdict::Welcome,
        };
        match verdict {
            Verdict::Welcome => self.refusers.remove(from),
            _ => self.refusers.insert(from.to_owned(), (answer.name.clone(), verdict)),
        };
        verdict == Verdict::Welcome
    }

    /// Returns the name of a seed whose cluster this server may not join.
    pub(super) fn refuser(&self) -> Option<String> {
        self.refusers.values().next().map(|(name, _)| name.clone())
    }

    /// Returns the reason why this server may found no cluster now.
    pub(super) fn obstacle(&self, discovery: &Discovery, now_ms: u64) -> Option<Waiting> {
        if self.is_lone_founder(discovery) {
            let is_listening = now_ms < self.began_ms.unwrap_or(now_ms) + self.listen_ms;
            let awaited = self.caller().map(|it| Waiting::Awaited(it.name.clone()));
            return awaited.or(is_listening.then_some(Waiting::Listening));
        }
        let (name, _) =
            self.refusers.values().find(|(_, verdict)| *verdict == Verdict::Unlisted)?;
        Some(Waiting::Unlisted(name.clone()))
    }

    fn judge(&self, members: &[ListedMember]) -> Verdict {
        let is_listed = |voter: &&ListedMember| {
            let mut namesakes = self.listed.iter().filter(|seat| seat.name == voter.name);
            namesakes.any(|seat| voter.addrs.iter().any(|addr| seat.is_at(addr)))
        };
        let voters = members.iter().filter(|it| it.is_voter);
        let (listed, voters) = (voters.clone().filter(is_listed).count(), voters.count());
        let is_name_free = members.iter().all(|it| it.name != self.own.name);
        if members.iter().any(|it| self.is_at(it)) || is_name_free && listed == voters {
            Verdict::Welcome
        } else if listed > voters / 2 {
            Verdict::Unlisted
        } else {
            Verdict::Stranger
        }
    }

    fn is_at(&self, member: &ListedMember) -> bool {
        member.addrs.iter().any(|addr| self.own.addrs.contains(addr))
    }
}

/// Returns whether only this machine can reach an address.
pub(crate) fn is_local(addr: &str) -> bool {
    addr.parse().is_ok_and(|it: SocketAddr| it.ip().is_loopback())
        || addr.starts_with("localhost:")
        || addr.starts_with("unix://")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `NAME=HOST` pairs. A name in capitals does not vote.
    fn listings(text: &str) -> Vec<ListedMember> {
        let listing = |(name, host): (&str, &str)| ListedMember {
            name: name.to_lowercase(),
            addrs: vec![format!("{host}:1")],
            is_voter: name.contains(char::is_lowercase),
        };
        text.split(' ').filter_map(|it| it.split_once('=')).map(listing).collect()
    }

    #[test]
    fn a_newcomer_joins_only_a_cluster_that_it_means() {
        use Verdict::{Stranger, Unlisted, Welcome};
        for (case, list, members, verdict) in [
            ("a lost disk", "c=z a=x", "a=x b=y c=z", Welcome),
            ("member add", "d=w a=x", "a=x b=y c=z =w", Welcome),
            ("a chart scales", "d=w a=x b=y e=v", "a=x b=y C=z", Welcome),
            ("an earlier release", "d=w a=x", "", Welcome),
            ("a namesake", "c=w a=x b=y", "a=x b=y c=z", Unlisted),
            ("a namesake of a learner", "c=w a=x b=y", "a=x b=y C=z", Unlisted),
            ("an outdated list", "d=w a=x b=y", "a=x b=y c=z", Unlisted),
            ("a leftover address", "a=v b=w c=z", "a=x b=y c=z", Stranger),
            ("that of a sole member", "s=v t=w u=x", "a=x", Stranger),
        ] {
            let mut list = listings(list);
            let seat = |it: ListedMember| Seat {
                peer_urls: vec![format!("https://{}", it.addrs[0])],
                name: it.name,
                ..Seat::default()
            };
            let newcomer = Newcomer {
                own: list.remove(0),
                listed: list.into_iter().map(seat).collect(),
                confirms_joins: true,
                bootstraps_alone: false,
                began_ms: None,
                listen_ms: 0,
                refusers: BTreeMap::new(),
                caller: None,
            };
            assert_eq!(newcomer.judge(&listings(members)), verdict, "{case}");
        }
    }
}

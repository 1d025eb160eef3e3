//! Judges the clusters that a server without data meets, for the table in `joining`.
//!
//! Members state their list in each request and reply. With `confirm-joins`, the server compares it with its own:
//!
//! | the cluster | the server |
//! |---|---|
//! | has a member or a reservation at the server's address | may join |
//! | has no member with its name, and only voters that the server lists, as when a chart scales | may join |
//! | the same, but a minority of the voters has another address than the list has for their names | may join |
//! | states no list, since that member has no entry yet | may join |
//! | has a majority of voters that the server lists, or may list once all names are resolved | waits for `MemberAdd` |
//! | is any other | treats that seed as silent |
//!
//! A voter is listed if the list has its name with its address, in any spelling, or with an address at which it
//! has answered. A server with another `cluster-name` always counts as silent.
//!
//! A server reads its list once, and a voter may move afterwards. The voters that have stayed then identify the cluster,
//! and gossip brings the new address. They must be a majority: names such as `etcd-1` are common, so one match may be a
//! member of another cluster that has taken over an address.
//!
//! An initial member that has never started has only a reservation. Its name counts as free, so that it can
//! still join from another address.
//!
//! Gossip has neither lists nor names, so a server that depends on them gossips only once it has a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::discovery::Discovery;
use crate::replica::config::{Bootstrap, Config, MAX_MEMBERS};
use crate::replica::peers::AddressBook;
use crate::types::{
    ClusterId, ListedMember, MemberState, Seat, ServerInfo, StateRequest, addresses,
};

/// The time for which a server without seeds listens before it founds a cluster. Members dial and ask every second.
pub(crate) const LISTEN_MS: u64 = 2_000;
/// The longest time for which it listens after a cluster has dialed it. That cluster then asks at its address.
const CALL_MS: u64 = 15_000;

/// The settings of a server without data, and the clusters that it has met.
#[derive(Debug, Default)]
pub(super) struct Newcomer {
    own: ListedMember,
    cluster_name: String,
    /// The other servers of its list.
    listed: Vec<Seat>,
    confirm_joins: bool,
    bootstraps_alone: bool,
    /// Other machines can dial it.
    is_reachable: bool,
    /// The time of its first step, when members can reach it.
    began_ms: Option<u64>,
    /// The last answer of each seed, by address, and the reason why it counts as silent.
    met: BTreeMap<String, (ServerInfo, Option<Mismatch>)>,
    /// The clusters that have dialed a link to its address. They do that only for members.
    dialers: BTreeSet<ClusterId>,
    /// The last member whose request invites this server, and the time of that.
    caller: Option<(ServerInfo, u64)>,
    /// This never expires, because the cluster may only be restarting.
    claim: Option<AddressClaim>,
    /// The hash of the backup of the last restored server that has asked.
    restored_origin: Option<u64>,
}

/// The reason why a server may not join a cluster, gravest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Mismatch {
    /// The server means this cluster, which does not expect it.
    Unlisted,
    OtherName,
    Stranger,
}

/// The interest of clusters in the address of a server that would bootstrap without seeds.
#[derive(Clone, Debug)]
pub(super) enum AddressClaim {
    /// It has not listened for long enough to know.
    Unknown,
    /// The member with this name has it as a seed.
    SeedOf(String),
    /// The cluster of the member with this name has listed it.
    ListedBy(String),
}

impl Newcomer {
    pub(super) fn new(config: &Config) -> Newcomer {
        let identity = &config.gossip.identity;
        let is_empty = config.start.restored.is_none();
        let is_reachable = !is_local(&identity.peer_addr);
        // Any machine may have a further URL on loopback.
        let further = addresses(&config.peer_urls).filter(|it| !is_reachable || !is_local(it));
        let addrs = further.chain([identity.peer_addr.clone()]).collect();
        Newcomer {
            own: ListedMember { name: identity.name.clone(), addrs, ..ListedMember::default() },
            cluster_name: config.settings.cluster_name.clone(),
            listed: config.listed.clone(),
            confirm_joins: config.settings.membership.confirm_joins && is_empty,
            bootstraps_alone: config.bootstrap() == Bootstrap::Alone
                && is_empty
                && config.start.bootstrap_ban.is_none(),
            is_reachable,
            ..Newcomer::default()
        }
    }

    /// Returns whether this server gossips only once it has a cluster.
    pub(super) fn is_quiet(&self, discovery: &Discovery) -> bool {
        self.needs_listing(discovery) || !self.cluster_name.is_empty()
    }

    /// Returns whether a request invites this server only if the sender lists it.
    fn needs_listing(&self, discovery: &Discovery) -> bool {
        self.confirm_joins || self.is_lone_founder(discovery)
    }

    fn is_lone_founder(&self, discovery: &Discovery) -> bool {
        self.bootstraps_alone && !discovery.has_seeds()
    }

    /// Forgets the servers that are no seeds, and a caller that is gone.
    pub(super) fn tick(&mut self, discovery: &Discovery, now_ms: u64) {
        self.began_ms.get_or_insert(now_ms);
        self.met.retain(|addr, _| discovery.others().any(|seed| seed == addr));
        self.caller.take_if(|(caller, at_ms)| {
            now_ms >= *at_ms + CALL_MS || discovery.has_heir(caller.id, &caller.peer_addr)
        });
    }

    /// Notes that a member of `cluster` wants a link to this address.
    pub(super) fn dialed(&mut self, cluster: ClusterId) {
        if self.dialers.len() < MAX_MEMBERS {
            self.dialers.insert(cluster);
        }
    }

    /// Notes the request of another server.
    pub(super) fn asked(
        &mut self,
        request: &StateRequest,
        discovery: &Discovery,
        book: &mut AddressBook,
        now_ms: u64,
    ) {
        let sender = &request.from;
        if let Some(copy) = sender.copy() {
            self.restored_origin = Some(copy.origin);
        }
        let Some(member) = sender.as_member() else { return };
        if member.is_blank || request.former_addr.is_some() || !self.is_quiet(discovery) {
            return;
        }

        let is_listed = self.is_listed_by(member, book);
        if is_listed {
            self.claim = Some(AddressClaim::ListedBy(sender.name.clone()));
        } else {
            book.want(self.compared_addrs(&member.members), now_ms);
            if !self.confirm_joins {
                self.claim.get_or_insert_with(|| AddressClaim::SeedOf(sender.name.clone()));
            }
        }

        // A restore that has asked for this server may have begun without it.
        let is_awaited_restore = !self.confirm_joins && self.restored_origin == Some(member.origin);
        let is_invited = is_listed || is_awaited_restore || !self.needs_listing(discovery);
        // A member that is cut off must not hide one that has a leader.
        if is_invited && (member.has_leader || !self.caller().is_some_and(ServerInfo::has_leader)) {
            self.caller = Some((sender.clone(), now_ms));
        }
    }

    /// Returns whether a cluster has this server's name at its address. A member without an entry states no
    /// list, so only the dials of its cluster tell.
    fn is_listed_by(&self, member: &MemberState, book: &AddressBook) -> bool {
        if member.members.is_empty() {
            return self.dialers.contains(&member.cluster);
        }
        member.members.iter().any(|listed| listed.name == self.own.name && self.is_at(listed, book))
    }

    /// Returns the member that has last invited this server.
    pub(super) fn caller(&self) -> Option<&ServerInfo> {
        self.caller.as_ref().map(|(caller, _)| caller)
    }

    /// Returns the claim on this server's address, if it would bootstrap without seeds.
    pub(super) fn claim(&self, discovery: &Discovery, now_ms: u64) -> Option<AddressClaim> {
        if !self.is_lone_founder(discovery) {
            return None;
        }

        let listen_ms = if self.dialers.is_empty() { LISTEN_MS } else { CALL_MS };
        let is_listening =
            self.is_reachable && now_ms < self.began_ms.unwrap_or(now_ms) + listen_ms;
        self.claim.clone().or(is_listening.then_some(AddressClaim::Unknown))
    }

    /// Judges the answer of the server at `from`. Returns false if it must count as silent.
    pub(super) fn accepts(
        &mut self,
        from: &str,
        server: &ServerInfo,
        book: &mut AddressBook,
        now_ms: u64,
    ) -> bool {
        // The answer itself may show that its sender is listed.
        self.met.insert(from.to_owned(), (server.clone(), None));
        let mismatch = match server.as_member() {
            _ if !server.matches(&self.cluster_name) => Mismatch::OtherName,
            Some(member) if self.confirm_joins => {
                let Some(mismatch) = self.judge(member, book) else { return true };
                book.want(self.compared_addrs(&member.members), now_ms);
                mismatch
            }
            _ => return true,
        };
        self.met.insert(from.to_owned(), (server.clone(), Some(mismatch)));
        false
    }

    /// Returns the gravest mismatch with a seed, and the name of that seed.
    pub(super) fn mismatch(&self) -> Option<(Mismatch, String)> {
        self.met
            .values()
            .filter_map(|(seed, mismatch)| Some(((*mismatch)?, seed.name.clone())))
            .min()
    }

    /// Returns the addresses of this server's list, and those of a cluster's.
    fn compared_addrs<'a>(&'a self, members: &'a [ListedMember]) -> impl Iterator<Item = String> {
        let stated = members.iter().chain([&self.own]).flat_map(|member| member.addrs.clone());
        self.listed.iter().flat_map(Seat::addrs).chain(stated)
    }

    fn judge(
        &self,
        MemberState { cluster, members, .. }: &MemberState,
        book: &AddressBook,
    ) -> Option<Mismatch> {
        let voters = Vec::from_iter(members.iter().filter(|member| member.is_voter));
        // The leader gives a reservation to the server with its name.
        let is_name_free =
            members.iter().all(|member| member.is_reservation || member.name != self.own.name);
        let names_all = voters.iter().all(|voter| self.addrs_of(&voter.name).next().is_some());
        let listed = voters.iter().filter(|voter| self.lists(voter, *cluster, book)).count();
        let knows_voters = voters.is_empty() || names_all && listed > voters.len() / 2;
        if members.iter().any(|member| self.is_at(member, book)) || is_name_free && knows_voters {
            return None;
        }

        // A difference in spelling may delay a join, but must never permit a second cluster.
        let is_pending = self.compared_addrs(members).any(|addr| book.is_pending(&addr));
        let may_be_listed = voters.iter().filter(|voter| {
            self.lists(voter, *cluster, book)
                || self.addrs_of(&voter.name).any(|addr| book.is_unresolved(&addr))
        });
        let is_meant = is_pending || may_be_listed.count() > voters.len() / 2;
        Some(if is_meant { Mismatch::Unlisted } else { Mismatch::Stranger })
    }

    /// Returns whether this server's list has a voter of `cluster`.
    fn lists(&self, voter: &ListedMember, cluster: ClusterId, book: &AddressBook) -> bool {
        let answers = self
            .met
            .iter()
            .filter(|(_, (seed, _))| seed.name == voter.name && seed.cluster() == Some(cluster));
        let mut known = voter.addrs.iter().chain(answers.map(|(addr, _)| addr));
        known.any(|addr| self.addrs_of(&voter.name).any(|listed| book.are_same(&listed, addr)))
    }

    /// Returns the addresses that this server's list has for a name.
    fn addrs_of(&self, name: &str) -> impl Iterator<Item = String> {
        self.listed.iter().filter(move |seat| seat.name == name).flat_map(Seat::addrs)
    }

    fn is_at(&self, member: &ListedMember, book: &AddressBook) -> bool {
        member.addrs.iter().any(|addr| self.own.addrs.iter().any(|own| book.are_same(own, addr)))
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
    use crate::replica::membership::testing::member;
    use crate::replica::seeds::Seeds;
    use crate::types::NodeId;

    /// Parses `NAME=HOST` pairs. A name in capitals does not vote, and a reservation ends with `?`.
    fn listings(text: &str) -> Vec<ListedMember> {
        let listing = |(name, host): (&str, &str)| ListedMember {
            name: name.trim_end_matches('?').to_lowercase(),
            addrs: vec![format!("{host}:1")],
            is_voter: name.contains(char::is_lowercase),
            is_reservation: name.ends_with('?'),
        };
        text.split(' ').filter_map(|it| it.split_once('=')).map(listing).collect()
    }

    /// Returns the first server of a list.
    fn newcomer(list: &str) -> Newcomer {
        let mut list = listings(list);
        let seat = |listed: ListedMember| Seat {
            peer_urls: vec![format!("https://{}", listed.addrs[0])],
            name: listed.name,
            ..Seat::default()
        };
        Newcomer {
            own: list.remove(0),
            listed: list.into_iter().map(seat).collect(),
            confirm_joins: true,
            ..Newcomer::default()
        }
    }

    /// Resolves the hosts `v` to `z` as 10.0.0.1 to 10.0.0.5, and `late` as nothing.
    fn book() -> AddressBook {
        let hosts = ('v'..='z')
            .zip(1..)
            .map(|(host, at)| (format!("{host}:1"), vec![([10, 0, 0, at], 1).into()]));
        let mut book = AddressBook::default();
        book.resolved(hosts.chain([("late:1".to_owned(), Vec::new())]).collect(), 0);
        book
    }

    /// Returns the member `a` of cluster 7.
    fn stating(members: &str) -> ServerInfo {
        let reply = member(2, 7).with_member(|member| member.members = listings(members));
        ServerInfo { name: "a".to_owned(), ..reply.from }
    }

    #[test]
    fn a_newcomer_joins_only_a_cluster_that_it_means() {
        let unlisted = Some(Mismatch::Unlisted);
        let stranger = Some(Mismatch::Stranger);
        for (case, list, members, mismatch) in [
            ("a lost disk", "c=z a=x", "a=x b=y c=z", None),
            ("member add", "d=w a=x", "a=x b=y c=z ?=w", None),
            ("a chart scales", "d=w a=x b=y e=v", "a=x b=y C=z", None),
            ("a member without a list", "d=w a=x", "", None),
            ("a namesake", "c=w a=x b=y", "a=x b=y c=z", unlisted),
            ("a namesake of a learner", "c=w a=x b=y", "a=x b=y C=z", unlisted),
            ("a founder that has moved", "c=w a=x b=y", "a=x b=y C?=z", None),
            ("one with an outdated list", "c=w a=x b=y", "a=x b=y d=v C?=z", unlisted),
            ("a stranger with a reserved name", "c=w t=v u=x", "a=x b=y C?=z", stranger),
            ("an outdated list", "d=w a=x b=y", "a=x b=y c=z", unlisted),
            ("a voter that has moved", "d=w a=x b=y c=z", "a=x b=y c=v", None),
            ("a namesake beside it", "d=w a=x b=y c=z", "a=x b=y c=v D=z", unlisted),
            ("half of the voters elsewhere", "d=w a=x b=y c=z", "a=x b=v", stranger),
            ("most of them elsewhere", "d=w a=x b=y c=z", "a=x b=v c=y", stranger),
            ("a leftover address", "a=v b=w c=z", "a=x b=y c=z", stranger),
            ("that of a sole member", "s=v t=w u=x", "a=x", stranger),
            ("voters by IP address", "d=w a=x b=y", "a=10.0.0.3 b=10.0.0.4", None),
            ("a list by IP address", "d=w a=10.0.0.3 b=10.0.0.4", "a=x b=y", None),
            ("a reservation by IP address", "d=w a=x", "a=x b=y c=z ?=10.0.0.2", None),
            ("a translated address", "d=w a=x", "a=192.168.0.1", None),
            ("late DNS", "d=w a=x b=late", "a=x b=y c=z", unlisted),
            ("no lookup yet", "s=v t=w u=x", "a=other", unlisted),
        ] {
            let mut newcomer = newcomer(list);
            let accepts = newcomer.accepts("10.0.0.3:1", &stating(members), &mut book(), 0);
            assert_eq!(accepts, mismatch.is_none(), "{case}");
            assert_eq!(newcomer.mismatch().map(|(found, _)| found), mismatch, "{case}");
        }
    }

    #[test]
    fn a_request_without_a_list_invites_only_after_a_dial_of_its_cluster() {
        let mut discovery = Discovery::new(NodeId(1), "w:1".to_owned());
        discovery.resolved(Seeds::default());
        let mut newcomer = Newcomer { bootstraps_alone: true, ..newcomer("d=w") };
        for (dialer, is_invited) in [(8, false), (7, true)] {
            newcomer.dialed(ClusterId(dialer));
            newcomer.asked(&stating("").into(), &discovery, &mut book(), 0);
            assert_eq!(newcomer.caller().is_some(), is_invited);
            assert_eq!(newcomer.claim(&discovery, 0).is_some(), is_invited);
        }
    }
}

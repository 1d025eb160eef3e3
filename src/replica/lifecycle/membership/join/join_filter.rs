//! Checks whether a server without data may join a cluster that it has come into contact with. The
//! [join decision](super::join_decision) uses the result.
//!
//! A *seed* is a configured address at which a server looks for its cluster. The server's *initial
//! member list* has the names and addresses of the members that it is configured to expect. A
//! *reservation* is a cluster's entry for a member that has not joined yet.
//!
//! Servers learn about each other through *state requests*. Members include their member list in
//! each such request and response. With `confirm-joins`, the server compares that list with its own
//! initial member list:
//!
//! | the cluster | the server |
//! |---|---|
//! | has a member or a reservation at the server's address | may join |
//! | has no member with its name, and only voters that the server lists, as when a Helm chart adds a replica | may join |
//! | is as in the previous row, except that a minority of the voters has moved to other addresses | may join |
//! | sends no list, because that member has no log entry yet | may join |
//! | has a majority of voters that the server lists, or may list once all names are resolved | waits for `MemberAdd` |
//! | is any other | treats that seed as unreachable |
//!
//! A voter is *listed* if the server's list has its name with its address, in any spelling, or with
//! an address at which it has responded. A server with a different `cluster-name` is always treated
//! as unreachable.
//!
//! A server reads its list once, and a voter may move afterwards. The voters that have not moved
//! then identify the cluster, and gossip supplies the new address. They must be a majority: names
//! such as `etcd-1` are common, so a single match may be a member of another cluster that has taken
//! over an address.
//!
//! An initial member that has never started has only a reservation. Its name counts as free, so
//! that it can still join from another address.
//!
//! Gossip messages carry neither member lists nor cluster names. So a server that depends on these
//! checks does not gossip until it has a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::discovery::SeedDiscovery;
use crate::replica::config::{BootstrapPolicy, MAX_MEMBERS, ReplicaConfig};
use crate::replica::peers::AddressBook;
use crate::types::{
    ClusterId, DiscoveredMember, DiscoveryRequest, JoinedState, MemberEntry, ServerDescription,
    addresses,
};

/// How long a server without seeds listens for an existing cluster before it bootstraps one.
/// Members dial and poll a missing peer every second.
pub(crate) const LISTEN_MS: u64 = 2_000;
/// How long a server without seeds listens for an existing cluster once a cluster has dialed it. A
/// state request from that cluster should follow the dial.
const LISTEN_AFTER_DIAL_MS: u64 = 15_000;

/// Checks which clusters a server without data may join, based on its settings and on the requests
/// and responses that it has received.
#[derive(Debug, Default)]
pub(in crate::replica::lifecycle::membership) struct JoinFilter {
    /// The name of this server, and the addresses by which a cluster may list it.
    own: DiscoveredMember,
    cluster_name: String,
    /// The other servers that this server's settings name as initial members. They are compared
    /// with a cluster's voters, to check that it is the cluster that this server is meant to join.
    listed: Vec<MemberEntry>,
    /// This server joins only a cluster that lists it, or whose voters match its configured initial
    /// members. Set by `confirm-joins`, unless the server is restored from a backup.
    confirm_joins: bool,
    /// This server has no data, and is configured to create a single-member cluster. If it has no
    /// seeds either, it first listens for an existing cluster that expects a member at its address.
    bootstraps_alone: bool,
    /// This server's peer address is not a loopback address, so other machines can dial it. Only
    /// then does it listen for an existing cluster before it bootstraps one.
    is_reachable: bool,
    /// The time of the first tick. A server without seeds listens for an existing cluster for a
    /// while before it bootstraps one, and that period is measured from here.
    began_ms: Option<u64>,
    /// The last response of each seed, by address, and the reason why it is ignored, if it is.
    seed_responses: BTreeMap<String, (ServerDescription, Option<ClusterMismatch>)>,
    /// The clusters whose members have dialed this server's peer address. A cluster dials only its
    /// members, so each of them expects a server here. A dial therefore extends the time for which
    /// this server listens before it bootstraps.
    dialers: BTreeSet<ClusterId>,
    /// The last member that has polled this server and whose cluster this server may join, and the
    /// time of its request. A server without seeds can find its cluster in this way.
    inviter: Option<(ServerDescription, u64)>,
    /// Evidence that an existing cluster uses this server's address, which prevents a bootstrap. It
    /// never expires, because a cluster that stops making contact may only be restarting.
    claim: Option<AddressClaim>,
    /// The hash of the backup of the last restored server that has polled this server. This server
    /// may join a cluster that was created from that backup, even if the cluster does not list it.
    restored_origin: Option<u64>,
}

/// The reason why a server may not join the cluster that it has found at a seed. If several seeds
/// have different reasons, the operator is shown the one that comes first here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::replica::lifecycle::membership) enum ClusterMismatch {
    /// The cluster's voters match this server's configured initial members, but the cluster has no
    /// member entry for this server. The server waits until an operator calls `MemberAdd`.
    Unlisted,
    /// The cluster has a different `cluster-name`.
    OtherName,
    /// The cluster's voters do not match the server's initial member list.
    Unrelated,
}

/// Evidence that an existing cluster uses the address of a server that would otherwise bootstrap
/// without seeds.
#[derive(Clone, Debug)]
pub(in crate::replica::lifecycle::membership) enum AddressClaim {
    /// No cluster has contacted this server yet, but one that expects a member at its address still
    /// might. The server keeps listening before it bootstraps.
    Unknown,
    /// The member with this name has polled this server's address, which is one of its configured
    /// seeds.
    SeedOf(String),
    /// The member with this name has sent a member list that contains this server's name and
    /// address.
    ListedBy(String),
}

impl JoinFilter {
    pub(in crate::replica::lifecycle::membership) fn new(config: &ReplicaConfig) -> JoinFilter {
        let identity = &config.gossip.identity;
        let is_empty = config.start.restored.is_none();
        let is_reachable = !is_local(&identity.peer_addr);
        // Ignore extra loopback URLs of a server that other machines can reach. Any machine may
        // have such a URL, so it does not identify this server.
        let extra = addresses(&config.peer_urls).filter(|addr| !is_reachable || !is_local(addr));
        let addrs = extra.chain([identity.peer_addr.clone()]).collect();
        JoinFilter {
            own: DiscoveredMember {
                name: identity.name.clone(),
                addrs,
                ..DiscoveredMember::default()
            },
            cluster_name: config.settings.cluster_name.clone(),
            listed: config.listed_members.clone(),
            confirm_joins: config.settings.membership.confirm_joins && is_empty,
            bootstraps_alone: config.bootstrap() == BootstrapPolicy::Alone
                && is_empty
                && config.start.bootstrap_ban.is_none(),
            is_reachable,
            ..JoinFilter::default()
        }
    }

    /// Returns whether this server must not gossip until it has a cluster. That is the case if it
    /// has to check a cluster's member list or `cluster-name` before it joins, because gossip
    /// messages carry neither.
    pub(in crate::replica::lifecycle::membership) fn suppresses_gossip(
        &self,
        discovery: &SeedDiscovery,
    ) -> bool {
        self.needs_listing(discovery) || !self.cluster_name.is_empty()
    }

    /// Returns whether this server may join a cluster that contacts it only if that cluster's
    /// member list contains this server. That holds with `confirm-joins`, and for a server that is
    /// configured to create its own cluster and has no seeds.
    fn needs_listing(&self, discovery: &SeedDiscovery) -> bool {
        self.confirm_joins || self.bootstraps_without_seeds(discovery)
    }

    fn bootstraps_without_seeds(&self, discovery: &SeedDiscovery) -> bool {
        self.bootstraps_alone && !discovery.has_seeds()
    }

    /// Drops outdated evidence about clusters: the responses from addresses that are no longer
    /// seeds, and the member that last offered this server a cluster to join, if that member has
    /// gone silent or another server now has its address.
    pub(in crate::replica::lifecycle::membership) fn tick(
        &mut self,
        discovery: &SeedDiscovery,
        now_ms: u64,
    ) {
        self.began_ms.get_or_insert(now_ms);
        self.seed_responses.retain(|addr, _| discovery.other_seed_addrs().any(|seed| seed == addr));
        self.inviter.take_if(|(inviter, at_ms)| {
            now_ms >= *at_ms + LISTEN_AFTER_DIAL_MS
                || discovery.is_addr_taken_over(inviter.id, &inviter.peer_addr)
        });
    }

    /// Records that a member of `cluster` has dialed a peer link to this server's address.
    pub(in crate::replica::lifecycle::membership) fn record_dial(&mut self, cluster: ClusterId) {
        if self.dialers.len() < MAX_MEMBERS {
            self.dialers.insert(cluster);
        }
    }

    /// Records another server's state request. A request from a member may show that its cluster
    /// uses this server's address, or invite this server to join that cluster.
    pub(in crate::replica::lifecycle::membership) fn record_request(
        &mut self,
        request: &DiscoveryRequest,
        discovery: &SeedDiscovery,
        address_book: &mut AddressBook,
        now_ms: u64,
    ) {
        let sender = &request.from;
        if let Some(copy) = sender.copy() {
            self.restored_origin = Some(copy.origin);
        }
        let Some(member) = sender.as_member() else { return };
        if member.is_blank || request.former_addr.is_some() || !self.suppresses_gossip(discovery) {
            return;
        }

        let is_listed = self.is_listed_by(member, address_book);
        if is_listed {
            self.claim = Some(AddressClaim::ListedBy(sender.name.clone()));
        } else {
            address_book.want(self.addrs_to_resolve(&member.members), now_ms);
            if !self.confirm_joins {
                self.claim.get_or_insert_with(|| AddressClaim::SeedOf(sender.name.clone()));
            }
        }

        // A server with data from a backup may have polled this server earlier, and then
        // bootstrapped its cluster without it. This server may join that cluster although it is not
        // in its member list.
        let is_awaited_restore = !self.confirm_joins && self.restored_origin == Some(member.origin);
        let is_invited = is_listed || is_awaited_restore || !self.needs_listing(discovery);
        // Remember the sender as the member through which to join. A sender without a leader may be
        // partitioned from its cluster, so it must not replace an earlier sender that has one.
        if is_invited
            && (member.has_leader || !self.inviter().is_some_and(ServerDescription::has_leader))
        {
            self.inviter = Some((sender.clone(), now_ms));
        }
    }

    /// Returns whether the cluster of `member` expects this server, because its member list has
    /// this server's name and address. A member that has no log entry yet sends an empty list. In
    /// that case it is enough that its cluster has dialed this server, since a cluster dials only
    /// its members.
    fn is_listed_by(&self, member: &JoinedState, address_book: &AddressBook) -> bool {
        if member.members.is_empty() {
            return self.dialers.contains(&member.cluster);
        }
        member
            .members
            .iter()
            .any(|listed| listed.name == self.own.name && self.is_own_addr(listed, address_book))
    }

    /// Returns the member that has most recently polled this server, among those whose cluster this
    /// server may join.
    pub(in crate::replica::lifecycle::membership) fn inviter(&self) -> Option<&ServerDescription> {
        self.inviter.as_ref().map(|(inviter, _)| inviter)
    }

    /// Returns why this server must not create its own cluster yet: an existing cluster uses its
    /// address, or it is still listening for such a cluster (`Unknown`). The server may be a member
    /// that has lost its disk. Always returns `None` unless this server would bootstrap without
    /// seeds.
    pub(super) fn claim(&self, discovery: &SeedDiscovery, now_ms: u64) -> Option<AddressClaim> {
        if !self.bootstraps_without_seeds(discovery) {
            return None;
        }

        let listen_ms = if self.dialers.is_empty() { LISTEN_MS } else { LISTEN_AFTER_DIAL_MS };
        let is_listening =
            self.is_reachable && now_ms < self.began_ms.unwrap_or(now_ms) + listen_ms;
        self.claim.clone().or(is_listening.then_some(AddressClaim::Unknown))
    }

    /// Records and checks the response of the server at `from`. Returns false if this server may
    /// not join it, in which case the caller treats it as unreachable.
    pub(in crate::replica::lifecycle::membership) fn check_response(
        &mut self,
        from: &str,
        server: &ServerDescription,
        address_book: &mut AddressBook,
        now_ms: u64,
    ) -> bool {
        // Record the response before the cluster's voters are compared with this server's
        // configured initial members. A voter may advertise another address than the configured
        // one, and its response from the configured address then identifies it.
        self.seed_responses.insert(from.to_owned(), (server.clone(), None));
        let mismatch = match server.as_member() {
            _ if !server.matches_cluster_name(&self.cluster_name) => ClusterMismatch::OtherName,
            Some(member) if self.confirm_joins => {
                let Some(mismatch) = self.find_mismatch(member, address_book) else { return true };
                address_book.want(self.addrs_to_resolve(&member.members), now_ms);
                mismatch
            }
            _ => return true,
        };
        self.seed_responses.insert(from.to_owned(), (server.clone(), Some(mismatch)));
        false
    }

    /// Returns the most important reason why a seed is ignored, and the name of that seed.
    pub(super) fn mismatch(&self) -> Option<(ClusterMismatch, String)> {
        self.seed_responses
            .values()
            .filter_map(|(seed, mismatch)| Some(((*mismatch)?, seed.name.clone())))
            .min()
    }

    /// Returns the addresses to resolve in order to compare this server's initial member list with
    /// a cluster's `members`.
    fn addrs_to_resolve<'a>(
        &'a self,
        members: &'a [DiscoveredMember],
    ) -> impl Iterator<Item = String> {
        let stated = members.iter().chain([&self.own]).flat_map(|member| member.addrs.clone());
        self.listed.iter().flat_map(MemberEntry::addrs).chain(stated)
    }

    /// Compares a cluster's member list with this server's initial member list. Returns `None` if
    /// this server may join.
    fn find_mismatch(
        &self,
        JoinedState { cluster, members, .. }: &JoinedState,
        address_book: &AddressBook,
    ) -> Option<ClusterMismatch> {
        let voters = Vec::from_iter(members.iter().filter(|member| member.is_voter));
        // A cluster reserves a member entry for each initial member that has not started yet. Such
        // an entry with this server's name is no name conflict, because the leader assigns it to
        // this server when it joins.
        let is_name_free =
            members.iter().all(|member| member.is_reservation || member.name != self.own.name);
        let names_all = voters.iter().all(|voter| self.addrs_of(&voter.name).next().is_some());
        let listed =
            voters.iter().filter(|voter| self.lists(voter, *cluster, address_book)).count();
        let knows_voters = voters.is_empty() || names_all && listed > voters.len() / 2;
        if members.iter().any(|member| self.is_own_addr(member, address_book))
            || is_name_free && knows_voters
        {
            return None;
        }

        // Decide whether this is the cluster that the server is configured to join. If so, the
        // server waits to be added (`Unlisted`); if not, it may bootstrap its own cluster
        // (`Unrelated`). Two spellings of one address must never cause a second cluster. So while a
        // DNS lookup is pending or has failed, assume that the addresses match.
        let is_pending = self.addrs_to_resolve(members).any(|addr| address_book.is_pending(&addr));
        let may_be_listed = voters.iter().filter(|voter| {
            self.lists(voter, *cluster, address_book)
                || self.addrs_of(&voter.name).any(|addr| address_book.is_unresolved(&addr))
        });
        let is_intended = is_pending || may_be_listed.count() > voters.len() / 2;
        Some(if is_intended { ClusterMismatch::Unlisted } else { ClusterMismatch::Unrelated })
    }

    /// Returns whether this server's initial member list contains `voter`, by name and address.
    fn lists(
        &self,
        voter: &DiscoveredMember,
        cluster: ClusterId,
        address_book: &AddressBook,
    ) -> bool {
        let answers = self
            .seed_responses
            .iter()
            .filter(|(_, (seed, _))| seed.name == voter.name && seed.cluster() == Some(cluster));
        let mut known = voter.addrs.iter().chain(answers.map(|(addr, _)| addr));
        known.any(|addr| {
            self.addrs_of(&voter.name).any(|listed| address_book.are_same_socket(&listed, addr))
        })
    }

    /// Returns the addresses that this server's initial member list has for `name`.
    fn addrs_of(&self, name: &str) -> impl Iterator<Item = String> {
        self.listed
            .iter()
            .filter(move |member_entry| member_entry.name == name)
            .flat_map(MemberEntry::addrs)
    }

    /// Returns whether `member` has one of this server's addresses, in any spelling.
    fn is_own_addr(&self, member: &DiscoveredMember, address_book: &AddressBook) -> bool {
        member
            .addrs
            .iter()
            .any(|addr| self.own.addrs.iter().any(|own| address_book.are_same_socket(own, addr)))
    }
}

/// Returns whether `addr` is a loopback address or a Unix socket, which only this machine can
/// reach.
pub(crate) fn is_local(addr: &str) -> bool {
    addr.parse().is_ok_and(|socket: SocketAddr| socket.ip().is_loopback())
        || addr.starts_with("localhost:")
        || addr.starts_with("unix://")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::lifecycle::membership::testing::member;
    use crate::replica::seeds::ResolvedSeeds;
    use crate::types::NodeId;

    /// Parses `NAME=HOST` pairs. An upper-case name is a learner, and a trailing `?` marks a
    /// reservation.
    fn listings(text: &str) -> Vec<DiscoveredMember> {
        let stored_entry = |(name, host): (&str, &str)| DiscoveredMember {
            name: name.trim_end_matches('?').to_lowercase(),
            addrs: vec![format!("{host}:1")],
            is_voter: name.contains(char::is_lowercase),
            is_reservation: name.ends_with('?'),
        };
        text.split(' ').filter_map(|it| it.split_once('=')).map(stored_entry).collect()
    }

    /// Returns the join filter of the first server in `list`.
    fn join_filter(list: &str) -> JoinFilter {
        let mut list = listings(list);
        let member_entry = |listed: DiscoveredMember| MemberEntry {
            peer_urls: vec![format!("https://{}", listed.addrs[0])],
            name: listed.name,
            ..MemberEntry::default()
        };
        JoinFilter {
            own: list.remove(0),
            listed: list.into_iter().map(member_entry).collect(),
            confirm_joins: true,
            ..JoinFilter::default()
        }
    }

    /// Returns an address book in which the hosts `v` to `z` resolve to 10.0.0.1 to 10.0.0.5, and
    /// `late` does not resolve.
    fn book() -> AddressBook {
        let hosts = ('v'..='z')
            .zip(1..)
            .map(|(host, at)| (format!("{host}:1"), vec![([10, 0, 0, at], 1).into()]));
        let mut book = AddressBook::default();
        book.resolved(hosts.chain([("late:1".to_owned(), Vec::new())]).collect(), 0);
        book
    }

    /// Returns the member `a` of cluster 7, which reports `members` as its member list.
    fn member_with_list(members: &str) -> ServerDescription {
        let reply = member(2, 7).with_member(|member| member.members = listings(members));
        ServerDescription { name: "a".to_owned(), ..reply.from }
    }

    #[test]
    fn an_empty_server_joins_only_the_intended_cluster() {
        let unlisted = Some(ClusterMismatch::Unlisted);
        let stranger = Some(ClusterMismatch::Unrelated);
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
            let mut join_filter = join_filter(list);
            let is_accepted = join_filter.check_response(
                "10.0.0.3:1",
                &member_with_list(members),
                &mut book(),
                0,
            );
            assert_eq!(is_accepted, mismatch.is_none(), "{case}");
            assert_eq!(join_filter.mismatch().map(|(found, _)| found), mismatch, "{case}");
        }
    }

    #[test]
    fn a_request_without_a_list_invites_only_after_a_dial_of_its_cluster() {
        let mut discovery = SeedDiscovery::new(NodeId(1), "w:1".to_owned());
        discovery.set_seeds(ResolvedSeeds::default());
        let mut join_filter = JoinFilter { bootstraps_alone: true, ..join_filter("d=w") };
        for (dialer, is_invited) in [(8, false), (7, true)] {
            join_filter.record_dial(ClusterId(dialer));
            join_filter.record_request(&member_with_list("").into(), &discovery, &mut book(), 0);
            assert_eq!(join_filter.inviter().is_some(), is_invited);
            assert_eq!(join_filter.claim(&discovery, 0).is_some(), is_invited);
        }
    }
}

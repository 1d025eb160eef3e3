//! Chooses the peer address that a server advertises, from its settings and its stored URLs.
//!
//! The *stored URLs* are the server's own peer URLs in its data directory: in the Raft
//! configuration, or in etcd's database. `member update` is the etcdctl command that changes them.
//! The first row that applies wins.
//!
//! | the settings | the stored URLs | the server advertises |
//! |---|---|---|
//! | have only listeners, and no address to advertise | match a listener | those stored URLs |
//! | are unchanged since the last `member update` | were set by that update | the stored address |
//! | differ from etcd's member list | lead to this server at least as certainly as the settings do | the stored address, as after `member update` |
//! | any other | | the address of its settings |
//!
//! etcd ignores its `--initial-*` flags after the first start, so they may be missing or outdated.
//!
//! A data directory whose address belongs to another machine may be a copy of a running member's
//! directory. If `--initial-cluster` lists no other member, its server waits until a member
//! contacts it at that address, or until `member update` or DNS gives it an address of its own
//! machine. `--force-new-cluster` keeps the address.

use std::net::{IpAddr, SocketAddr};

use crate::replica::config::AddressLocality;
use crate::types::{Configuration, MemberEntry, NodeId, addresses, host_and_port, urls_overlap};

/// A function that resolves a host, and returns those of its IP addresses that belong to this
/// machine. It returns `None` if the host does not resolve.
pub type LocalIpLookup<'a> = &'a dyn Fn(&str) -> Option<Vec<IpAddr>>;

/// The settings that determine how peers reach this server.
#[derive(Clone, Debug)]
pub struct PeerSettings {
    /// The address to advertise.
    pub addr: String,
    /// The peer URLs to show in etcd's member list.
    pub urls: Vec<String>,
    /// The operator has not set an address to advertise, so `addr` and `urls` are derived from the
    /// listeners.
    pub is_derived: bool,
    /// The TCP listeners.
    pub listeners: Vec<SocketAddr>,
    /// The Unix socket listeners, as `unix://path`.
    pub socket_files: Vec<String>,
}

/// What a data directory has stored about this server's own peer address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoredMemberEntry {
    /// The server's address in a Raft configuration, and its entry in etcd's member list if it has
    /// one.
    Configured(String, Option<Box<MemberEntry>>),
    /// The peer URLs from the database of an etcd with other members. Those members have dialed
    /// these URLs, so they are known to have worked.
    EtcdPeerUrls(Vec<String>),
    /// The peer URLs from a restore, or from a single-member etcd. No peer has dialed them, so they
    /// may be an unused default.
    UnverifiedUrls(Vec<String>),
}

/// The peer address that a server has chosen to advertise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdvertisedAddress {
    /// The address that other members dial.
    pub addr: String,
    /// The peer URLs that this server reports to the other members. When they change, they replace
    /// the URLs in the member list.
    pub urls: Vec<String>,
    /// Whether `addr` belongs to this machine.
    pub locality: AddressLocality,
    /// The peer URLs that a new cluster must store in this server's member entry, so that later
    /// starts choose the same address. `None` if they follow from `addr` or from the settings.
    listed_urls: Option<Vec<String>>,
    /// How certain it is that `addr` leads to this server.
    reach: AddressReach,
}

/// How strong the evidence is that an address leads to this server. The variants are ordered from
/// weakest to strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum AddressReach {
    /// No listener of this server accepts connections for the address.
    NoListener,
    /// This server listens on the address's port on all interfaces, but the host resolves to no IP
    /// address of this machine. The address may belong to another machine, or lead here through
    /// NAT.
    Elsewhere,
    /// This server listens on the address's port, but the host name does not resolve, so the
    /// address may or may not lead here.
    Unknown,
    /// The address belongs to this machine, and a listener accepts connections for it.
    Here,
}

impl StoredMemberEntry {
    /// Returns the entry of `node`, if it is a member.
    #[must_use]
    pub fn of(configuration: &Configuration, node: NodeId) -> Option<StoredMemberEntry> {
        let addr = configuration.members.get(&node)?.peer_addr.clone();
        Some(StoredMemberEntry::Configured(
            addr,
            configuration.member_list.entry_of(node).cloned().map(Box::new),
        ))
    }

    /// Returns whether the stored Raft configuration lists this server only at other addresses than
    /// `addr`. The server has then moved, or runs on a copy of another member's data directory.
    /// Always returns false for URLs from etcd's database.
    pub(super) fn is_elsewhere(&self, addr: &str) -> bool {
        let StoredMemberEntry::Configured(logged, member_entry) = self else { return false };
        logged != addr
            && !member_entry.as_ref().is_some_and(|member_entry| member_entry.is_at(addr))
    }
}

impl PeerSettings {
    /// Chooses the address to advertise, given what the data directory has stored about this
    /// server.
    #[must_use]
    pub fn advertise(
        &self,
        stored_entry: Option<&StoredMemberEntry>,
        lookup: LocalIpLookup<'_>,
    ) -> AdvertisedAddress {
        let stored = match stored_entry {
            Some(entry) if self.is_derived => self.choose_from_stored_urls(entry, lookup),
            _ => None,
        };
        stored.unwrap_or_else(|| {
            let listed_urls = stored_entry.and_then(|entry| self.overriding_urls(entry, lookup));
            let moved = listed_urls.as_ref().and_then(|peer_urls| {
                let peer_urls = peer_urls.clone();
                let advertised = self.urls.clone();
                MemberEntry { peer_urls, advertised, ..MemberEntry::default() }.overridden_addr()
            });

            let addr = moved.unwrap_or_else(|| self.addr.clone());
            let locality = match host_and_port(&addr).map(|(host, _)| lookup(host)) {
                Some(None) => AddressLocality::Unknown,
                Some(Some(local)) if local.is_empty() => AddressLocality::Foreign,
                _ => AddressLocality::Local,
            };

            let urls = self.urls.clone();
            let reach = self.reach(&addr, lookup);
            AdvertisedAddress { addr, urls, locality, listed_urls, reach }
        })
    }

    /// Chooses the best address among the stored URLs that match a listener. Returns `None` if
    /// there is no suitable one.
    fn choose_from_stored_urls(
        &self,
        stored_entry: &StoredMemberEntry,
        lookup: LocalIpLookup<'_>,
    ) -> Option<AdvertisedAddress> {
        let (last, mut urls) = match stored_entry {
            StoredMemberEntry::Configured(addr, Some(member_entry)) => {
                (Some(addr), member_entry.peer_urls.clone())
            }
            StoredMemberEntry::Configured(addr, None) => (Some(addr), vec![self.url_of(addr)]),
            StoredMemberEntry::EtcdPeerUrls(urls) | StoredMemberEntry::UnverifiedUrls(urls) => {
                (None, urls.clone())
            }
        };

        urls.retain(|url| {
            address(url).is_some_and(|addr| self.reach(&addr, lookup) > AddressReach::NoListener)
        });

        // A listener may have switched to or from TLS since the URLs were stored, so give them the
        // current scheme.
        for url in
            urls.iter_mut().filter(|url| self.urls.iter().all(|own| scheme(own) != scheme(url)))
        {
            *url = self.url_of(&address(url)?);
        }

        // Rank the stored peer addresses. Prefer one that is not a loopback address, then the one
        // that most certainly leads to a listener of this server, and then the one that the Raft
        // configuration already has.
        let as_last = |addr: &str| last.filter(|previous| previous.eq_ignore_ascii_case(addr));
        let rank = |addr: &String| {
            (
                is_local_only(addr),
                std::cmp::Reverse(self.reach(addr, lookup)),
                as_last(addr).is_none(),
            )
        };
        let best =
            addresses(&urls).min_by_key(rank).filter(|addr| !self.is_more_reachable_than(addr))?;
        let reach = self.reach(&best, lookup);
        let addr = as_last(&best).cloned().unwrap_or(best);

        let locality = match reach {
            AddressReach::Elsewhere => AddressLocality::StoredForeign,
            AddressReach::Unknown => AddressLocality::Unknown,
            AddressReach::Here | AddressReach::NoListener => AddressLocality::Local,
        };
        let listed_urls = (urls.len() > 1).then(|| urls.clone());
        Some(AdvertisedAddress { addr, urls, locality, listed_urls, reach })
    }

    /// Returns the stored URLs if they differ from the configured URLs and take precedence over
    /// them, as after a `member update`.
    fn overriding_urls(
        &self,
        stored_entry: &StoredMemberEntry,
        lookup: LocalIpLookup<'_>,
    ) -> Option<Vec<String>> {
        let own = self.reach(&self.addr, lookup);
        let reach = |urls: &[String]| {
            addresses(urls)
                .filter(|addr| !self.is_more_reachable_than(addr))
                .map(|addr| self.reach(&addr, lookup))
                .max()
        };

        let (urls, overrides) = match stored_entry {
            StoredMemberEntry::Configured(_, None) => return None,
            StoredMemberEntry::Configured(_, Some(member_entry)) => {
                (&member_entry.peer_urls, member_entry.advertised == self.urls)
            }
            StoredMemberEntry::EtcdPeerUrls(urls) => {
                let has_no_address = self.is_derived && is_local_only(&self.addr);
                (urls, has_no_address || urls_overlap(urls, &self.urls) || reach(urls) >= Some(own))
            }
            StoredMemberEntry::UnverifiedUrls(urls) => {
                (urls, reach(urls) == Some(AddressReach::Here) && own < AddressReach::Here)
            }
        };
        (overrides && !urls.is_empty() && *urls != self.urls).then(|| urls.clone())
    }

    /// Returns how certain it is that a connection to `addr` arrives at a listener of this server.
    fn reach(&self, addr: &str, lookup: LocalIpLookup<'_>) -> AddressReach {
        let Some((host, port)) = host_and_port(addr) else {
            let is_own = self.socket_files.iter().any(|socket| socket == addr);
            return if is_own { AddressReach::Here } else { AddressReach::NoListener };
        };
        let through = |ip: IpAddr| match lookup(host) {
            Some(local) if ip.is_unspecified() && local.is_empty() => AddressReach::Elsewhere,
            Some(local) if ip.is_unspecified() || local.contains(&ip) => AddressReach::Here,
            None if !ip.is_loopback() => AddressReach::Unknown,
            _ => AddressReach::NoListener,
        };
        let listeners =
            self.listeners.iter().filter(|listener| listener.port() == port && port != 0);
        listeners.map(|listener| through(listener.ip())).max().unwrap_or(AddressReach::NoListener)
    }

    /// Returns whether other machines can dial the configured address, but cannot dial `addr`.
    fn is_more_reachable_than(&self, addr: &str) -> bool {
        is_local_only(addr) && !is_local_only(&self.addr)
    }

    /// Returns the configured URL that has the address `addr`, or else builds a URL for `addr` with
    /// the configured scheme.
    fn url_of(&self, addr: &str) -> String {
        let own =
            self.urls.iter().find(|url| address(url).is_some_and(|candidate| candidate == addr));
        let is_tls = self.urls.first().is_some_and(|url| scheme(url).ends_with('s'));
        let (kind, rest) = addr.split_once("://").unwrap_or(("http", addr));
        own.cloned().unwrap_or_else(|| format!("{kind}{}://{rest}", if is_tls { "s" } else { "" }))
    }
}

impl AdvertisedAddress {
    /// Returns whether the address is known to lead to a listener of this server.
    #[must_use]
    pub fn leads_here(&self) -> bool {
        self.reach == AddressReach::Here
    }

    /// Returns whether a running server must restart in order to advertise the newly computed
    /// address `next`. It must if `next` is known to lead to this server and the current address is
    /// not, as after a move and `etcdctl member update`.
    ///
    /// Normally the two addresses must differ. A server that may run on a copied data directory
    /// (`may_be_copy`) also restarts once DNS points its unchanged address at this machine.
    #[must_use]
    pub fn needs_restart_for(&self, next: &AdvertisedAddress, may_be_copy: bool) -> bool {
        let differs = self.addr != next.addr || may_be_copy;
        differs && !self.leads_here() && next.leads_here()
    }

    /// Returns the member entry that a new cluster must store so that later starts choose the same
    /// address, or `None` if no entry is needed.
    pub(super) fn member_entry(&self, NodeId(node): NodeId) -> Option<MemberEntry> {
        Some(MemberEntry::for_initial_member(node, self.listed_urls.clone()?, self.urls.clone()))
    }
}

/// Returns the address that `url` names, if it has one.
fn address(url: &str) -> Option<String> {
    addresses(&[url.to_owned()]).next()
}

fn scheme(url: &str) -> &str {
    url.split_once("://").map_or("", |(name, _)| name)
}

/// Returns whether only this machine can dial `addr`.
fn is_local_only(addr: &str) -> bool {
    host_and_port(addr)
        .is_none_or(|(host, _)| host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use AddressLocality::{Foreign, Local, StoredForeign, Unknown};
    use StoredMemberEntry::{Configured, EtcdPeerUrls, UnverifiedUrls};

    /// Simulates a machine with the loopback address and 10.0.0.1, whose host name is `here`.
    fn lookup(host: &str) -> Option<Vec<IpAddr>> {
        match host {
            "here" | "10.0.0.1" => Some(vec![[10, 0, 0, 1].into()]),
            "127.0.0.1" => Some(vec![[127, 0, 0, 1].into()]),
            "unknown" => None,
            _ => Some(Vec::new()),
        }
    }

    fn urls(addrs: &str) -> Vec<String> {
        addrs.split(' ').map(|addr| format!("http://{addr}")).collect()
    }

    fn settings(listeners: &str, given: Option<&str>) -> PeerSettings {
        let urls = urls(given.unwrap_or(listeners));
        let listeners = listeners.split(' ').map(|it| it.parse().expect("an address")).collect();
        let addr = address(&urls[0]).expect("a URL");
        PeerSettings {
            addr,
            urls,
            is_derived: given.is_none(),
            listeners,
            socket_files: Vec::new(),
        }
    }

    fn logged(addr: &str) -> StoredMemberEntry {
        Configured(addr.to_owned(), None)
    }

    fn updated(from: &str, to: &str) -> StoredMemberEntry {
        let member_entry =
            MemberEntry { peer_urls: urls(to), advertised: urls(from), ..MemberEntry::default() };
        Configured(from.to_owned(), Some(member_entry.into()))
    }

    #[test]
    fn each_listing_gives_an_address_that_a_new_cluster_keeps() {
        const ALL: &str = "0.0.0.0:1";
        for (listeners, given, stored_entry, addr, locality) in [
            (ALL, None, logged("10.0.0.1:1"), "10.0.0.1:1", Local),
            (ALL, None, logged("10.0.0.2:1"), "10.0.0.2:1", StoredForeign),
            (ALL, None, logged("there:1"), "there:1", StoredForeign),
            (ALL, None, logged("unknown:1"), "unknown:1", Unknown),
            (ALL, Some("unknown:1"), logged("unknown:1"), "unknown:1", Unknown),
            (ALL, None, logged("here:2"), "127.0.0.1:1", Local),
            (ALL, None, updated("there:1", "here:1"), "here:1", Local),
            (ALL, None, EtcdPeerUrls(urls("127.0.0.1:1 there:1")), "there:1", StoredForeign),
            (ALL, None, EtcdPeerUrls(urls("there:2")), "there:2", Foreign),
            (ALL, None, UnverifiedUrls(urls("here:1")), "here:1", Local),
            ("10.0.0.1:1", None, logged("here:1"), "here:1", Local),
            ("10.0.0.1:1", None, logged("there:1"), "10.0.0.1:1", Local),
            ("10.0.0.1:1 127.0.0.1:1", None, logged("127.0.0.1:1"), "10.0.0.1:1", Local),
            (ALL, Some("there:1"), logged("here:1"), "there:1", Foreign),
            (ALL, Some("there:1"), updated("there:1", "here:1"), "here:1", Local),
            (ALL, Some("here:1"), updated("old:1", "there:1"), "here:1", Local),
            (ALL, Some("old:1"), EtcdPeerUrls(urls("here:1")), "here:1", Local),
            (ALL, Some("old:1"), EtcdPeerUrls(urls("there:1")), "there:1", Foreign),
            (ALL, Some("here:1"), EtcdPeerUrls(urls("old:1")), "here:1", Local),
            (ALL, Some("old:1"), UnverifiedUrls(urls("here:1")), "here:1", Local),
            (ALL, Some("there:1"), UnverifiedUrls(urls("localhost:1")), "there:1", Foreign),
        ] {
            let settings = settings(listeners, given);
            let chosen = settings.advertise(Some(&stored_entry), &lookup);
            assert_eq!(
                (&*chosen.addr, chosen.locality),
                (addr, locality),
                "{given:?} {stored_entry:?}"
            );
            let kept =
                Configured(chosen.addr.clone(), chosen.member_entry(NodeId(1)).map(Box::new));
            let again = settings.advertise(Some(&kept), &lookup);
            assert_eq!(
                (again.addr, again.listed_urls),
                (chosen.addr, chosen.listed_urls),
                "{stored_entry:?}"
            );
        }
    }

    #[test]
    fn a_listener_changes_the_scheme_of_stored_urls_and_adds_none() {
        let mut settings = settings("10.0.0.1:1 127.0.0.1:1", None);
        assert_eq!(
            settings.advertise(Some(&logged("10.0.0.1:1")), &lookup).urls,
            urls("10.0.0.1:1")
        );
        settings.urls = vec!["https://10.0.0.1:1".to_owned()];
        let chosen = settings.advertise(Some(&updated("here:1", "here:1")), &lookup);
        assert_eq!(chosen.urls, ["https://here:1"]);
    }

    #[test]
    fn only_an_address_that_leads_elsewhere_yields_to_one_that_leads_here() {
        let at = |addr| settings("0.0.0.0:1", None).advertise(Some(&logged(addr)), &lookup);
        let moves = [("old:1", "here:1"), ("old:1", "there:1"), ("10.0.0.1:1", "here:1")];
        assert_eq!(
            moves.map(|(from, to)| at(from).needs_restart_for(&at(to), true)),
            [true, false, false]
        );
    }
}

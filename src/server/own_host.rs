//! Chooses the addresses at which a server listens for the host of `bind-addr`, and follows their
//! changes.
//!
//! A *private* address is a loopback, link-local or private-range address, and any other is
//! *public*. The *primary* address is the one at which the server must be able to bind every port.
//! The *seeds* are the addresses at which the server looks for its cluster.
//!
//! | an address of the name | the server |
//! |---|---|
//! | belongs to this machine | listens there |
//! | does not, or not yet, like a tentative IPv6 address | checks again later |
//! | is public, while the primary address is private and clients need no certificate | warns, and does not listen there |
//! | is public, and the name had no public address of its IP family at the start | warns, and does not listen there |
//! | was removed from DNS | keeps listening there while the machine has it |
//!
//! Public addresses are restricted because a firewall may not cover them. If clients need
//! certificates, the server listens on a public address too, but not for the metrics, which anyone
//! can read. The name's first public address of an IP family takes effect only after a restart. Any
//! other new address takes effect at once.
//!
//! Peers and clients cache an address long after DNS has dropped it, and a lookup may fail. The
//! server therefore stops using an address only when the machine loses it, and never because of
//! DNS.
//!
//! Debian maps a machine's own name to the [`DEBIAN_PLACEHOLDER`] 127.0.1.1, which hides the
//! address under which other machines reach it. If the name has no other usable address, the server
//! uses the source addresses of its routes to the seeds. If those are public and clients need no
//! certificate, the server does not start.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, TcpListener, ToSocketAddrs};
use std::thread;
use std::time::Duration;

use super::error::runtime_failed;
use crate::rpc::{HostAddresses, routes};

/// The loopback address to which Debian's `/etc/hosts` maps the name of a machine without a
/// permanent IP address.
const DEBIAN_PLACEHOLDER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 1, 1));
/// The pause between two lookups of the name while the server runs.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of addresses to listen on. Each takes four file descriptors.
const MAX_ADDRESSES: usize = 16;

/// The host name in the setting `bind-addr`, and the IP addresses of this machine on which the
/// server listens because that name resolves to them.
#[derive(Clone, Debug)]
pub(super) struct OwnHost {
    name: String,
    /// The primary listen address. The server does not start unless it can bind every port there,
    /// whereas a failure at another address only causes a warning.
    pub(super) first: IpAddr,
    /// The IP addresses on which the server listens. Initially the first one is the primary
    /// address, `first`. The list changes as the name gains addresses or the machine loses them.
    pub(super) listening: Vec<IpAddr>,
    /// The addresses of the name that belong to this machine, but are not listened on because they
    /// are public or too many.
    omitted: Vec<IpAddr>,
    /// The addresses of `name` from the last DNS lookup that succeeded. They stay in use while
    /// lookups fail.
    resolved: Vec<IpAddr>,
    routes: SeedRoutes,
    /// The public IP addresses that the server was allowed to listen on when it started. If the
    /// name later gains a public address, the server listens there only if one of these has the
    /// same family (IPv4 or IPv6), because a firewall may not cover the other family.
    public: Vec<IpAddr>,
}

/// The local IP addresses from which this machine reaches the seeds, the servers that it is
/// configured to join. They are looked up only if the server's name resolves to 127.0.1.1
/// ([`DEBIAN_PLACEHOLDER`]). Peers cannot reach that address, so the server may listen on these
/// too.
#[derive(Clone, Debug, Default)]
pub(super) struct SeedRoutes {
    /// The `host:port` of each seed.
    seeds: Vec<String>,
    /// The source addresses from which this machine sends to the seeds, without loopback addresses.
    sources: Vec<IpAddr>,
}

impl SeedRoutes {
    /// Looks the seeds up, and asks the kernel for its routes to them. May block.
    pub(super) fn find(seeds: Vec<String>) -> SeedRoutes {
        let addrs = seeds.iter().filter_map(|seed| seed.to_socket_addrs().ok()).flatten();
        let sources = addrs.filter_map(routes::source_for).filter(|ip| !ip.is_loopback()).collect();
        SeedRoutes { seeds, sources }
    }
}

impl OwnHost {
    /// Chooses the addresses to listen on among the `resolved` addresses of `name`. `local` has
    /// those that belong to this machine, in the same order.
    ///
    /// # Panics
    /// When `local` is empty.
    pub(super) fn new(
        name: &str,
        resolved: Vec<IpAddr>,
        local: &[IpAddr],
        routes: SeedRoutes,
        needs_certificates: bool,
    ) -> Self {
        let sources = &routes.sources;
        let mut first = primary_address(local).expect("the caller has found an address");
        let mut is_public = !is_private(first);
        if !sources.is_empty() {
            // The name resolves to Debian's 127.0.1.1, which does not show whether the cluster uses
            // public addresses. Assume that it does, and so allow listening on them, only if the
            // name also has a public address and this machine reaches all seeds from public
            // addresses.
            let others = Vec::from_iter(local.iter().copied().filter(|ip| !ip.is_loopback()));
            is_public = primary_address(&others).is_some_and(|ip| !is_private(ip))
                && !sources.iter().any(|ip| is_private(*ip));
            first = DEBIAN_PLACEHOLDER;
        }

        // Collect the public addresses that the server may listen on. Include those of the name
        // that the machine does not have yet, because it may get them shortly after the start, as
        // with IPv6 autoconfiguration (SLAAC).
        let known = resolved.iter().chain(sources).copied().filter(|ip| !ip.is_unspecified());
        let is_allowed = |ip: &IpAddr| (is_public || needs_certificates) && !is_private(*ip);
        let public = known.filter(is_allowed).collect();

        let usable = [local, sources].concat();
        let mut own = OwnHost {
            name: name.to_owned(),
            first,
            listening: vec![first],
            omitted: Vec::new(),
            resolved,
            routes,
            public,
        };
        own.update(|ip| match usable.contains(&ip) {
            true => Ok(()),
            false => Err(ErrorKind::AddrNotAvailable.into()),
        });
        own
    }

    /// Returns whether the server listens only on loopback addresses, so that no other machine can
    /// reach it.
    pub(super) fn is_unreachable(&self) -> bool {
        self.listening.iter().all(IpAddr::is_loopback)
    }

    /// Returns an error's cause and its fix if the server must not start because its peers could
    /// not reach it. That happens if its name resolves only to loopback addresses, and the address
    /// from which it reaches its seeds is a public one. Without client certificates, the server
    /// does not listen there on its own initiative.
    pub(super) fn start_error(&self) -> Option<(String, String)> {
        let source = self.routes.sources.first().filter(|_| self.is_unreachable())?;
        let name = &self.name;
        Some((
            format!(
                "{name} is {DEBIAN_PLACEHOLDER} on this machine, and the route to the seeds leaves from the public \
                 address {source}"
            ),
            format!(
                "give --listen-ip with the address that the other members dial, or give {name} that address in \
                 /etc/hosts"
            ),
        ))
    }

    /// Returns a warning's cause and its fix if the server does not listen on some local addresses
    /// of its host name, because they are public or because there are more than `MAX_ADDRESSES`.
    pub(super) fn omission_warning(&self) -> Option<(String, String)> {
        let name = &self.name;
        let omitted = format_ips(&self.omitted);
        if self.omitted.is_empty() {
            None
        } else if self.listening.len() == MAX_ADDRESSES {
            Some((
                format!("{name} has over {MAX_ADDRESSES} addresses; not listening on {omitted}"),
                "give --listen-ip 0.0.0.0".to_owned(),
            ))
        } else {
            Some((
                format!("{name} also has a public address; not listening on {omitted}"),
                "to open it, restart with --tls-client-cert-auth, or with --listen-ip 0.0.0.0 if a firewall \
                 covers all addresses"
                    .to_owned(),
            ))
        }
    }

    /// Writes the listen addresses to `published`, from which the listeners learn where to bind.
    /// Starts a thread that resolves the host name periodically and updates them, until the process
    /// ends. Does neither if the host is an IP address, which cannot change. Returns the primary
    /// listen address.
    pub(super) fn follow(mut self, published: &HostAddresses) -> Result<IpAddr, String> {
        let first = self.first;
        let published = published.clone();
        if first.is_unspecified() || self.name.parse::<IpAddr>().is_ok() {
            return Ok(first);
        }
        published.publish(self.listening.clone());

        // The lookups run on their own thread, so one that hangs only delays the next.
        let follow = move || {
            loop {
                thread::sleep(LOOKUP_INTERVAL);
                self.refresh();
                published.publish(self.listening.clone());
            }
        };
        thread::Builder::new()
            .name("mokv-own-name".to_owned())
            .spawn(follow)
            .map_err(runtime_failed)?;
        Ok(first)
    }

    /// Resolves the server's host name again, updates the addresses to listen on, and logs any
    /// change. May block on DNS.
    fn refresh(&mut self) {
        let before = self.clone();
        if let Ok(resolved) = resolve(&self.name) {
            self.resolved = resolved;
        }
        self.routes = SeedRoutes::find(std::mem::take(&mut self.routes.seeds));
        self.update(probe);

        let host = &self.name;
        let addresses = format_ips(&self.listening);
        if self.listening.is_empty() && !before.listening.is_empty() {
            tracing::warn!(host, "this server's name has no address to listen on; waiting for one");
        } else if self.listening != before.listening {
            tracing::info!(host, addresses, "the addresses of this server's name have changed");
        }
        if let Some((cause, fix)) =
            self.omission_warning().filter(|_| self.omitted != before.omitted)
        {
            tracing::warn!("{cause}; {fix}");
        }
    }

    /// Recomputes the addresses to listen on. An address is dropped only when the machine has lost
    /// it, and not when DNS has, because peers and clients may have cached it. Each local address
    /// of the host name is added to `listening`, or to `omitted` if it is not allowed. `probe`
    /// succeeds if this machine has the address that it is called with.
    fn update(&mut self, probe: impl Fn(IpAddr) -> io::Result<()>) {
        // Only `AddrNotAvailable` means that the address is gone. `probe` binds a socket, so it
        // also fails for lack of file descriptors or ports.
        let is_gone =
            |ip| probe(ip).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable);
        self.listening.retain(|ip| !is_gone(*ip));

        self.omitted.clear();
        // Filtering DNS servers respond with 0.0.0.0. Skip it, because a listener there would
        // accept connections on all addresses.
        let is_usable = |ip: &IpAddr| !ip.is_unspecified() && probe(*ip).is_ok();
        let named = Vec::from_iter(self.resolved.iter().copied().filter(is_usable));
        for ip in &named {
            self.add(*ip);
        }

        if !named.iter().any(|ip| !ip.is_loopback() && self.listening.contains(ip)) {
            for ip in self.routes.sources.clone() {
                self.add(ip);
            }
        }

        // Sort the list, because name servers rotate their records, and a new order must not be
        // logged as a change.
        self.omitted.sort_unstable();
        self.omitted.dedup();
    }

    /// Adds `ip`, an address of this machine, to the addresses to listen on. Adds it to `omitted`
    /// instead, for a warning, if it is a public address that the server may not open, or if
    /// `MAX_ADDRESSES` is reached.
    fn add(&mut self, ip: IpAddr) {
        if self.listening.contains(&ip) {
            return;
        }

        // Listen on a public address only if the server was allowed a public address of the same
        // family (IPv4 or IPv6) when it started. The operator's firewall may not cover the other
        // family.
        let has_family = self.public.iter().any(|other| other.is_ipv4() == ip.is_ipv4());
        if (is_private(ip) || has_family) && self.listening.len() < MAX_ADDRESSES {
            self.listening.push(ip);
        } else {
            self.omitted.push(ip);
        }
    }
}

/// Chooses the primary listen address among `ips`, the addresses of the server's host name. If that
/// address is private, the server avoids the name's public addresses unless clients need
/// certificates.
///
/// IPv4 is preferred, although resolvers list IPv6 first, so that adding an IPv6 record to the name
/// does not change the primary address that clients already use.
fn primary_address(ips: &[IpAddr]) -> Option<IpAddr> {
    let preferred = *ips.first()?;
    let is_counterpart = |ip: &IpAddr| {
        ip.is_ipv4() && !ip.is_unspecified() && ip.is_loopback() == preferred.is_loopback()
    };
    Some(ips.iter().copied().find(is_counterpart).unwrap_or(preferred))
}

/// Returns whether `host` is a name that resolves to Debian's [`DEBIAN_PLACEHOLDER`] as `ip`. Other
/// machines cannot reach the host at that address.
pub(super) fn is_placeholder(host: &str, ip: IpAddr) -> bool {
    ip == DEBIAN_PLACEHOLDER && host.parse::<IpAddr>().is_err()
}

/// Returns the addresses of `host`, in the order of the resolver. May block.
pub(super) fn resolve(host: &str) -> io::Result<Vec<IpAddr>> {
    Ok((host, 0).to_socket_addrs()?.map(|addr| addr.ip()).collect())
}

/// Checks that a socket can be bound to `ip` now. This may also succeed for a floating address that
/// another machine currently holds.
pub(super) fn probe(ip: IpAddr) -> io::Result<()> {
    TcpListener::bind((ip, 0)).map(drop)
}

/// Formats `ips` as a comma-separated list for messages.
pub(super) fn format_ips(ips: &[IpAddr]) -> String {
    Vec::from_iter(ips.iter().map(IpAddr::to_string)).join(", ")
}

/// Returns whether `ip` is a loopback, link-local or private address.
pub(super) fn is_private(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => {
            // The shared address space of RFC 6598, which clouds and VPNs use like the private
            // ranges of RFC 1918.
            let is_shared = matches!(ip.octets(), [100, 64..=127, ..]);
            ip.is_loopback() || ip.is_link_local() || ip.is_private() || is_shared
        }
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unicast_link_local() || ip.is_unique_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ips(text: &str) -> Vec<IpAddr> {
        text.split_whitespace().map(|ip| ip.parse().unwrap()).collect()
    }

    fn started(addresses: &str, needs_certificates: bool) -> OwnHost {
        with_routes(addresses, "", needs_certificates)
    }

    fn with_routes(addresses: &str, sources: &str, needs_certificates: bool) -> OwnHost {
        let routes = SeedRoutes { seeds: Vec::new(), sources: ips(sources) };
        OwnHost::new("kv", ips(addresses), &ips(addresses), routes, needs_certificates)
    }

    /// Simulates a refresh in which the name resolves to `of_name` and the machine has the
    /// addresses `of_machine`.
    fn change(own: &mut OwnHost, of_name: &str, of_machine: &str) {
        own.resolved = ips(of_name);
        own.update(|ip| match ips(of_machine).contains(&ip) {
            true => Ok(()),
            false => Err(ErrorKind::AddrNotAvailable.into()),
        });
    }

    #[test]
    fn a_start_prefers_ipv4_and_adds_no_public_address_to_a_private_one_without_client_certificates()
     {
        for (addresses, needs_certificates, listening, omitted) in [
            ("fd00::1 10.0.0.1 10.0.0.1", false, "10.0.0.1 fd00::1", ""),
            ("2001:db8::1 10.0.0.1", false, "10.0.0.1", "2001:db8::1"),
            ("2001:db8::1 10.0.0.1", true, "10.0.0.1 2001:db8::1", ""),
            ("100.64.0.1 192.0.2.1", false, "100.64.0.1", "192.0.2.1"),
            ("2001:db8::1 192.0.2.1", false, "192.0.2.1 2001:db8::1", ""),
            ("fd00::1 192.0.2.1", false, "192.0.2.1 fd00::1", ""),
            ("::1 127.0.0.1", false, "127.0.0.1 ::1", ""),
            ("::1 192.0.2.1", false, "::1", "192.0.2.1"),
            ("2001:db8::1 127.0.1.1", false, "2001:db8::1 127.0.1.1", ""),
            ("fd00::1 0.0.0.0", true, "fd00::1", ""),
        ] {
            let own = started(addresses, needs_certificates);
            assert_eq!(own.first, own.listening[0]);
            assert_eq!((own.listening, own.omitted), (ips(listening), ips(omitted)), "{addresses}");
        }
    }

    #[test]
    fn an_address_is_used_from_when_name_and_machine_have_it_until_the_machine_loses_it() {
        let mut own = started("10.0.0.1", false);
        for (of_name, of_machine, listening) in [
            ("10.0.0.1 fd00::1", "10.0.0.1", "10.0.0.1"),
            ("10.0.0.1 fd00::1", "10.0.0.1 fd00::1", "10.0.0.1 fd00::1"),
            ("10.0.0.2", "10.0.0.1 fd00::1", "10.0.0.1 fd00::1"),
            ("10.0.0.2", "10.0.0.2 fd00::1", "fd00::1 10.0.0.2"),
            // Losing the private addresses does not make the server listen on a public one.
            ("10.0.0.2 2001:db8::1", "2001:db8::1", ""),
            ("10.0.0.2 2001:db8::1", "10.0.0.2 2001:db8::1", "10.0.0.2"),
        ] {
            change(&mut own, of_name, of_machine);
            assert_eq!(own.listening, ips(listening), "{of_name} on {of_machine}");
        }

        own.update(|_| Err(ErrorKind::AddrInUse.into()));
        assert_eq!(own.listening, ips("10.0.0.2"));
    }

    #[test]
    fn a_running_server_opens_a_public_address_only_in_a_family_in_which_it_had_one() {
        for (at_start, needs_certificates, later, listening) in [
            ("192.0.2.1", false, "192.0.2.2 2001:db8::1 fd00::1", "192.0.2.2 fd00::1"),
            ("192.0.2.1 2001:db8::1", false, "192.0.2.1 2001:db8::2", "192.0.2.1 2001:db8::2"),
            ("10.0.0.1", true, "10.0.0.1 192.0.2.1 2001:db8::1", "10.0.0.1"),
            ("10.0.0.1 2001:db8::1", true, "192.0.2.1 2001:db8::2", "2001:db8::2"),
            ("10.0.0.1 2001:db8::1", false, "10.0.0.1 2001:db8::2", "10.0.0.1"),
        ] {
            let mut own = started(at_start, needs_certificates);
            change(&mut own, later, later);
            assert_eq!(own.listening, ips(listening), "{at_start}, then {later}");
        }
    }

    #[test]
    fn a_public_address_of_the_name_may_reach_the_machine_after_the_start() {
        let both = "192.0.2.1 2001:db8::1";
        let mut own =
            OwnHost::new("kv", ips(both), &ips("192.0.2.1"), SeedRoutes::default(), false);

        change(&mut own, both, both);
        assert_eq!(own.listening, ips(both));
    }

    #[test]
    fn the_routes_to_the_seeds_complete_a_name_that_has_only_the_placeholder() {
        for (addresses, sources, needs_certificates, extra, fails_to_start) in [
            ("127.0.1.1", "", false, "", false),
            ("127.0.1.1", "10.0.0.1 10.0.0.1 172.16.0.1", false, "10.0.0.1 172.16.0.1", false),
            ("127.0.1.1", "2001:db8::1 10.0.0.1", false, "10.0.0.1", false),
            ("127.0.1.1", "192.0.2.1", false, "", true),
            ("127.0.1.1", "192.0.2.1", true, "192.0.2.1", false),
            ("127.0.1.1 10.0.0.1", "172.16.0.1", false, "10.0.0.1", false),
            ("127.0.1.1 10.0.0.1 192.0.2.1", "192.0.2.1", false, "10.0.0.1", false),
            ("127.0.1.1 192.0.2.1", "192.0.2.1", false, "192.0.2.1", false),
            ("127.0.1.1 192.0.2.1", "", false, "", false),
            ("2001:db8::1 127.0.1.1", "10.0.0.1", false, "10.0.0.1", false),
        ] {
            let own = with_routes(addresses, sources, needs_certificates);
            let expected = (ips(&format!("127.0.1.1 {extra}")), fails_to_start);
            let found = (own.listening.clone(), own.start_error().is_some());
            assert_eq!(found, expected, "{addresses} through {sources}");
        }
    }

    #[test]
    fn a_server_follows_the_route_to_its_seeds_but_not_to_a_public_address() {
        let mut own = with_routes("127.0.1.1", "", false);
        for (source, listening) in [
            ("10.0.0.1", "127.0.1.1 10.0.0.1"),
            ("192.0.2.1", "127.0.1.1"),
            ("10.0.0.2", "127.0.1.1 10.0.0.2"),
        ] {
            own.routes.sources = ips(source);
            change(&mut own, "127.0.1.1", &format!("127.0.1.1 {source}"));
            assert_eq!(own.listening, ips(listening));
        }
    }

    #[test]
    fn the_number_of_addresses_is_bounded() {
        let addresses: String = (0..=MAX_ADDRESSES).map(|last| format!("10.0.0.{last} ")).collect();
        let (cause, _) = started(&addresses, true).omission_warning().unwrap();
        assert_eq!(cause, "kv has over 16 addresses; not listening on 10.0.0.16");
    }
}

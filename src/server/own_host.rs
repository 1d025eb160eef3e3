//! Chooses the addresses at which a server listens for the host of `bind-addr`, and follows their changes.
//!
//! | an address of the name | the server |
//! |---|---|
//! | is of this machine | listens there |
//! | is not, or not yet, as a tentative one of IPv6 | asks again later |
//! | is public, while the first one is private and the server has no TLS | warns, and does not listen there |
//! | has left the name | listens there for as long as the machine has it |
//!
//! Peers and clients keep an address long after DNS has dropped it, and a lookup may fail. So only the machine,
//! and never DNS, ends the use of an address.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, TcpListener, ToSocketAddrs};
use std::thread;
use std::time::Duration;

use super::error::runtime_failed;
use crate::rpc::HostAddresses;

/// The pause between two lookups of the name while the server runs.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
/// The most addresses. Each takes four file descriptors.
const MAX_ADDRESSES: usize = 16;

/// The host of `bind-addr`, as this machine has it.
#[derive(Clone, Debug)]
pub(super) struct OwnHost {
    name: String,
    /// The address at which a start must be able to bind every port.
    pub(super) first: IpAddr,
    /// The addresses to listen on. At the start, they begin with `first`.
    pub(super) listening: Vec<IpAddr>,
    /// The addresses of the name and of this machine at which the server does not listen.
    omitted: Vec<IpAddr>,
    /// The result of the last lookup that succeeded.
    resolved: Vec<IpAddr>,
    allows_public: bool,
}

impl OwnHost {
    /// Chooses among the `resolved` addresses of `name`. `local` are those of this machine, in the same order.
    ///
    /// # Panics
    /// When `local` is empty.
    pub(super) fn new(name: &str, resolved: Vec<IpAddr>, local: &[IpAddr], has_tls: bool) -> Self {
        // Resolvers put IPv6 first. A name that gains such an address must keep the one that its clients use.
        let is_counterpart = |ip: &IpAddr| {
            ip.is_ipv4() && !ip.is_unspecified() && ip.is_loopback() == local[0].is_loopback()
        };
        let first = local.iter().copied().find(is_counterpart).unwrap_or(local[0]);

        let mut own = OwnHost {
            name: name.to_owned(),
            first,
            listening: vec![first],
            omitted: Vec::new(),
            resolved,
            allows_public: has_tls || !is_private(first),
        };
        own.update(|ip| match local.contains(&ip) {
            true => Ok(()),
            false => Err(ErrorKind::AddrNotAvailable.into()),
        });
        own
    }

    /// Returns the cause and the fix, if the server does not listen at some of its addresses.
    pub(super) fn omission(&self) -> Option<(String, String)> {
        let (name, omitted) = (&self.name, list(&self.omitted));
        if self.omitted.is_empty() {
            None
        } else if self.listening.len() == MAX_ADDRESSES {
            Some((
                format!("{name} has over {MAX_ADDRESSES} addresses; not listening on {omitted}"),
                "give --listen-ip 0.0.0.0".to_owned(),
            ))
        } else {
            Some((
                format!(
                    "{name} also has a public address; without TLS, not listening on {omitted}"
                ),
                "use TLS, or give --listen-ip 0.0.0.0 if a firewall covers all addresses"
                    .to_owned(),
            ))
        }
    }

    /// Publishes the addresses of a name, now and until the process ends. Returns the first one.
    pub(super) fn follow(mut self, published: &HostAddresses) -> Result<IpAddr, String> {
        let (first, published) = (self.first, published.clone());
        if first.is_unspecified() || self.name.parse::<IpAddr>().is_ok() {
            return Ok(first);
        }
        published.publish(self.listening.clone());

        // A lookup that hangs delays only the next one.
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

    /// Looks the name up again, and logs what has changed. May block.
    fn refresh(&mut self) {
        let before = self.clone();
        if let Ok(resolved) = resolve(&self.name) {
            self.resolved = resolved;
        }
        self.update(probe);

        let (host, addresses) = (&self.name, list(&self.listening));
        if self.listening.is_empty() && !before.listening.is_empty() {
            tracing::warn!(host, "this server's name has no address to listen on; waiting for one");
        } else if self.listening != before.listening {
            tracing::info!(host, addresses, "the addresses of this server's name have changed");
        }
        if let Some((cause, fix)) = self.omission().filter(|_| self.omitted != before.omitted) {
            tracing::warn!("{cause}; {fix}");
        }
    }

    /// Applies the table in the module docs.
    fn update(&mut self, probe: impl Fn(IpAddr) -> io::Result<()>) {
        // A probe also fails for a lack of file descriptors or ports.
        let is_gone = |ip| probe(ip).is_err_and(|it| it.kind() == ErrorKind::AddrNotAvailable);
        self.listening.retain(|ip| !is_gone(*ip));

        self.omitted.clear();
        for ip in self.resolved.iter().copied() {
            // DNS filters answer with 0.0.0.0, which a listener takes for all addresses.
            if self.listening.contains(&ip) || ip.is_unspecified() || probe(ip).is_err() {
                continue;
            }
            let is_allowed = self.allows_public || is_private(ip);
            if is_allowed && self.listening.len() < MAX_ADDRESSES {
                self.listening.push(ip);
            } else {
                self.omitted.push(ip);
            }
        }

        // Name servers rotate their answers, and that is no change.
        self.omitted.sort_unstable();
        self.omitted.dedup();
    }
}

/// Returns the addresses of `host`, in the order of the resolver. May block.
pub(super) fn resolve(host: &str) -> io::Result<Vec<IpAddr>> {
    Ok((host, 0).to_socket_addrs()?.map(|addr| addr.ip()).collect())
}

/// Checks that a socket can have the address `ip` now.
pub(super) fn probe(ip: IpAddr) -> io::Result<()> {
    TcpListener::bind((ip, 0)).map(drop)
}

/// Returns the addresses as a text for people.
pub(super) fn list(ips: &[IpAddr]) -> String {
    Vec::from_iter(ips.iter().map(IpAddr::to_string)).join(", ")
}

/// Returns whether `ip` is in a range for one machine, one link or a private network.
fn is_private(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => {
            // RFC 6598. Clouds and VPNs use it beside the ranges of RFC 1918.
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

    fn started(addresses: &str, has_tls: bool) -> OwnHost {
        OwnHost::new("kv", ips(addresses), &ips(addresses), has_tls)
    }

    #[test]
    fn a_start_prefers_ipv4_and_adds_no_public_address_to_a_private_one_without_tls() {
        for (addresses, has_tls, listening, omitted) in [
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
            let own = started(addresses, has_tls);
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
            // The loss of the private addresses opens no public one.
            ("10.0.0.2 2001:db8::1", "2001:db8::1", ""),
            ("10.0.0.2 2001:db8::1", "10.0.0.2 2001:db8::1", "10.0.0.2"),
        ] {
            own.resolved = ips(of_name);
            own.update(|ip| match ips(of_machine).contains(&ip) {
                true => Ok(()),
                false => Err(ErrorKind::AddrNotAvailable.into()),
            });
            assert_eq!(own.listening, ips(listening), "{of_name} on {of_machine}");
        }

        own.update(|_| Err(ErrorKind::AddrInUse.into()));
        assert_eq!(own.listening, ips("10.0.0.2"));
    }

    #[test]
    fn the_number_of_addresses_is_bounded() {
        let addresses: String = (0..=MAX_ADDRESSES).map(|last| format!("10.0.0.{last} ")).collect();
        let (cause, _) = started(&addresses, true).omission().unwrap();
        assert_eq!(cause, "kv has over 16 addresses; not listening on 10.0.0.16");
    }
}

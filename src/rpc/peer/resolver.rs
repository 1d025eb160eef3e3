//! Resolves and caches the addresses that peers advertise. If a lookup fails, the name keeps its
//! last addresses, so that the cluster keeps working while DNS is down.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use crate::rpc::lookup;
use crate::runtime::wait::within;
use crate::runtime::{self, StreamAddress};

/// How long a dial waits for a lookup before it falls back to the cached addresses.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// The age at which cached addresses are looked up again before they are used for UDP packets. A
/// dial always makes a new lookup.
const MAX_AGE: Duration = Duration::from_secs(30);
/// The most cached names. At this limit, the whole cache is cleared.
const MAX_NAMES: usize = 1024;

#[derive(Default)]
pub(super) struct PeerResolver {
    names: RefCell<BTreeMap<String, Rc<CachedName>>>,
    prefers_ipv4: bool,
}

#[derive(Default)]
struct CachedName {
    prefers_ipv4: bool,
    /// The last resolved addresses. The one that was last dialed successfully comes first.
    addrs: RefCell<Vec<SocketAddr>>,
    /// The error of the last lookup.
    error: RefCell<Option<String>>,
    looked_up_at: Cell<Option<Instant>>,
    /// Cancelled when the running lookup ends.
    lookup: RefCell<Option<CancellationToken>>,
}

impl PeerResolver {
    /// Creates an empty cache. With `prefers_ipv4`, a name's IPv6 addresses come last, unless a
    /// dial has succeeded only over IPv6.
    ///
    /// The order matters for UDP, where the sender learns of no loss. If packets went to an IPv6
    /// address behind a firewall that admits only IPv4, they would be dropped forever.
    pub(super) fn new(prefers_ipv4: bool) -> PeerResolver {
        PeerResolver { names: RefCell::default(), prefers_ipv4 }
    }

    /// Looks up `target`, and returns its addresses. Returns the cached addresses if the lookup
    /// fails or is slow.
    pub(super) async fn resolve(&self, target: &str) -> io::Result<Vec<StreamAddress>> {
        if let Some(addr) = literal(target) {
            return Ok(vec![addr]);
        }
        let name = self.name(target);
        let finished = name.look_up(target);
        let is_known = !name.addrs.borrow().is_empty();
        match is_known {
            true => drop(within(LOOKUP_TIMEOUT, finished.cancelled()).await),
            false => finished.cancelled().await,
        }
        let error = || name.error.borrow().clone().unwrap_or("the name has no address".to_owned());
        name.addresses().ok_or_else(|| io::Error::other(error()))
    }

    /// Returns the cached addresses of `target`, if there are any, without waiting. Refreshes old
    /// ones in the background.
    pub(super) fn cached(&self, target: &str) -> Option<Vec<StreamAddress>> {
        if let Some(addr) = literal(target) {
            return Some(vec![addr]);
        }
        let name = self.name(target);
        if name.looked_up_at.get().is_some_and(|at| at.elapsed() >= MAX_AGE) {
            name.look_up(target);
        }
        name.addresses()
    }

    /// Records that a dial to this address of `target` has succeeded, so that it is tried first
    /// from now on.
    pub(super) fn prefer(&self, target: &str, addr: &StreamAddress) {
        if let Some(name) = self.names.borrow().get(target) {
            name.addrs.borrow_mut().sort_by_key(|known| Some(*known) != addr.as_ip());
        }
    }

    fn name(&self, target: &str) -> Rc<CachedName> {
        let mut names = self.names.borrow_mut();
        if names.len() >= MAX_NAMES {
            names.clear();
        }
        let new =
            || Rc::new(CachedName { prefers_ipv4: self.prefers_ipv4, ..CachedName::default() });
        Rc::clone(names.entry(target.to_owned()).or_insert_with(new))
    }
}

impl CachedName {
    fn addresses(&self) -> Option<Vec<StreamAddress>> {
        let addrs = self.addrs.borrow();
        (!addrs.is_empty()).then(|| addrs.iter().copied().map(StreamAddress::Ip).collect())
    }

    /// Starts a lookup, unless one is already running. Returns a token that is cancelled when the
    /// lookup ends.
    fn look_up(self: &Rc<Self>, target: &str) -> CancellationToken {
        if let Some(running) = &*self.lookup.borrow() {
            return running.clone();
        }
        let finished = CancellationToken::new();
        let name = Rc::clone(self);
        let target = target.to_owned();
        self.lookup.replace(Some(finished.clone()));
        self.looked_up_at.set(Some(Instant::now()));
        runtime::spawn(async move {
            let result = lookup::on_a_thread(move || target.to_socket_addrs()).await;
            let result = result.unwrap_or_else(|| Err(io::Error::other("no thread for a lookup")));
            name.record(result.map(Iterator::collect));
            if let Some(finished) = name.lookup.take() {
                finished.cancel();
            }
        })
        .detach();
        finished
    }

    /// Stores the result of a lookup. A failed or empty result keeps the previous addresses. The
    /// address that came first stays first, if the name still has it.
    fn record(&self, result: io::Result<Vec<SocketAddr>>) {
        self.error.replace(result.as_ref().err().map(ToString::to_string));
        if let Some(mut resolved) = result.ok().filter(|resolved| !resolved.is_empty()) {
            let preferred = self.addrs.borrow().first().copied();
            resolved.sort_by_key(|addr| {
                (Some(*addr) != preferred, self.prefers_ipv4 && addr.is_ipv6())
            });
            self.addrs.replace(resolved);
        }
    }
}

/// Returns the address of a target that needs no lookup.
fn literal(target: &str) -> Option<StreamAddress> {
    let unix = target.strip_prefix("unix://").map(|path| StreamAddress::Unix(path.into()));
    unix.or_else(|| target.parse().ok().map(StreamAddress::Ip))
}

/// Returns the host of a target, without the brackets of an IPv6 address. A Unix socket has none.
pub(super) fn host_of(target: &str) -> Option<&str> {
    if target.starts_with("unix://") {
        return None;
    }
    let (host, _) = target.rsplit_once(':')?;
    Some(host.trim_matches(['[', ']']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_keeps_its_addresses_and_their_order_while_lookups_fail() {
        let [a, b, c] = [1, 2, 3].map(|last| SocketAddr::from(([10, 0, 0, last], 1)));
        let names = PeerResolver::default();
        assert_eq!(names.cached("kv:1"), None);
        names.name("kv:1").record(Ok(vec![a, b]));
        names.prefer("kv:1", &b.into());
        names.name("kv:1").record(Err(io::Error::other("no name server")));
        assert_eq!(names.cached("kv:1"), Some(vec![b.into(), a.into()]));
        names.name("kv:1").record(Ok(vec![c, b]));
        assert_eq!(names.cached("kv:1"), Some(vec![b.into(), c.into()]));
    }

    #[test]
    fn ipv4_comes_first_until_a_peer_has_answered_at_ipv6() {
        let [v6, v4] = ["[fd00::1]:1", "10.0.0.1:1"].map(|it| it.parse::<SocketAddr>().unwrap());
        let names = PeerResolver::new(true);
        names.name("kv:1").record(Ok(vec![v6, v4]));
        assert_eq!(names.cached("kv:1"), Some(vec![v4.into(), v6.into()]));
        names.prefer("kv:1", &v6.into());
        names.name("kv:1").record(Ok(vec![v6, v4]));
        assert_eq!(names.cached("kv:1"), Some(vec![v6.into(), v4.into()]));
    }
}

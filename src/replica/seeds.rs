//! The seeds: the configured addresses through which a server finds its cluster, after DNS
//! resolution.

use std::collections::BTreeSet;

/// The result of resolving the seeds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResolvedSeeds {
    /// The addresses of each name that has resolved. This server may be among them.
    pub resolved: Vec<Vec<String>>,
    /// The names that currently resolve to no address.
    pub unresolved: Vec<String>,
}

impl ResolvedSeeds {
    /// Returns the state before the first lookup. It contains an empty placeholder name as
    /// unresolved, so that it is not mistaken for having no seeds.
    #[must_use]
    pub fn pending() -> ResolvedSeeds {
        ResolvedSeeds { resolved: Vec::new(), unresolved: vec![String::new()] }
    }

    /// Returns the addresses of all names.
    #[must_use]
    pub fn addrs(&self) -> BTreeSet<&String> {
        self.resolved.iter().flatten().collect()
    }

    /// Returns whether each name is resolved, and all its IPv4 or all its IPv6 addresses pass
    /// `test`. One family is enough, because a server need not listen on both.
    pub fn all_pass(&self, test: impl Fn(&str) -> bool) -> bool {
        self.unresolved.is_empty() && self.resolved.iter().all(|addrs| passes(addrs, &test))
    }

    /// Returns the configured names that do not resolve, and the addresses that fail `test` and
    /// make [`all_pass`](ResolvedSeeds::all_pass) return false. They tell the operator which
    /// servers are being waited for.
    pub fn failing(&self, test: impl Fn(&str) -> bool) -> Vec<String> {
        let addrs = self.resolved.iter().filter(|addrs| !passes(addrs, &test)).flatten();
        let names = self.unresolved.iter().filter(|name| !name.is_empty());
        let failing: BTreeSet<_> = addrs.filter(|addr| !test(addr)).chain(names).collect();
        failing.into_iter().cloned().collect()
    }
}

/// Returns whether all IPv4 addresses or all IPv6 addresses pass `test`. A family without addresses
/// does not count.
fn passes(addrs: &[String], test: impl Fn(&str) -> bool) -> bool {
    let (v6, v4): (Vec<_>, Vec<_>) = addrs.iter().partition(|addr| addr.starts_with('['));
    [v4, v6].iter().any(|family| !family.is_empty() && family.iter().all(|addr| test(addr)))
}

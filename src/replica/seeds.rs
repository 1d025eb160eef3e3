//! The addresses through which a server finds the others.

use std::collections::BTreeSet;

/// The result of resolving the seeds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Seeds {
    /// The addresses of each name that has some. This server may be among them.
    pub resolved: Vec<Vec<String>>,
    /// The number of names without an address at present.
    pub unresolved: usize,
}

impl Seeds {
    /// Returns the addresses of all names.
    #[must_use]
    pub fn addrs(&self) -> BTreeSet<&String> {
        self.resolved.iter().flatten().collect()
    }

    /// Returns whether each name is resolved, and all its addresses of one family pass `test`. A server
    /// need not listen on both families.
    pub fn are_all(&self, test: impl Fn(&str) -> bool) -> bool {
        let passes = |addrs: &Vec<String>| {
            let (v6, v4): (Vec<_>, Vec<_>) = addrs.iter().partition(|addr| addr.starts_with('['));
            [v4, v6].iter().any(|family| !family.is_empty() && family.iter().all(|it| test(it)))
        };
        self.unresolved == 0 && self.resolved.iter().all(passes)
    }
}

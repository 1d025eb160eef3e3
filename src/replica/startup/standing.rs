//! Decides once for each start whether a data directory may be a copy.
//!
//! | standing | the replica dials | a force asks | a damaged server asks |
//! |---|---|---|---|
//! | `InPlace`, `Accepted` | the logged members | the logged members | the logged members |
//! | `Unproven` | them, once one has reached it | the logged members | them, once one has reached it |
//! | `Moved` | the servers that gossip finds | only its seeds | the logged members, with its new address |
//!
//! An unproven server asks before a force, because the question changes nothing at the members. Without it, a member
//! behind NAT could replace a cluster that works. A request to heal does change the members, and the leader can refuse
//! a copy only by its address (`membership/admission.rs`). An unproven copy has the address of its original.

use super::address::{Advertised, Listing};
use super::table::Intent;
use crate::replica::config::{Presence, Standing};

impl Standing {
    /// Judges a server that advertises this address, and has this entry in its files.
    pub(super) fn of(advertised: &Advertised, listing: Option<&Listing>, intent: &Intent) -> Self {
        let is_logged_elsewhere = listing.is_some_and(|it| it.is_elsewhere(&advertised.addr));
        let has_moved = is_logged_elsewhere || advertised.presence == Presence::Displaced;

        // With seeds, a copy would reach the members anyway.
        let has_seeds = intent.seeds.iter().any(|seed| *seed != advertised.addr);
        let is_unproven = advertised.presence != Presence::Local && !has_seeds;

        match (has_moved, intent.confirm_moves) {
            (true, true) => Standing::Moved,
            (true, false) => Standing::Accepted,
            (false, true) if is_unproven => Standing::Unproven,
            (false, _) => Standing::InPlace,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;
    use crate::replica::startup::{EffectiveSettings, MemberSettings, PeerSettings};
    use crate::types::{Seat, Timing};
    use Standing::{Accepted, InPlace, Moved, Unproven};

    /// The machine has only the address of the name `here`.
    fn lookup(host: &str) -> Option<Vec<IpAddr>> {
        (host != "unknown").then(|| Vec::from_iter((host == "here").then(|| [10, 0, 0, 1].into())))
    }

    /// Returns the standing with and without `confirm-moves`. The server listens on all addresses.
    fn standings(given: Option<&str>, listing: Option<Listing>, seeds: &[&str]) -> [Standing; 2] {
        let addr = given.unwrap_or("127.0.0.1:1");
        let peers = PeerSettings {
            addr: addr.to_owned(),
            urls: urls(addr),
            is_implied: given.is_none(),
            listeners: vec![([0; 4], 1).into()],
            socket_files: Vec::new(),
        };
        let advertised = peers.advertise(listing.as_ref(), &lookup);

        let start_join_addrs = seeds.iter().map(ToString::to_string).collect();
        let settings = EffectiveSettings {
            member: MemberSettings { start_join_addrs, ..MemberSettings::named("n".to_owned()) },
            data_dir: String::new(),
            listed: Vec::new(),
            peers,
            client_urls: Vec::new(),
            tunnels_gossip: false,
            timing: Timing::default(),
            max_memory_bytes: 1,
            executors: 1,
        };
        [true, false].map(|confirm_moves| {
            let intent = Intent { confirm_moves, ..settings.intent() };
            Standing::of(&advertised, listing.as_ref(), &intent)
        })
    }

    fn urls(addr: &str) -> Vec<String> {
        vec![format!("http://{addr}")]
    }

    fn logged(addr: &str) -> Option<Listing> {
        Some(Listing::Logged(addr.to_owned(), None))
    }

    /// Returns the entry after a `member update`.
    fn updated(from: &str, to: &str) -> Option<Listing> {
        let seat = Seat { peer_urls: urls(to), advertised: urls(from), ..Seat::default() };
        Some(Listing::Logged(from.to_owned(), Some(seat.into())))
    }

    #[test]
    fn each_start_has_one_standing() {
        let [here, there, unknown] = ["here:1", "there:1", "unknown:1"].map(Some);
        let (none, seed): (&[&str], &[&str]) = (&[], &["seed:1"]);
        let of_etcd = Some(Listing::Dialed(urls("old:1")));
        for (case, given, listing, seeds, expected) in [
            ("a new server", here, None, none, InPlace),
            ("a restart", here, logged("here:1"), none, InPlace),
            ("a restart without flags", None, logged("here:1"), none, InPlace),
            ("a move after `member update`", here, updated("old:1", "here:1"), none, InPlace),
            ("the same with the old flags", there, updated("there:1", "here:1"), none, InPlace),
            ("a migration at a new address", here, of_etcd, none, InPlace),
            ("NAT with seeds", there, logged("there:1"), seed, InPlace),
            ("an unknown name with seeds", unknown, logged("unknown:1"), seed, InPlace),
            ("NAT, or a copy of the settings", there, logged("there:1"), none, Unproven),
            ("the same with itself as a seed", there, logged("there:1"), &["there:1"], Unproven),
            ("an unknown name", unknown, logged("unknown:1"), none, Unproven),
            ("a new address", here, logged("old:1"), none, Moved),
            ("a new address with seeds", here, logged("old:1"), seed, Moved),
            ("a new address behind NAT", there, logged("old:1"), none, Moved),
            ("another address than the update's", here, updated("old:1", "there:1"), seed, Moved),
            ("another machine without flags", None, logged("there:1"), none, Moved),
            ("the same with seeds", None, logged("there:1"), seed, Moved),
        ] {
            let unconfirmed = if expected == Moved { Accepted } else { InPlace };
            assert_eq!(standings(given, listing, seeds), [expected, unconfirmed], "{case}");
        }
    }
}

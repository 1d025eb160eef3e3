//! Decides, once per start, whether a data directory may be a copy of another member's. The result
//! limits which servers this server contacts.
//!
//! A copy has the node id of its original, and must not disturb the original's cluster. A directory
//! is `Moved` if its server has another address than its files record, or `Accepted` if
//! `confirm-moves` is off in that case. It is `Unproven` if the address is unchanged but not known
//! to belong to this machine, and the server has no *seeds*: configured addresses of other servers.
//!
//! | status | the replica dials | a forced recovery asks | a server with corrupt data asks |
//! |---|---|---|---|
//! | `InPlace`, `Accepted` | the members in its configuration | those members | those members |
//! | `Unproven` | those members, once one has reached it | those members | those members, once one has reached it |
//! | `Moved` | the servers that gossip finds | only its seeds | those members, with its new address |
//!
//! A server with an unproven address still asks the members before it forces a new cluster, because
//! that request changes nothing on them. Without it, a member behind NAT could replace a cluster
//! that works. A server with corrupt data asks to rejoin under a new id, which does change the
//! membership. The leader can recognize a copy only by its address
//! (`lifecycle/membership/reconfiguration/admission.rs`), and an unproven copy has the address of
//! its original. So such a server must wait until a member has reached it.

use super::address::{AdvertisedAddress, StoredMemberEntry};
use super::table::StartOptions;
use crate::replica::config::{AddressLocality, CopyStatus};

impl CopyStatus {
    /// Determines whether this data directory may be a copy of a running member's, by comparing the
    /// address that the server advertises with the one stored in its files. A copy has the node id
    /// of the original, so the result limits which servers this server contacts.
    pub(super) fn of(
        advertised: &AdvertisedAddress,
        stored_entry: Option<&StoredMemberEntry>,
        options: &StartOptions,
    ) -> Self {
        let is_logged_elsewhere =
            stored_entry.is_some_and(|entry| entry.is_elsewhere(&advertised.addr));
        let has_moved =
            is_logged_elsewhere || advertised.locality == AddressLocality::StoredForeign;

        // An unchanged address that is not known to belong to this machine may mean a copied data
        // directory. Restrict such a server only if it has no seeds, because with seeds it would
        // reach the members anyway.
        let has_seeds = options.seeds.iter().any(|seed| *seed != advertised.addr);
        let is_unproven = advertised.locality != AddressLocality::Local && !has_seeds;

        match (has_moved, options.settings.membership.confirm_moves) {
            (true, true) => CopyStatus::Moved,
            (true, false) => CopyStatus::Accepted,
            (false, true) if is_unproven => CopyStatus::Unproven,
            (false, _) => CopyStatus::InPlace,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::net::IpAddr;

    use super::*;
    use crate::replica::lifecycle::startup::healing::HealRequester;
    use crate::replica::lifecycle::startup::{EffectiveSettings, MemberSettings, PeerSettings};
    use crate::replica::seeds::ResolvedSeeds;
    use crate::storage::ReadableMetadata;
    use crate::types::{AdaptiveTiming, MemberEntry, NodeId};
    use CopyStatus::{Accepted, InPlace, Moved, Unproven};

    /// Simulates a machine to which only the host name `here` belongs.
    fn lookup(host: &str) -> Option<Vec<IpAddr>> {
        (host != "unknown").then(|| Vec::from_iter((host == "here").then(|| [10, 0, 0, 1].into())))
    }

    /// Returns the start options of a server that listens on all interfaces. `given` is the address
    /// that its flags advertise, if any.
    fn start_options(given: Option<&str>, seeds: &[&str]) -> StartOptions {
        let addr = given.unwrap_or("127.0.0.1:1");
        let peers = PeerSettings {
            addr: addr.to_owned(),
            urls: urls(addr),
            is_derived: given.is_none(),
            listeners: vec![([0; 4], 1).into()],
            socket_files: Vec::new(),
        };
        let start_join_addrs = seeds.iter().map(ToString::to_string).collect();
        let settings = EffectiveSettings {
            member: MemberSettings { start_join_addrs, ..MemberSettings::named("n".to_owned()) },
            data_dir: String::new(),
            listed: Vec::new(),
            peers,
            client_urls: Vec::new(),
            tunnels_gossip: false,
            timing: AdaptiveTiming::default(),
            max_memory_bytes: 1,
            executors: 1,
        };
        settings.start_options()
    }

    fn urls(addr: &str) -> Vec<String> {
        vec![format!("http://{addr}")]
    }

    fn logged(addr: &str) -> Option<StoredMemberEntry> {
        Some(StoredMemberEntry::Configured(addr.to_owned(), None))
    }

    /// Returns the stored member entry after `etcdctl member update` has changed its address.
    fn updated(from: &str, to: &str) -> Option<StoredMemberEntry> {
        let member_entry =
            MemberEntry { peer_urls: urls(to), advertised: urls(from), ..MemberEntry::default() };
        Some(StoredMemberEntry::Configured(from.to_owned(), Some(member_entry.into())))
    }

    #[test]
    fn each_start_has_one_copy_status() {
        let [here, there, unknown] = ["here:1", "there:1", "unknown:1"].map(Some);
        let (none, seed): (&[&str], &[&str]) = (&[], &["seed:1"]);
        let of_etcd = Some(StoredMemberEntry::EtcdPeerUrls(urls("old:1")));
        for (case, given, stored_entry, seeds, expected) in [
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
            let mut options = start_options(given, seeds);
            let advertised = options.peers.advertise(stored_entry.as_ref(), &lookup);
            assert_eq!(
                CopyStatus::of(&advertised, stored_entry.as_ref(), &options),
                expected,
                "{case}"
            );

            options.settings.membership.confirm_moves = false;
            let expected = if expected == Moved { Accepted } else { InPlace };
            assert_eq!(
                CopyStatus::of(&advertised, stored_entry.as_ref(), &options),
                expected,
                "{case}"
            );
        }
    }

    #[test]
    fn an_unproven_server_asks_to_heal_only_once_another_has_reached_it() {
        let options = start_options(Some("there:1"), &[]);
        let advertised = options.peers.advertise(None, &lookup);
        let mut remains = ReadableMetadata { node: Some(NodeId(1)), ..ReadableMetadata::default() };
        for (id, addr) in [(1, "there:1"), (2, "peer:1")] {
            remains.configuration.members.insert(NodeId(id), options.to_member(addr));
        }
        let mut server = HealRequester::new(NodeId(9), &options, &advertised, Unproven, remains, 0);
        let found = ResolvedSeeds { resolved: vec![server.members()], unresolved: Vec::new() };

        assert_eq!(server.requests(&found, 0), []);
        assert_eq!(server.outcome(options.settings.heal_timeout_ms - 1), None);
        let outcome = server.outcome(options.settings.heal_timeout_ms);
        assert_matches!(outcome, Some(Err(reason)) if reason.contains("give it seeds"));

        server.confirm_address();
        assert_matches!(&server.requests(&found, 1)[..], [(to, _)] if to == "peer:1");
    }
}

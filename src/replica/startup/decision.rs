//! Reads a data directory, and decides on the next step of a start and on the address to advertise. A start executes that decision, and `mokv doctor` prints it.

use std::io;

use super::address::{Advertised, Listing, Lookup};
use super::files::{Durable, EtcdMember, Files, Folder, join};
use super::layout::{Home, is_data};
use super::legacy;
use super::refusal::Refusal;
use super::state::Directory;
use super::table::{self, Intent, Step};
use crate::replica::config::Standing;
use crate::storage::{BLOCK_BYTES, Recovered, RecoveryError, Storage, remains};
use crate::types::{Configuration, StoredLog};

/// The disk space that an initial member needs in addition to its data: for marker files, the Paxos state and a longer snapshot header.
const FOUNDER_BYTES: u64 = 16 * BLOCK_BYTES as u64;

/// The result of recovering the log and snapshot files. `Ok(None)` means that there are none, or that they were not read.
pub(super) type Log = Result<Option<Recovered<StoredLog>>, RecoveryError>;

/// The next step of a start, with everything that was read from disk to decide on it.
#[derive(Debug)]
pub struct Decision {
    /// The state of the directory.
    pub state: Directory,
    /// The next step.
    pub step: Step,
    /// What the directory has stored about this server's own address.
    pub listing: Option<Listing>,
    /// The address to advertise. It is final unless the step only [finishes earlier work](Step::is_preliminary).
    pub advertised: Advertised,
    /// Whether the directory may be a copy of another member's.
    pub(super) standing: Standing,
    /// The recovered log, if the step is to open it or to force a new cluster from it.
    pub(super) log: Log,
}

impl Decision {
    /// Reads the directory and decides on the next step, without changing any file.
    ///
    /// # Errors
    /// When a folder, a marker file or a file of etcd cannot be read.
    pub fn read(files: &impl Files, intent: &Intent, lookup: Lookup<'_>) -> io::Result<Decision> {
        let state = Directory::read(files, intent.home())?;
        let step = next(&state, intent);

        let mut log = Ok(None);
        let listing = match step {
            Step::Open | Step::Force => {
                log = Storage::open(&Folder(files, state.home.dir()), intent.segment_bytes);
                stored_listing(files, &state, &log)?
            }
            Step::Import if state.etcd_member.is_none() => {
                files.etcd_member()?.map(|it| Listing::Unproven(it.urls))
            }
            _ => state.etcd_member.clone().map(listing_in_etcd),
        };

        let advertised = intent.peers.advertise(listing.as_ref(), lookup);
        let standing = Standing::of(&advertised, listing.as_ref(), intent);
        Ok(Decision { state, step, listing, advertised, standing, log })
    }
}

/// Returns the next step of a start.
#[must_use]
pub fn next(dir: &Directory, intent: &Intent) -> Step {
    legacy::step(dir, intent).unwrap_or_else(|| table::next(dir, intent))
}

/// Returns this server's member entry from its own files. If they have none, uses the quarantined files that it is replacing, or etcd's database.
fn stored_listing(files: &impl Files, state: &Directory, log: &Log) -> io::Result<Option<Listing>> {
    let salvaged = |dir: &str| {
        let found = remains(&Folder(files, dir)).ok()?;
        Listing::of(&found.configuration, found.node?)
    };

    let own = match log {
        Ok(Some(log)) => {
            let entry = log.entries.configurations().last();
            let logged = entry.and_then(|entry| Configuration::decode(entry.body()).ok());
            let latest = logged.as_ref().or(log.snapshot.as_ref().map(|it| &it.configuration));
            latest.and_then(|it| Listing::of(it, log.identity.node))
        }
        Err(error) if error.is_damage() => salvaged(state.home.dir()),
        Ok(None) | Err(_) => None,
    };

    let listing = own.or_else(|| state.awaited.iter().find_map(|dir| salvaged(dir)));
    let has_cluster = state.identity.is_some_and(|it| it.cluster.is_some());
    if listing.is_none() && has_cluster && state.home == Home::Member {
        // The server missed the freeze in a migration from etcd, and is not in the new cluster's configuration yet. Only etcd's database has its address.
        return Ok(files.etcd_member()?.map(listing_in_etcd));
    }
    Ok(listing)
}

fn listing_in_etcd(EtcdMember { urls, others, .. }: EtcdMember) -> Listing {
    if others.is_empty() { Listing::Unproven(urls) } else { Listing::Dialed(urls) }
}

/// Returns the free disk space that an import from etcd needs, given the size of its snapshot and the number of voters that etcd lists.
#[must_use]
pub fn import_bytes(snapshot_bytes: u64, listed: usize, intent: &Intent) -> u64 {
    let copies = if intent.founds_alone(listed) { 1 } else { 2 };
    copies * (snapshot_bytes + intent.segment_bytes + FOUNDER_BYTES)
}

/// Checks that there is enough free space to write the restored data in `dir` a second time.
///
/// An initial member must rewrite that data once the cluster is chosen. By then it has voted, and etcd can no longer start on this directory, so a lack of space must be detected earlier.
pub(super) fn check_room(files: &impl Files, dir: &str, intent: &Intent) -> Result<(), Refusal> {
    let names = files.names(dir)?.into_iter().filter(|name| is_data(name));
    let copy_bytes: u64 =
        names.map(|it| files.len_bytes(&join(dir, &it))).sum::<io::Result<_>>()?;
    match (copy_bytes + FOUNDER_BYTES).saturating_sub(files.free_bytes()) {
        0 => Ok(()),
        missing_bytes => Err(Refusal::no_room(&intent.data_dir, missing_bytes)),
    }
}

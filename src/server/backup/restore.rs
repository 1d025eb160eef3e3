//! Writes the data directory of a new cluster from a backup, or from the files that `etcdutl` has restored.

use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;
use std::{fs, io};

use super::etcd::directory::{self, DATABASE, EtcdData};
use super::{Progress, Selected, Verified, verify};
use crate::runtime;
use crate::server::disk::{DataDir, StdDisk};
use crate::server::host::machine;
use crate::server::restored::Restored;
use crate::server::startup::{listable, random_u64};
use crate::server::{
    ServeError, Settings, cannot_open, decommission, marks, preflight, runtime_failed,
};
use crate::storage::{
    Disk, FileName, Identity, SEGMENT_BYTES, SnapshotEncoder, SnapshotPart, SnapshotSource,
    Storage, remains,
};
use crate::types::{
    ClusterId, Configuration, Index, Member, NodeId, Roster, Seat, SnapshotMeta, Term,
};

/// Restores a backup in an empty data directory, with the newest history that fits in the member's memory.
/// With a `bump` above 0, the store advances by that many revisions without a change, and is then
/// compacted. The servers that are restored from one backup form one cluster, which others can join.
///
/// # Errors
/// When the data directory has data or cannot be written, or the keys do not fit in the member's
/// memory. Then nothing is left of the attempt.
pub fn restore(
    settings: &Settings,
    backup: Verified,
    bump: u64,
    progress: impl Progress,
) -> Result<Identity, ServeError> {
    let (dir, mark) = (&std::path::absolute(&settings.data_dir)?, mark(&backup, bump));
    let parts = backup.select(memory_bytes(settings), bump, progress)?;
    let new_dirs: Vec<_> = dir.ancestors().take_while(|dir| !dir.exists()).collect();
    let owner = dir.ancestors().find_map(|dir| dir.metadata().ok());
    let _lock = preflight::lock(dir).map_err(|failure| failure.to_string())?;
    if preflight::has_data(dir) {
        let dir = settings.data_dir.display();
        return Err(format!("{dir} has data; move it aside, or choose another --data-dir").into());
    }
    let restored = create_member(settings, parts, Some(mark), Vec::new()).and_then(|identity| {
        owner.map(|owner| give_files(dir, &new_dirs, &owner)).transpose()?;
        Ok(identity)
    });
    if restored.is_err() {
        // The first error names the cause.
        let _ = remove_files(dir).and(fs::remove_file(dir.join(preflight::LOCK_FILE)));
        new_dirs.iter().for_each(|dir| _ = fs::remove_dir(dir));
    }
    restored
}

/// Replaces the data in a locked directory by a backup. Its server waits for no other.
pub(in crate::server) fn restore_alone(
    settings: &Settings,
    backup: Verified,
) -> Result<(), ServeError> {
    let parts = backup.select(memory_bytes(settings), 0, |_, _, _| {})?;
    create_member(settings, parts, None, Vec::new()).map(drop)
}

/// Takes over what `etcdutl` has just restored in a locked directory, if anything. Those files stay, and
/// earlier data of mökv is set aside.
pub(in crate::server) fn take_over(settings: &Settings) -> Result<(), ServeError> {
    let (dir, path) = (&settings.data_dir, settings.data_dir.join(DATABASE));
    let EtcdData::Restored(own) = directory::inspect(dir) else { return Ok(()) };
    tracing::info!("taking over the data that etcdutl has restored");
    let about = |error: ServeError| format!("{}: {error}", path.display());
    let backup = verify(&path, true, &|_, _, _| {}).map_err(about)?;
    let mut others = directory::members(&path).map_err(about)?;
    let (mark, listed, revision) = (mark(&backup, 0), others.len(), backup.summary.revision);
    others.retain(|seat| seat.id != own);
    others.iter_mut().for_each(|seat| seat.peer_urls = listable(&seat.peer_urls));
    let mark =
        Restored { listed, others: others.iter().filter_map(Seat::moved_to).collect(), ..mark };
    let parts = backup.select(memory_bytes(settings), 0, |_, _, _| {}).map_err(about)?;
    if preflight::has_data(dir) {
        let node = remains(&StdDisk::new(dir))?.node.unwrap_or(NodeId(random_u64()));
        let archive = decommission::set_aside(dir, node).map_err(cannot_open)?;
        tracing::warn!(archive = %archive.display(), "set the data from before the restore aside");
    }
    create_member(settings, parts, Some(mark), others)?;
    marks::set(dir, marks::IMPORTED).map_err(cannot_open)?;
    tracing::info!(
        revision,
        listed,
        "took the restored data over; the files of etcd stay in `member`"
    );
    Ok(())
}

fn memory_bytes(settings: &Settings) -> usize {
    machine::memory_limit_bytes(settings.max_memory_bytes)
}

fn mark(backup: &Verified, bump: u64) -> Restored {
    let origin = backup.origin.wrapping_add(bump).max(1);
    Restored { origin, bytes: backup.summary.bytes, ..Restored::default() }
}

/// Gives what root has restored to the owner of the directory around it, who is the server's user.
fn give_files(dir: &Path, new_dirs: &[&Path], owner: &fs::Metadata) -> io::Result<()> {
    if !rustix::process::geteuid().is_root() || owner.uid() == 0 {
        return Ok(());
    }
    let names = StdDisk::new(dir).list()?;
    let is_own = |name: &&String| {
        FileName::parse(name).is_some()
            || [marks::RESTORED, preflight::LOCK_FILE].contains(&name.as_str())
    };
    let files = names.iter().filter(is_own).map(|name| dir.join(name));
    let mut paths = files.chain(new_dirs.iter().map(|dir| dir.to_path_buf()));
    paths.try_for_each(|path| lchown(path, Some(owner.uid()), Some(owner.gid())))
}

/// Removes the files that a server would use. Those of other programs stay.
fn remove_files(dir: &Path) -> io::Result<()> {
    let names = StdDisk::new(dir).list()?;
    let mut own = names.iter().filter(|name| FileName::parse(name).is_some());
    own.try_for_each(|name| fs::remove_file(dir.join(name)))?;
    marks::remove(dir, marks::RESTORED)
}

/// Writes a cluster whose only member has these settings. `seats` are reserved for others.
fn create_member(
    settings: &Settings,
    parts: Selected,
    mark: Option<Restored>,
    seats: Vec<Seat>,
) -> Result<Identity, ServeError> {
    let dir = &settings.data_dir;
    let identity = Identity { node: NodeId(random_u64()), cluster: Some(ClusterId(random_u64())) };
    let member = Member {
        name: settings.node_name.clone(),
        peer_addr: settings.bind_addr.clone(),
        rpc_addr: settings.advertise_rpc_addr.clone(),
    };
    let configuration = Configuration {
        voters: [identity.node].into(),
        members: [(identity.node, member)].into(),
        roster: Roster {
            seats,
            origin: mark.as_ref().map_or(0, |it| it.origin),
            ..Roster::default()
        },
        ..Configuration::default()
    };
    // A restore that was killed leaves an unfinished snapshot.
    remove_files(dir)?;
    mark.map(|mark| Restored { node: identity.node.0, ..mark }.write(dir)).transpose()?;
    runtime::block_on(settings.io, write_data_dir(dir, identity, configuration, parts))
        .map_err(runtime_failed)??;
    marks::remove(dir, marks::EXPELLED)?;
    Ok(identity)
}

async fn write_data_dir(
    dir: &Path,
    identity: Identity,
    configuration: Configuration,
    parts: Selected,
) -> Result<(), ServeError> {
    const SOURCE: SnapshotSource = SnapshotSource::Received;
    let cluster = identity.cluster.expect("a restored server has a cluster");
    let disk = DataDir::open(dir).map_err(cannot_open)?;
    let (mut storage, first_ops) = Storage::create(identity, SEGMENT_BYTES);
    // The new cluster has one entry, which is all that was restored.
    let mut meta =
        SnapshotMeta { index: Index(1), term: Term(1), configuration, ..SnapshotMeta::default() };
    let mut ops = storage.snapshot_begin(SOURCE, meta.index);
    let (mut encoder, mut offset) = (None, 0);
    for part in parts {
        let mut pieces = Vec::new();
        match (part?, &mut encoder) {
            (SnapshotPart::Header { meta: saved, compacted, keys, .. }, _) => {
                meta.revision = saved.revision;
                encoder = Some(SnapshotEncoder::with_keys(cluster, &meta, compacted, keys));
            }
            (SnapshotPart::Items(items), Some(encoder)) => {
                pieces.extend(items.iter().filter_map(|item| encoder.push(item)));
            }
            (SnapshotPart::Leases(leases), Some(encoder)) => {
                pieces.extend(encoder.push_leases(&leases))
            }
            (SnapshotPart::Auth(part), Some(encoder)) => pieces.push(encoder.push_auth(&part)),
            (SnapshotPart::Claims(part), Some(encoder)) => pieces.push(encoder.push_claims(&part)),
            (_, None) => unreachable!("a snapshot begins with its header"),
            (SnapshotPart::Footer, _) => pieces.extend(encoder.take().map(SnapshotEncoder::finish)),
        }
        for piece in pieces {
            let len_bytes = piece.len() as u64;
            ops.extend(storage.snapshot_write(SOURCE, offset, piece)?);
            offset += len_bytes;
        }
        for op in ops.drain(..) {
            disk.execute(&op).await?;
        }
    }
    // The identity comes last. Without it, no server starts here.
    for op in storage.snapshot_finish(SOURCE).iter().chain(&first_ops) {
        disk.execute(op).await?;
    }
    Ok(())
}

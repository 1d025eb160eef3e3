//! Restores a backup into a data directory, with a new node id and cluster id.
//!
//! The files are written to a staging folder and then moved into place, so a crash never leaves a
//! partial restore in use. The restored server has yet to bootstrap or find its cluster, which it
//! does at its next start.

use super::directory::files::{BoxedError, DataDirFiles, RestoreInput};
use super::directory::layout::{self, MemberDir};
use super::directory::state::{DataDirScan, DirState, StagingProgress};
use super::directory::switch;
use super::etcd_import::import_record;
use super::stage::{StagedMember, write_etcd_guard};
use super::table::StartOptions;
use crate::prng::Prng;
use crate::storage::ServerIdentity;
use crate::types::{ClusterId, NodeId};

/// Restores a backup into a directory without data. Returns the new ids, and the folder that has
/// the restored files.
///
/// # Errors
/// When the directory has data or cannot be written, or the backup cannot be read.
pub fn restore(
    files: &mut impl DataDirFiles,
    options: &StartOptions,
    backup: RestoreInput,
    seed: u64,
) -> Result<(ServerIdentity, MemberDir), BoxedError> {
    switch::sync_all_dirs(files)?;
    let state = DataDirScan::read(files, options.preferred_member_dir())?;
    if state.has_data
        || state.legacy.has_forced_backup
        || matches!(state.staged, StagingProgress::Complete(_))
    {
        let dir = &options.data_dir;
        return Err(format!("{dir} has data; move it aside, or choose another --data-dir").into());
    }

    if let DirState::InterruptedQuarantine(member_dir, path) = &state.state {
        switch::finish_quarantine(files, *member_dir, path)?;
    }

    let identity = random_identity(&mut Prng::new(seed));
    let advertised = options.peers.advertise(None, &|_| None);
    let mut copy = StagedMember::restored(identity, options, &advertised, backup);
    copy.markers.extend(state.etcd.map(|_| (layout::IMPORTED, import_record(&state))));

    write_etcd_guard(files, state.member_dir)?;
    copy.stage(files, state.member_dir, options.segment_bytes)?;
    switch::switch(files, state.member_dir)?;
    Ok((identity, state.member_dir))
}

pub(super) fn random_identity(prng: &mut Prng) -> ServerIdentity {
    ServerIdentity { node: NodeId(prng.next_u64().max(1)), cluster: Some(random_cluster_id(prng)) }
}

pub(super) fn random_cluster_id(prng: &mut Prng) -> ClusterId {
    ClusterId(prng.next_u64().max(1))
}

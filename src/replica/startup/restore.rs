//! Restores a backup into a data directory, with a new node id and cluster id.

use super::files::{Backup, BoxedError, Files};
use super::imported::import_record;
use super::layout::{self, Home};
use super::stage::{Successor, guard};
use super::state::{DirState, Directory, Staged};
use super::switch;
use super::table::Intent;
use crate::prng::Prng;
use crate::storage::Identity;
use crate::types::{ClusterId, NodeId};

/// Restores a backup into a directory without data. Returns the new ids, and the folder that has the restored files.
///
/// # Errors
/// When the directory has data or cannot be written, or the backup cannot be read.
pub fn restore(
    files: &mut impl Files,
    intent: &Intent,
    backup: Backup,
    seed: u64,
) -> Result<(Identity, Home), BoxedError> {
    switch::settle(files)?;
    let state = Directory::read(files, intent.home())?;
    if state.has_data
        || state.traces.has_forced_backup
        || matches!(state.staged, Staged::Complete(_))
    {
        let dir = &intent.data_dir;
        return Err(format!("{dir} has data; move it aside, or choose another --data-dir").into());
    }

    if let DirState::InterruptedQuarantine(home, path) = &state.state {
        switch::finish_quarantine(files, *home, path)?;
    }

    let identity = draw(&mut Prng::new(seed));
    let advertised = intent.peers.advertise(None, &|_| None);
    let mut copy = Successor::restored(identity, intent, &advertised, backup);
    copy.marks.extend(state.etcd.map(|_| (layout::IMPORTED, import_record(&state))));

    guard(files, state.home)?;
    copy.stage(files, state.home, intent.segment_bytes)?;
    switch::switch(files, state.home)?;
    Ok((identity, state.home))
}

pub(super) fn draw(prng: &mut Prng) -> Identity {
    Identity { node: NodeId(prng.next_u64().max(1)), cluster: Some(draw_cluster(prng)) }
}

pub(super) fn draw_cluster(prng: &mut Prng) -> ClusterId {
    ClusterId(prng.next_u64().max(1))
}

//! Updates the marker files in a member's folder before the replica runs.
//!
//! A *marker file* records one fact for later starts, such as that `force-new-cluster` was already
//! used, or that the directory has belonged to a cluster. `directory/layout.rs` describes each of
//! them.

use std::io;

use super::directory::files::{DataDirFiles, DurableFileOps};
use super::directory::layout;
use super::directory::state::DataDirScan;
use super::table::StartOptions;
use crate::replica::config::InitialState;

/// Creates or removes the small marker files from which later starts learn that `force-new-cluster`
/// was used, that the directory has held a member, or that its data was restored from a backup.
pub(super) fn update_state(
    files: &mut impl DataDirFiles,
    state: &DataDirScan,
    options: &StartOptions,
) -> io::Result<()> {
    let is_restored = state.restored.is_some();
    for (name, should_exist) in [
        (
            layout::FORCED,
            options.settings.force_new_cluster && (state.is_force_spent || !is_restored),
        ),
        // Releases up to 0.2.0 did not write this marker, and left only a folder with the former
        // member's files. Add the marker to their directories.
        (layout::FORMER_MEMBER, state.is_former_member),
        (layout::RESTORED, is_restored),
        (layout::CHOSEN_CLUSTER, false),
    ] {
        let path = state.member_dir.path(name);
        match (should_exist, files.exists(&path)?) {
            (true, false) => files.create_marker(&path)?,
            (false, true) => files.remove_if_exists(&path)?,
            _ => {}
        }
    }
    Ok(())
}

/// Records that the server was configured to join a cluster, until it has data. Returns the
/// recorded seeds if the current settings no longer have any.
///
/// Tools such as Kolla-Ansible start a server with `--initial-cluster-state=existing`, wait for its
/// client port, and restart it without etcd's `--initial-*` flags. If it has not joined by then,
/// its flags describe a new single-member cluster. The marker file keeps it from bootstrapping that
/// cluster.
pub(super) fn update_joining(
    files: &mut impl DataDirFiles,
    state: &DataDirScan,
    options: &StartOptions,
    has_data: bool,
) -> io::Result<Vec<String>> {
    let path = state.member_dir.path(layout::JOINING);
    match (options.settings.initial_state, &state.joining) {
        (stated, _) if has_data || stated == Some(InitialState::New) => {
            files.remove_if_exists(&path)?
        }
        (Some(_), Some(seeds)) if options.seeds.is_empty() => return Ok(seeds.clone()),
        (Some(InitialState::Existing), known) if known.as_ref() != Some(&options.seeds) => {
            files.replace_atomically(&path, options.seeds.join("\n"))?;
        }
        _ => {}
    }
    Ok(Vec::new())
}

//! Updates the marker files in a member directory before the replica runs.

use std::io;

use super::files::{Durable, Files};
use super::layout;
use super::state::Directory;
use super::table::Intent;
use crate::replica::config::InitialState;

/// Creates or removes marker files, so that they match the state of the directory and the settings.
pub(super) fn update_state(
    files: &mut impl Files,
    state: &Directory,
    intent: &Intent,
) -> io::Result<()> {
    let is_restored = state.restored.is_some();
    for (name, is_due) in [
        (layout::FORCED, intent.settings.force_new_cluster && (state.is_forced || !is_restored)),
        // Releases up to 0.2.0 wrote no such marker, and left only a quarantine directory. Add the marker for them.
        (layout::FORMER_MEMBER, state.is_former_member),
        (layout::RESTORED, is_restored),
        (layout::FOUNDED, false),
    ] {
        let path = state.home.path(name);
        match (is_due, files.has(&path)?) {
            (true, false) => files.set(&path)?,
            (false, true) => files.clear(&path)?,
            _ => {}
        }
    }
    Ok(())
}

/// Records that the server was configured to join a cluster, until it has data. Returns the recorded seeds if the current settings no longer have any.
///
/// Tools such as Kolla-Ansible start a server with `--initial-cluster-state=existing`, wait for its client port, and restart it without etcd's `--initial-*` flags. If it has not joined by then, its flags describe a new single-member cluster. The marker file keeps it from bootstrapping that cluster.
pub(super) fn update_joining(
    files: &mut impl Files,
    state: &Directory,
    intent: &Intent,
    has_data: bool,
) -> io::Result<Vec<String>> {
    let path = state.home.path(layout::JOINING);
    match (intent.settings.initial_state, &state.joining) {
        (stated, _) if has_data || stated == Some(InitialState::New) => files.clear(&path)?,
        (Some(_), Some(seeds)) if intent.seeds.is_empty() => return Ok(seeds.clone()),
        (Some(InitialState::Existing), known) if known.as_ref() != Some(&intent.seeds) => {
            files.replace(&path, intent.seeds.join("\n"))?;
        }
        _ => {}
    }
    Ok(Vec::new())
}

//! Brings the marks of a home up to date, before its replica runs.

use std::io;

use super::files::{Durable, Files};
use super::layout;
use super::state::Directory;
use super::table::Intent;
use crate::replica::config::InitialState;

/// Sets and removes the marks whose state is outdated.
pub(super) fn update_state(
    files: &mut impl Files,
    state: &Directory,
    intent: &Intent,
) -> io::Result<()> {
    let is_restored = state.restored.is_some();
    for (name, is_due) in [
        (layout::FORCED, intent.settings.force_new_cluster && (state.is_forced || !is_restored)),
        // Releases up to 0.2.0 left only a quarantine.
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

/// Remembers that a server was told to join, until it has data. Returns the seeds that its settings have lost since.
///
/// Tools such as Kolla-Ansible start a server with the state `existing`, wait for its client port, and restart it
/// without etcd's `--initial-*` flags. If it has not joined by then, its flags are those of a new cluster of one. The
/// mark keeps it from founding that cluster.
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

//! Performs a forced recovery: stages the data of one member as the initial state of a new single-member cluster.
//!
//! The cluster and the member get new ids, so the former members cannot join with their logs.

use super::address::Advertised;
use super::files::{Files, Folder};
use super::force_check::ForceCheck;
use super::layout::{self, Home};
use super::rebuilt::Rebuilt;
use super::refusal::Refusal;
use super::restore::draw;
use super::stage::{Source, Successor};
use super::switch::unused_quarantine;
use super::table::Intent;
use crate::prng::Prng;
use crate::types::{Bump, NodeId, Predecessor, Revision, Roster};

/// Stages the state that results from the member's whole log, including entries that may not be committed. Returns the first revision of the new cluster, which is derived from the wall-clock time `unix_ms`.
pub(super) fn stage_log(
    files: &mut impl Files,
    survivor: &ForceCheck,
    intent: &Intent,
    unix_ms: u64,
    prng: &mut Prng,
) -> Result<Revision, Refusal> {
    let ForceCheck { home, ref log, last, ref configuration, ref advertised, .. } = *survivor;
    let state = Rebuilt::of(&Folder(&*files, home.dir()), log, prng.next_u64());
    let state = state.map_err(|error| Refusal::not_rebuilt(&error, home))?;

    let revision = state.store.revision();
    let least = intent.recovery.map_or(Bump::DEFAULT_LEAST, |order| order.bump);
    let bumped = Bump { least, unix_ms }.apply(revision).map_err(Refusal::failed)?;

    let mut roster =
        Roster { predecessors: configuration.roster.predecessors.clone(), ..Roster::default() };
    roster.succeed(Predecessor { revision: revision.0, ..last });
    let parts = Source::Parts(state.into_parts(bumped));
    let member = Successor::alone(draw(prng), intent, advertised, parts, roster);
    stage(files, (home, NodeId(last.node)), member, intent)
}

/// Finishes a forced recovery of the member `old` that release 0.3.0 began, by staging the backup file that it left behind.
pub(super) fn stage_backup(
    files: &mut impl Files,
    (home, old): (Home, NodeId),
    advertised: &Advertised,
    intent: &Intent,
    prng: &mut Prng,
) -> Result<Revision, Refusal> {
    let backup = Source::stored(home.path(layout::FORCED_BACKUP));
    let member = Successor::alone(draw(prng), intent, advertised, backup, Roster::default());
    stage(files, (home, old), member, intent)
}

fn stage(
    files: &mut impl Files,
    (home, old): (Home, NodeId),
    mut member: Successor,
    intent: &Intent,
) -> Result<Revision, Refusal> {
    let is_by_flag = intent.recovery.is_none();
    member.quarantine = Some(unused_quarantine(files, old)?);
    if is_by_flag {
        member.marks.push((layout::FORCED, Vec::new()));
    }

    member.stage(files, home, intent.segment_bytes).map_err(|cause| match is_by_flag {
        true => Refusal::failed(format!("force-new-cluster: {cause}; nothing was changed")),
        false => Refusal::failed(cause),
    })
}

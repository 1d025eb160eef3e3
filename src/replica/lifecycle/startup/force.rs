//! Performs a forced recovery, which turns the data of one member into a new single-member cluster
//! after the majority was lost.
//!
//! The new files are *staged*: written to a separate folder, from which a later step moves them
//! into place. The old files are kept in a quarantine directory. The cluster and the member get new
//! ids, so the former members cannot join with their logs.

use super::address::AdvertisedAddress;
use super::directory::files::{DataDirFiles, FolderDisk};
use super::directory::layout::{self, MemberDir};
use super::directory::switch::unused_quarantine;
use super::error::StartError;
use super::force_check::ForceCheck;
use super::rebuild::RebuiltStore;
use super::restore::random_identity;
use super::stage::{StagedMember, StagedOrigin};
use super::table::StartOptions;
use crate::prng::Prng;
use crate::types::{MemberList, NodeId, PredecessorLog, Revision, RevisionBump};

/// Stages the state that results from the member's whole log, including entries that may not be
/// committed. Returns the first revision of the new cluster, which is derived from the wall-clock
/// time `unix_ms`.
pub(super) fn stage_log(
    files: &mut impl DataDirFiles,
    check: &ForceCheck,
    options: &StartOptions,
    unix_ms: u64,
    prng: &mut Prng,
) -> Result<Revision, StartError> {
    let ForceCheck { member_dir, ref log, last, ref configuration, ref advertised, .. } = *check;
    let state = RebuiltStore::from_files(
        &FolderDisk(&*files, member_dir.relative_path()),
        log,
        prng.next_u64(),
    );
    let state = state.map_err(|error| StartError::from_rebuild_error(&error, member_dir))?;

    let revision = state.store.revision();
    let min_bump = options.recovery.map_or(RevisionBump::DEFAULT_MIN_INCREASE, |order| order.bump);
    let bumped = RevisionBump { min_increase: min_bump, unix_ms }
        .apply(revision)
        .map_err(StartError::failed)?;

    let mut member_list = MemberList {
        predecessors: configuration.member_list.predecessors.clone(),
        ..MemberList::default()
    };
    member_list.add_predecessor(PredecessorLog { revision: revision.0, ..last });
    let parts = StagedOrigin::Parts(state.into_parts(bumped));
    let member =
        StagedMember::alone(random_identity(prng), options, advertised, parts, member_list);
    stage(files, (member_dir, NodeId(last.node)), member, options)
}

/// Finishes a forced recovery of the member `old` that release 0.3.0 began, by staging the backup
/// file that it left behind.
pub(super) fn stage_backup(
    files: &mut impl DataDirFiles,
    (member_dir, old): (MemberDir, NodeId),
    advertised: &AdvertisedAddress,
    options: &StartOptions,
    prng: &mut Prng,
) -> Result<Revision, StartError> {
    let backup = StagedOrigin::from_file(member_dir.path(layout::FORCED_BACKUP));
    let member = StagedMember::alone(
        random_identity(prng),
        options,
        advertised,
        backup,
        MemberList::default(),
    );
    stage(files, (member_dir, old), member, options)
}

/// Stages `member` in place of the server `old`, whose files are to be quarantined. A recovery by
/// `force-new-cluster` also records that the setting was used, so that later starts ignore it.
fn stage(
    files: &mut impl DataDirFiles,
    (member_dir, old): (MemberDir, NodeId),
    mut member: StagedMember,
    options: &StartOptions,
) -> Result<Revision, StartError> {
    let is_by_flag = options.recovery.is_none();
    member.quarantine = Some(unused_quarantine(files, old)?);
    if is_by_flag {
        member.markers.push((layout::FORCED, Vec::new()));
    }

    member.stage(files, member_dir, options.segment_bytes).map_err(|cause| match is_by_flag {
        true => StartError::failed(format!("force-new-cluster: {cause}; nothing was changed")),
        false => StartError::failed(cause),
    })
}

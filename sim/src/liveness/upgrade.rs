//! Checks that a rolling upgrade can be rolled back until it is finalized, and that a healthy
//! cluster can finalize it.

use crate::plan::FaultKind;
use crate::violation::{CheckedProperty, PropertyViolation};
use crate::world::{RolloutStage, SimWorld};
use mokv::types::{Configuration, StoreFormat};

/// The time within which the upgrade must be finalized, in µs.
const FINALIZE_TIMEOUT_US: u64 = 30_000_000;
/// The interval at which the request to finalize is repeated, in µs.
const RETRY_INTERVAL_US: u64 = 50_000;

/// Checks that the previous release can still open every disk, unless finalizing was already
/// allowed. From then on, servers start only with the new release.
pub(super) fn end_rollout(world: &mut SimWorld) {
    if world.plan.has(FaultKind::Upgrade) {
        (0..world.hosts.len()).for_each(|at| _ = world.check_rollback(at));
    }
    world.rollout = RolloutStage::Complete;
}

/// Asks a random member to finalize the upgrade, and waits until all members use the latest store
/// format.
pub(super) fn check_upgrade_finalizes(world: &mut SimWorld) -> Result<(), PropertyViolation> {
    if !world.plan.has(FaultKind::Upgrade) {
        return Ok(());
    }

    let members = Vec::from_iter((0..world.hosts.len()).filter(|at| !world.hosts[*at].is_retired));
    let target = members[world.prng.below(members.len() as u64) as usize];
    let end_us = world.deadline_us(FINALIZE_TIMEOUT_US);
    while world.now_us < end_us {
        let mut servers = members.iter().filter_map(|at| world.hosts[*at].server());
        if servers.all(|server| server.service.replica().store().format() == StoreFormat::LATEST) {
            return Ok(());
        }
        world.finalize_upgrade(target);
        world.run_for(RETRY_INTERVAL_US)?;
    }

    // A dead member that is never removed legitimately blocks finalization, because it may still
    // run the previous release.
    let running = Vec::from_iter(world.hosts.iter().filter_map(|host| Some(host.server()?.id)));
    let has_dead = |configuration: &Configuration| {
        configuration.members.keys().any(|id| !running.contains(id))
    };
    let configuration_of =
        |at: usize| Some(world.hosts[at].server()?.service.replica().raft().configuration());
    if world.leader().and_then(configuration_of).is_some_and(has_dead) {
        return Ok(());
    }

    let detail = "a healed cluster does not finish its upgrade".to_owned();
    Err(PropertyViolation { property: CheckedProperty::Liveness, detail })
}

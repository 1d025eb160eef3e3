//! Heals all machines and checks that the cluster converges.

use std::collections::BTreeSet;

use crate::server::SimServer;
use crate::violation::{CheckedProperty, PropertyViolation};
use crate::world::SimWorld;
use mokv::gossip::GossipState;
use mokv::replica::NotReadyReason;
use mokv::types::{Configuration, NodeId};

/// The time within which a healed cluster must converge, in µs.
///
/// A rare seed misses a deadline of the liveness phase although it makes progress: with a memory
/// limit of 8 KiB and disk flushes of one second, a follower catches up by only about one entry per
/// second.
const CONVERGENCE_TIMEOUT_US: u64 = 90_000_000;
/// The interval between two checks, in µs.
const POLL_INTERVAL_US: u64 = 500_000;

/// Removes all network faults, and heals every host.
pub(super) fn heal_all(world: &mut SimWorld) {
    world.log(|| "=== all are healed".to_owned());
    world.kept_down.clear();
    world.network.heal();
    for at in 0..world.hosts.len() {
        world.clear_faults(at);
    }
}

/// Runs the simulation until the cluster has converged. Fails if that takes longer than
/// [`CONVERGENCE_TIMEOUT_US`].
pub(super) fn await_convergence(world: &mut SimWorld) -> Result<(), PropertyViolation> {
    let end_us = world.deadline_us(CONVERGENCE_TIMEOUT_US);
    loop {
        world.run_for(POLL_INTERVAL_US)?;
        world.detect_repairs();
        let Err(violation) = check_converged(world) else { return Ok(()) };
        if world.now_us >= end_us {
            return Err(violation);
        }
    }
}

/// Checks that the cluster has converged: all members serve, have the same state and configuration,
/// and agree on which servers are alive.
fn check_converged(world: &SimWorld) -> Result<(), PropertyViolation> {
    let fail = |property, detail| Err(PropertyViolation { property, detail });
    // Wait for stuck links to close. A link that got stuck before the healing closes only later,
    // and its member then briefly rejects clients.
    if world.has_stuck_link() {
        return fail(CheckedProperty::Liveness, "a link stays stuck".to_owned());
    }

    let members = world.hosts.iter().filter(|host| !host.is_retired);
    let mut first = None;
    for host in members.clone() {
        let name = host.name();
        let Some(server) = host.server() else {
            return fail(
                CheckedProperty::Liveness,
                format!("{name} does not run: {:?}", host.start_error),
            );
        };

        let status = server.service.replica().status();
        // `NotVoting` is accepted here. A check below decides whether this server may remain a
        // learner.
        if status.not_ready_reason.is_some_and(|reason| reason != NotReadyReason::NotVoting) {
            return fail(CheckedProperty::Liveness, format!("{name} does not serve: {status:?}"));
        }
        if host.expected_recovery.is_some()
            || server.is_healing
            || server.service.replica().is_corrupt()
        {
            return fail(CheckedProperty::Healing, format!("{name} keeps its damage, or an alarm"));
        }

        let raft = server.service.replica().raft();
        let state = (
            status.applied,
            raft.configuration().clone(),
            server.service.replica().store().state_hash(),
        );
        let reference = first.get_or_insert_with(|| state.clone());
        if reference.0 != state.0 || reference.1 != state.1 {
            return fail(
                CheckedProperty::Liveness,
                format!("{name} is not up to date: {status:?}"),
            );
        }
        if reference.2 != state.2 {
            return fail(
                CheckedProperty::StateMachineSafety,
                format!("the store of {name} differs"),
            );
        }

        let is_settled = state.1.voters.contains(&server.id)
            || host.is_non_voter && state.1.member_list.awaits_promotion(server.id)
            || is_promotion_blocked(world, &state.1);
        if !is_settled || state.1.is_joint() {
            return fail(CheckedProperty::Liveness, format!("{name} does not become a voter"));
        }

        if let Err(what) = check_gossip_view(world, server) {
            return fail(CheckedProperty::Membership, format!("{name} lists {what}"));
        }
    }
    Ok(())
}

/// Returns whether the leader is right not to promote learners: automatic removal of dead voters is
/// off, at least one voter is permanently gone, and after a promotion the quorum would depend on
/// the new voter.
fn is_promotion_blocked(world: &SimWorld, configuration: &Configuration) -> bool {
    let lives = |id: &&NodeId| world.hosts.iter().any(|host| host.node_id == Some(**id));
    let voters = configuration.voters.len();
    let living = configuration.voters.iter().filter(lives);
    let living = living.count();
    world.plan.dead_after_ms == 0 && living < voters && living <= voters.div_ceil(2)
}

/// Checks that a server considers exactly the running servers alive.
fn check_gossip_view(world: &SimWorld, server: &SimServer) -> Result<(), String> {
    let gossip = server.service.replica().gossip();
    let living: BTreeSet<NodeId> =
        world.hosts.iter().filter_map(|host| Some(host.server()?.id)).collect();
    for id in &living {
        let seen = gossip.member(*id).map(|member| member.state);
        if seen != Some(GossipState::Alive) {
            return Err(format!("{id}, which is alive, as {seen:?}"));
        }
    }
    let is_listed_alive = |state| matches!(state, GossipState::Alive | GossipState::Suspect);
    let mut listed_alive = gossip.members().filter(|member| is_listed_alive(member.state));
    match listed_alive.find(|member| !living.contains(&member.id)) {
        Some(stale_member) => {
            Err(format!("{}, which is gone, as {:?}", stale_member.id, stale_member.state))
        }
        None => Ok(()),
    }
}

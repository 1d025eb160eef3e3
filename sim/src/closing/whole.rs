//! Heals all machines and checks that the cluster converges.

use std::collections::BTreeSet;

use crate::server::Server;
use crate::violation::{Property, Violation};
use crate::world::World;
use mokv::gossip::State;
use mokv::replica::Unready;
use mokv::types::{Configuration, NodeId};

/// The time within which a healed cluster must converge, in µs.
///
/// A rare seed misses a deadline of the liveness phase although it makes progress: with a memory limit of 8 KiB and disk flushes of one second, a follower catches up by only about one entry per second.
const AGREE_US: u64 = 90_000_000;
/// The interval between two checks, in µs.
const LOOK_US: u64 = 500_000;

/// Removes all network faults, and heals every host.
pub(super) fn heal(world: &mut World) {
    world.say(|| "=== all are healed".to_owned());
    world.kept_down.clear();
    world.network.heal();
    for at in 0..world.hosts.len() {
        world.heal(at);
    }
}

/// Runs the simulation until the cluster has converged. Fails if that takes longer than [`AGREE_US`].
pub(super) fn agrees(world: &mut World) -> Result<(), Violation> {
    let end_us = world.deadline_us(AGREE_US);
    loop {
        world.run_for(LOOK_US)?;
        world.note_repaired();
        let Err(violation) = agree(world) else { return Ok(()) };
        if world.now_us >= end_us {
            return Err(violation);
        }
    }
}

/// Checks that the cluster has converged: all members serve, have the same state and configuration, and agree on which servers are alive.
fn agree(world: &World) -> Result<(), Violation> {
    let lacks = |property, detail| Err(Violation { property, detail });
    // Wait for stuck links to close. A link that got stuck before the healing closes only later, and its member then briefly rejects clients.
    if world.has_stuck_link() {
        return lacks(Property::Liveness, "a link stays stuck".to_owned());
    }

    let members = world.hosts.iter().filter(|host| !host.is_retired);
    let mut first = None;
    for host in members.clone() {
        let name = host.name();
        let Some(server) = host.server() else {
            return lacks(Property::Liveness, format!("{name} does not run: {:?}", host.refusal));
        };

        let status = server.service.replica().status();
        // `NotVoting` is accepted here. A check below decides whether this server may remain a learner.
        if status.unready.is_some_and(|reason| reason != Unready::NotVoting) {
            return lacks(Property::Liveness, format!("{name} does not serve: {status:?}"));
        }
        if host.lied.is_some() || server.is_healing || server.service.replica().is_corrupt() {
            return lacks(Property::Healing, format!("{name} keeps its damage, or an alarm"));
        }

        let raft = server.service.replica().raft();
        let state = (
            status.applied,
            raft.configuration().clone(),
            server.service.replica().store().state_hash(),
        );
        let known = first.get_or_insert_with(|| state.clone());
        if known.0 != state.0 || known.1 != state.1 {
            return lacks(Property::Liveness, format!("{name} is not up to date: {status:?}"));
        }
        if known.2 != state.2 {
            return lacks(Property::StateMachineSafety, format!("the store of {name} differs"));
        }

        let is_settled = state.1.voters.contains(&server.id)
            || host.is_non_voter && state.1.roster.holds(server.id)
            || has_to_wait(world, &state.1);
        if !is_settled || state.1.is_joint() {
            return lacks(Property::Liveness, format!("{name} does not become a voter"));
        }

        if let Err(what) = knows_who_lives(world, server) {
            return lacks(Property::Membership, format!("{name} lists {what}"));
        }
    }
    Ok(())
}

/// Returns whether the leader is right not to promote learners: automatic removal of dead voters is off, at least one voter is permanently gone, and after a promotion the quorum would depend on the new voter.
fn has_to_wait(world: &World, configuration: &Configuration) -> bool {
    let lives = |id: &&NodeId| world.hosts.iter().any(|host| host.identity == Some(**id));
    let voters = configuration.voters.len();
    let living = configuration.voters.iter().filter(lives);
    let living = living.count();
    world.plan.dead_after_ms == 0 && living < voters && living <= voters.div_ceil(2)
}

/// Checks that a server considers exactly the running servers alive.
fn knows_who_lives(world: &World, server: &Server) -> Result<(), String> {
    let gossip = server.service.replica().gossip();
    let living: BTreeSet<NodeId> =
        world.hosts.iter().filter_map(|host| Some(host.server()?.id)).collect();
    for id in &living {
        let seen = gossip.member(*id).map(|member| member.state);
        if seen != Some(State::Alive) {
            return Err(format!("{id}, which is alive, as {seen:?}"));
        }
    }
    let is_held_alive = |state| matches!(state, State::Alive | State::Suspect);
    let mut held = gossip.members().filter(|member| is_held_alive(member.state));
    match held.find(|member| !living.contains(&member.id)) {
        Some(ghost) => Err(format!("{}, which is gone, as {:?}", ghost.id, ghost.state)),
        None => Ok(()),
    }
}

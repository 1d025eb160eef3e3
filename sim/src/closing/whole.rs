//! Heals all machines and checks that the cluster converges.

use std::collections::BTreeSet;

use crate::server::Server;
use crate::violation::{Property, Violation};
use crate::world::World;
use mokv::gossip::State;
use mokv::replica::Unready;
use mokv::types::{Configuration, NodeId};

/// The limit for a healed cluster to converge, in µs. A rare seed misses a deadline of this phase despite progress:
/// with a memory limit of 8 KiB and flushes of a second, a follower catches up by about one entry a second.
const AGREE_US: u64 = 90_000_000;
/// The interval between two checks, in µs.
const LOOK_US: u64 = 500_000;

pub(super) fn heal(world: &mut World) {
    world.say(|| "=== all are healed".to_owned());
    world.kept_down.clear();
    world.network.heal();
    for at in 0..world.hosts.len() {
        world.heal(at);
    }
}

/// Waits until all servers agree, and fails after [`AGREE_US`].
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

fn agree(world: &World) -> Result<(), Violation> {
    let lacks = |property, detail| Err(Violation { property, detail });
    // A link that got stuck before the healing ends after it, and its member then sends clients away.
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
        // Whether a learner may stay one is checked below.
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

/// Returns whether a learner stays a learner: dead voters are never removed, one is gone for good,
/// and the quorum would depend on the new voter.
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

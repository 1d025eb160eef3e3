//! Takes a minority of the machines, or all standbys (non-voters), offline for longer than the timeout after which dead members are removed. Afterwards the cluster must return to its former size without an operator.

use super::{hung, whole};
use crate::violation::{Property, Violation};
use crate::world::World;

/// The check runs for one seed in this many.
const ONE_IN: u64 = 2;
/// The time that gossip gets to detect the dead members, and the leader to remove them, in µs.
const REMOVAL_US: u64 = 15_000_000;

pub(super) fn ends_well(world: &mut World) -> Result<(), Violation> {
    if world.leader().is_none() || world.plan.dead_after_ms == 0 || world.prng.below(ONE_IN) > 0 {
        return Ok(());
    }

    let (away, staying) = choose(world);
    let is_standby = |at: &&usize| {
        let host = &world.hosts[**at];
        let is_seed_of = |other: &usize| world.hosts[*other].join_addrs.contains(&host.peer_addr());
        is_held(world, **at) && staying.iter().all(is_seed_of)
    };
    let standbys =
        Vec::from_iter(away.iter().filter(is_standby).map(|at| (*at, world.hosts[*at].identity)));

    let is_partition = world.prng.below(2) == 0;
    world.say(|| format!("=== {away:?} are away for long; cut off: {is_partition}"));
    world.lacks_operator = true;
    for &at in &away {
        for &other in &staying {
            world.network.block((at, other));
            world.network.block((other, at));
        }
        if !is_partition {
            world.kept_down.insert(at);
            world.lose_power(at);
        }
    }
    world.run_for(1_000 * world.plan.dead_after_ms + REMOVAL_US)?;

    // Convergence requires that every machine runs again, and is a voter unless it is configured as a non-voter.
    whole::heal(world);
    whole::agrees(world)?;
    world.lacks_operator = false;

    match standbys.into_iter().find(|(at, id)| world.hosts[*at].identity != *id) {
        Some((at, _)) => {
            let detail = format!("the standby n{} was removed during its outage", at + 1);
            Err(Violation { property: Property::Membership, detail })
        }
        None => Ok(()),
    }
}

/// Returns the hosts to take offline, and the hosts that stay online, which form a majority.
fn choose(world: &mut World) -> (Vec<usize>, Vec<usize>) {
    let running = world.hosts.iter().filter(|host| host.server().is_some());
    let mut staying = Vec::from_iter(running.map(|host| host.number));
    if staying.iter().any(|at| is_held(world, *at)) && world.prng.below(2) == 0 {
        return staying.into_iter().partition(|at| is_held(world, *at));
    }

    world.prng.shuffle(&mut staying);
    let needed = (1..staying.len()).find(|count| hung::decide(world, &staying[..*count]));
    (staying.split_off(needed.unwrap_or(staying.len())), staying)
}

/// Returns whether the server on host `at` is registered in the member list as a permanent non-voter.
fn is_held(world: &World, at: usize) -> bool {
    let server = world.hosts[at].server();
    server.is_some_and(|server| {
        server.service.replica().raft().configuration().roster.holds(server.id)
    })
}

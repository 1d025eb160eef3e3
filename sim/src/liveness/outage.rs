//! Takes a minority of the machines, or all standbys (non-voters), offline for longer than the
//! timeout after which dead members are removed. Afterwards the cluster must return to its former
//! size without an operator.

use super::{convergence, hung_disk};
use crate::violation::{CheckedProperty, PropertyViolation};
use crate::world::SimWorld;

/// The check runs for one seed in this many.
const ONE_IN: u64 = 2;
/// The time that gossip gets to detect the dead members, and the leader to remove them, in µs.
const REMOVAL_US: u64 = 15_000_000;

pub(super) fn check_recovery_from_long_outage(
    world: &mut SimWorld,
) -> Result<(), PropertyViolation> {
    if world.leader().is_none() || world.plan.dead_after_ms == 0 || world.prng.below(ONE_IN) > 0 {
        return Ok(());
    }

    let (offline, online) = split_hosts(world);
    let is_standby = |at: &&usize| {
        let host = &world.hosts[**at];
        let is_seed_of = |other: &usize| world.hosts[*other].join_addrs.contains(&host.peer_addr());
        is_non_voter(world, **at) && online.iter().all(is_seed_of)
    };
    let standbys =
        Vec::from_iter(offline.iter().filter(is_standby).map(|at| (*at, world.hosts[*at].node_id)));

    let is_partition = world.prng.below(2) == 0;
    world.log(|| format!("=== {offline:?} are away for long; cut off: {is_partition}"));
    world.lacks_operator = true;
    for &at in &offline {
        for &other in &online {
            world.network.block((at, other));
            world.network.block((other, at));
        }
        if !is_partition {
            world.kept_down.insert(at);
            world.lose_power(at);
        }
    }
    world.run_for(1_000 * world.plan.dead_after_ms + REMOVAL_US)?;

    // Convergence requires that every machine runs again, and is a voter unless it is configured as
    // a non-voter.
    convergence::heal_all(world);
    convergence::await_convergence(world)?;
    world.lacks_operator = false;

    match standbys.into_iter().find(|(at, id)| world.hosts[*at].node_id != *id) {
        Some((at, _)) => {
            let detail = format!("the standby n{} was removed during its outage", at + 1);
            Err(PropertyViolation { property: CheckedProperty::Membership, detail })
        }
        None => Ok(()),
    }
}

/// Returns the hosts to take offline, and the hosts that stay online, which form a majority.
fn split_hosts(world: &mut SimWorld) -> (Vec<usize>, Vec<usize>) {
    let running = world.hosts.iter().filter(|host| host.server().is_some());
    let mut online = Vec::from_iter(running.map(|host| host.id));
    if online.iter().any(|at| is_non_voter(world, *at)) && world.prng.below(2) == 0 {
        return online.into_iter().partition(|at| is_non_voter(world, *at));
    }

    world.prng.shuffle(&mut online);
    let needed =
        (1..online.len()).find(|count| hung_disk::hosts_form_quorum(world, &online[..*count]));
    (online.split_off(needed.unwrap_or(online.len())), online)
}

/// Returns whether the server on host `at` is registered in the member list as a permanent
/// non-voter.
fn is_non_voter(world: &SimWorld, at: usize) -> bool {
    let server = world.hosts[at].server();
    server.is_some_and(|server| {
        server.service.replica().raft().configuration().member_list.awaits_promotion(server.id)
    })
}

//! Hangs the leader's disk while so many followers are down that the remaining ones have no
//! majority without the leader. The leader must report that it is not ready, and must be replaced
//! once the followers are back.

use std::collections::BTreeSet;

use super::{convergence, quorum, service, stability};
use crate::rpc::SimCall;
use crate::violation::{CheckedProperty, PropertyViolation};
use crate::world::SimWorld;
use mokv::types::{HUNG_DISK_MS, NodeId};

/// The check runs for one seed in this many.
const ONE_IN: u64 = 4;
/// The time after which even a server with the slowest simulated clock has detected a hung disk, in
/// µs.
const HUNG_US: u64 = 1_500 * HUNG_DISK_MS;
/// The longest time for which the followers stay down, in µs.
const MAX_DOWNTIME_US: u64 = 2_000 * HUNG_DISK_MS;

pub(super) fn check_hung_leader_is_replaced(world: &mut SimWorld) -> Result<(), PropertyViolation> {
    let Some((leader, term)) = stability::current_leader(world) else { return Ok(()) };
    let running = world.hosts.iter().filter(|host| host.id != leader && host.server().is_some());
    let mut others = Vec::from_iter(running.map(|host| host.id));
    if world.prng.below(ONE_IN) > 0
        || world.plan.limits_memory()
        || world.plan.speeds.timeout_factor() > 1
        || !hosts_form_quorum(world, &others)
    {
        return Ok(());
    }

    // Choose the fewest followers whose crash leaves the other followers without a majority.
    world.prng.shuffle(&mut others);
    let count = (1..others.len()).find(|count| !hosts_form_quorum(world, &others[*count..]));
    let down = &others[..count.unwrap_or(others.len())];

    world.log(|| format!("=== the disk of n{} hangs while {down:?} are down", leader + 1));
    world.kept_down.extend(down);
    down.iter().for_each(|at| world.kill(*at));
    world.hosts[leader].hung_until_us = u64::MAX;
    world.open(leader, SimCall::new(0, service::put("f".to_owned(), 1)));

    let downtime_us = world.prng.below(MAX_DOWNTIME_US);
    world.run_for(downtime_us)?;
    if downtime_us >= HUNG_US
        && world.hosts[leader].server().is_some_and(|server| server.service.is_ready())
    {
        let detail = format!("n{} stays ready with a hung disk", leader + 1);
        return Err(PropertyViolation { property: CheckedProperty::Serving, detail });
    }

    world.kept_down.clear();
    down.iter().for_each(|at| world.start(*at));
    world.run_for(HUNG_US.saturating_sub(downtime_us) + quorum::START_US)?;

    let is_replaced = quorum::commits_in_time(world, &others)?
        && stability::current_leader(world) != Some((leader, term));
    if !is_replaced && quorum::is_still_quorum(world, &others) {
        let detail =
            format!("a healthy majority does not replace n{}, whose disk hangs", leader + 1);
        return Err(PropertyViolation { property: CheckedProperty::Liveness, detail });
    }

    convergence::heal_all(world);
    convergence::await_convergence(world)
}

/// Returns whether the servers on `hosts` form a majority in every configuration that may be in
/// effect.
pub(super) fn hosts_form_quorum(world: &SimWorld, hosts: &[usize]) -> bool {
    let ids: BTreeSet<NodeId> = hosts.iter().filter_map(|at| world.hosts[*at].node_id).collect();
    world
        .invariants
        .possible_configurations()
        .iter()
        .all(|configuration| quorum::is_quorum(configuration, &ids))
}

//! Hangs the leader's disk while so many followers are down that the remaining ones have no majority without the leader. The leader must report that it is not ready, and must be replaced once the followers are back.

use std::collections::BTreeSet;

use super::{calm, core, service, whole};
use crate::rpc::Rpc;
use crate::violation::{Property, Violation};
use crate::world::World;
use mokv::types::{HUNG_DISK_MS, NodeId};

/// The check runs for one seed in this many.
const ONE_IN: u64 = 4;
/// The time after which even a server with the slowest simulated clock has detected a hung disk, in µs.
const HUNG_US: u64 = 1_500 * HUNG_DISK_MS;
/// The longest time for which the followers stay down, in µs.
const AWAY_US: u64 = 2_000 * HUNG_DISK_MS;

pub(super) fn leader_gives_way(world: &mut World) -> Result<(), Violation> {
    let Some((leader, term)) = calm::leadership(world) else { return Ok(()) };
    let running = world.hosts.iter().filter(|it| it.number != leader && it.server().is_some());
    let mut others = Vec::from_iter(running.map(|host| host.number));
    if world.prng.below(ONE_IN) > 0
        || world.plan.limits_memory()
        || world.plan.speeds.patience() > 1
        || !decide(world, &others)
    {
        return Ok(());
    }

    // Choose the fewest followers whose crash leaves the other followers without a majority.
    world.prng.shuffle(&mut others);
    let count = (1..others.len()).find(|count| !decide(world, &others[*count..]));
    let away = &others[..count.unwrap_or(others.len())];

    world.say(|| format!("=== the disk of n{} hangs while {away:?} are down", leader + 1));
    world.kept_down.extend(away);
    away.iter().for_each(|at| world.kill(*at));
    world.hosts[leader].hung_until_us = u64::MAX;
    world.open(leader, Rpc::new(0, service::put("f".to_owned(), 1)));

    let away_us = world.prng.below(AWAY_US);
    world.run_for(away_us)?;
    if away_us >= HUNG_US && world.hosts[leader].server().is_some_and(|it| it.service.is_ready()) {
        let detail = format!("n{} stays ready with a hung disk", leader + 1);
        return Err(Violation { property: Property::Serving, detail });
    }

    world.kept_down.clear();
    away.iter().for_each(|at| world.start(*at));
    world.run_for(HUNG_US.saturating_sub(away_us) + core::START_US)?;

    let is_replaced =
        core::commits(world, &others)? && calm::leadership(world) != Some((leader, term));
    if !is_replaced && core::still_decides(world, &others) {
        let detail =
            format!("a healthy majority does not replace n{}, whose disk hangs", leader + 1);
        return Err(Violation { property: Property::Liveness, detail });
    }

    whole::heal(world);
    whole::agrees(world)
}

/// Returns whether the servers on `hosts` form a majority in every configuration that may be in effect.
pub(super) fn decide(world: &World, hosts: &[usize]) -> bool {
    let ids: BTreeSet<NodeId> = hosts.iter().filter_map(|at| world.hosts[*at].identity).collect();
    world.watch.configurations_in_play().iter().all(|it| core::decides(it, &ids))
}

//! Checks that a leader failure is invisible to the clients of the surviving members: their calls in flight still succeed.

use std::collections::BTreeSet;

use super::{calm, core};
use crate::history::{Call, Key, OperationId, Return};
use crate::speeds::Speeds;
use crate::violation::{Property, Violation};
use crate::world::World;
use mokv::types::NodeId;

/// The time within which calls must succeed after the leader of a fast three-server cluster is killed, in µs. It is less than an election timeout, so the followers must react to the closed connection.
const QUICK_US: u64 = 250_000;
/// The highest message latency at which a cluster counts as fast, in µs.
const FAST_US: u64 = 5_000;
/// The time within which calls must succeed after a leader failure in all other cases, in µs.
const LIMIT_US: u64 = 15_000_000;
/// The time for which a leader is paused, in µs.
const PAUSE_US: u64 = 3_000_000;

/// Sends a write and a read to each follower, and then kills the leader, pauses it, or breaks the links to it. Checks that all of these calls succeed.
pub(super) fn goes_unnoticed(world: &mut World) -> Result<(), Violation> {
    let Some((leader, _)) = calm::leadership(world) else { return Ok(()) };
    let others = world.hosts.iter().filter(|host| host.number != leader);
    let (followers, ids): (Vec<usize>, BTreeSet<NodeId>) =
        others.filter_map(|host| Some((host.number, host.server()?.id))).unzip();
    let server = world.hosts[leader].server().expect("the leader runs");
    let id = server.id;
    let in_play = world.watch.configurations_in_play();
    if !in_play.iter().all(|configuration| core::decides(configuration, &ids))
        || world.plan.limits_memory()
    {
        return Ok(());
    }

    let installs = world.watch.installed;
    let asked: Vec<_> = followers.iter().flat_map(|at| ask(world, *at)).collect();
    let Speeds { round_trip_us, .. } = world.plan.speeds;
    let latency_us = world.plan.latency_us.1;
    let delay_us = world.prng.below(3 * latency_us + 2 * round_trip_us);
    world.run_for(delay_us)?;

    let fault = world.prng.below(4);
    world.say(|| format!("=== the leader n{} has fault {fault}", leader + 1));
    match fault {
        0 => world.hosts[leader].stalled_until_us = world.now_us + PAUSE_US,
        1 => followers.iter().for_each(|at| world.break_link(*at, id, delay_us)),
        _ => world.kill(leader),
    }

    // The short limit applies only with two followers. With more, a split vote can delay the election.
    let is_fast = latency_us <= FAST_US && world.plan.speeds.patience() == 1 && ids.len() == 2;
    let limit_us = if fault > 1 && is_fast { QUICK_US } else { LIMIT_US };
    let is_served = |it: &Return| matches!(it, Return::Written(_) | Return::Read(_));
    let are_served = super::all_succeed(world, asked.clone(), is_served, limit_us)?;
    world.start(leader);

    // A follower that installs a snapshot cannot determine the outcome of its writes, so failures are tolerated then.
    if are_served || world.watch.installed > installs {
        return Ok(());
    }
    let answers: Vec<_> = asked.iter().map(|id| world.workload.answer_of(*id)).collect();
    let detail = format!("within {limit_us} µs of fault {fault}, the calls got {answers:?}");
    Err(Violation { property: Property::Failover, detail })
}

fn ask(world: &mut World, host: usize) -> [OperationId; 2] {
    let key = Key(0);
    let value = world.workload.value();
    [Call::Set { key, value }, Call::Get { key }].map(|call| {
        let client = world.workload.add_client();
        world.ask(client, call, host)
    })
}

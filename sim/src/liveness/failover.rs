//! Checks that a leader failure is invisible to the clients of the surviving members: their calls
//! in flight still succeed.

use std::collections::BTreeSet;

use super::{quorum, stability};
use crate::history::{CallResult, ClientCall, OperationId, WorkloadKey};
use crate::speeds::MachineSpeeds;
use crate::violation::{CheckedProperty, PropertyViolation};
use crate::world::SimWorld;
use mokv::types::NodeId;

/// The time within which calls must succeed after the leader of a fast three-server cluster is
/// killed, in µs. It is less than an election timeout, so the followers must react to the closed
/// connection.
const FAST_FAILOVER_US: u64 = 250_000;
/// The highest message latency at which a cluster counts as fast, in µs.
const FAST_LATENCY_US: u64 = 5_000;
/// The time within which calls must succeed after a leader failure in all other cases, in µs.
const FAILOVER_US: u64 = 15_000_000;
/// The time for which a leader is paused, in µs.
const PAUSE_US: u64 = 3_000_000;

/// Sends a write and a read to each follower, and then kills the leader, pauses it, or breaks the
/// links to it. Checks that all of these calls succeed.
pub(super) fn check_calls_survive_failover(world: &mut SimWorld) -> Result<(), PropertyViolation> {
    let Some((leader, _)) = stability::current_leader(world) else { return Ok(()) };
    let others = world.hosts.iter().filter(|host| host.id != leader);
    let (followers, ids): (Vec<usize>, BTreeSet<NodeId>) =
        others.filter_map(|host| Some((host.id, host.server()?.id))).unzip();
    let server = world.hosts[leader].server().expect("the leader runs");
    let id = server.id;
    let in_play = world.invariants.possible_configurations();
    if !in_play.iter().all(|configuration| quorum::is_quorum(configuration, &ids))
        || world.plan.limits_memory()
    {
        return Ok(());
    }

    let installs = world.invariants.snapshot_install_count;
    let asked: Vec<_> = followers.iter().flat_map(|at| send_write_and_read(world, *at)).collect();
    let MachineSpeeds { round_trip_us, .. } = world.plan.speeds;
    let latency_us = world.plan.latency_us.1;
    let delay_us = world.prng.below(3 * latency_us + 2 * round_trip_us);
    world.run_for(delay_us)?;

    let fault = world.prng.below(4);
    world.log(|| format!("=== the leader n{} has fault {fault}", leader + 1));
    match fault {
        0 => world.hosts[leader].paused_until_us = world.now_us + PAUSE_US,
        1 => followers.iter().for_each(|at| world.break_link(*at, id, delay_us)),
        _ => world.kill(leader),
    }

    // The short limit applies only with two followers. With more, a split vote can delay the
    // election.
    let is_fast =
        latency_us <= FAST_LATENCY_US && world.plan.speeds.timeout_factor() == 1 && ids.len() == 2;
    let limit_us = if fault > 1 && is_fast { FAST_FAILOVER_US } else { FAILOVER_US };
    let is_served =
        |result: &CallResult| matches!(result, CallResult::Written(_) | CallResult::Read(_));
    let are_served = super::all_succeed(world, asked.clone(), is_served, limit_us)?;
    world.start(leader);

    // A follower that installs a snapshot cannot determine the outcome of its writes, so failures
    // are tolerated then.
    if are_served || world.invariants.snapshot_install_count > installs {
        return Ok(());
    }
    let answers: Vec<_> = asked.iter().map(|id| world.workload.response_of(*id)).collect();
    let detail = format!("within {limit_us} µs of fault {fault}, the calls got {answers:?}");
    Err(PropertyViolation { property: CheckedProperty::Failover, detail })
}

fn send_write_and_read(world: &mut SimWorld, host: usize) -> [OperationId; 2] {
    let key = WorkloadKey(0);
    let value = world.workload.new_value();
    [ClientCall::Set { key, value }, ClientCall::Get { key }].map(|call| {
        let client = world.workload.add_client();
        world.invoke(client, call, host)
    })
}

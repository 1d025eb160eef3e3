//! Checks that small disturbances do not disrupt a healthy cluster.

use std::collections::BTreeSet;

use super::quorum;
use crate::history::{CallResult, ClientCall, WorkloadKey};
use crate::host::SimHost;
use crate::server::ProcessInput;
use crate::violation::{CheckedProperty, PropertyViolation};
use crate::world::SimWorld;
use mokv::gossip::GossipState;
use mokv::types::{NodeId, Term};

/// The duration of the partition between one follower and its leader, in µs.
const PARTITION_US: u64 = 3_000_000;
/// The time to wait until all earlier gossip probes have ended, in µs. At the worst Lifeguard local
/// health score, a probe takes several protocol periods.
const SETTLE_US: u64 = 6_000_000;
/// The duration of a process pause, in µs. It is long enough for the process's own probes to time
/// out, but too short for its peers to declare it dead.
const PAUSE_US: u64 = 1_500_000;
/// The time for which the cluster is observed after a pause, in µs.
const OBSERVE_US: u64 = 3_000_000;
/// The interval between two checks, in µs.
const POLL_INTERVAL_US: u64 = 100_000;

/// Partitions one follower from the leader only, and checks that the leader is not deposed. The
/// other servers must reject the follower's candidacy as long as they receive heartbeats (Raft §6,
/// thesis §4.2.3).
pub(super) fn check_leader_stays(world: &mut SimWorld) -> Result<(), PropertyViolation> {
    let Some((leader, term)) = current_leader(world) else { return Ok(()) };
    let Some(follower) = pick_member(world, Some(leader)) else { return Ok(()) };
    let others = world.hosts.iter().filter(|host| host.id != follower);
    let ids: BTreeSet<NodeId> = others.filter_map(|host| Some(host.server()?.id)).collect();
    let in_play = world.invariants.possible_configurations();
    if !in_play.iter().all(|configuration| quorum::is_quorum(configuration, &ids)) {
        // Skip the check: other voters are permanently gone, so the leader needs this follower for
        // a majority.
        return Ok(());
    }

    world.log(|| format!("=== n{} is cut off from its leader n{} only", follower + 1, leader + 1));
    world.network.block((leader, follower));
    world.network.block((follower, leader));
    world.run_for(PARTITION_US)?;
    let leadership_now = current_leader(world);
    world.network.heal();

    // The leader may legitimately be transferring its leadership to a member with a higher
    // priority.
    let target = world.hosts[leader].server().and_then(|server| server.last_priority_transfer);
    let is_preferred = |host: &SimHost| {
        host.node_id.is_some_and(|id| target == Some((term, id)))
            && host.leader_priority > world.hosts[leader].leader_priority
            && leadership_now.is_none_or(|(at, _)| at == host.id)
    };
    if leadership_now == Some((leader, term)) || world.hosts.iter().any(is_preferred) {
        return Ok(());
    }

    let detail =
        format!("host {leader} led in term {term} and was deposed: {leadership_now:?} leads");
    Err(PropertyViolation { property: CheckedProperty::Liveness, detail })
}

/// Pauses a process, and checks that it suspects no live member afterwards.
///
/// When the process resumes, its timers fire before it reads the acks to its probes. It must
/// attribute the missing acks to its own pause (Lifeguard §IV-A).
pub(super) fn check_no_suspicion_after_pause(
    world: &mut SimWorld,
) -> Result<(), PropertyViolation> {
    let Some(paused) = pick_member(world, None) else { return Ok(()) };
    world.run_for(SETTLE_US * (1 + world.plan.speeds.round_trip_us / 250_000))?;

    world.log(|| format!("=== n{} is paused", paused + 1));
    world.hosts[paused].paused_until_us = world.now_us + PAUSE_US;
    world.hosts[paused].handles_timers_first = true;

    let end_us = world.now_us + PAUSE_US + OBSERVE_US;
    while world.now_us < end_us {
        world.run_for(POLL_INTERVAL_US)?;
        if let Some(id) = falsely_suspected_by(world, paused) {
            let detail = format!("n{} was paused and suspects {id}, which is alive", paused + 1);
            return Err(PropertyViolation { property: CheckedProperty::Membership, detail });
        }
    }
    Ok(())
}

/// Asks the leader for a leadership transfer while a follower is paused. If the leader picks this
/// follower, it must abort the transfer after a timeout and accept writes again (thesis §3.10).
pub(super) fn check_transfer_is_aborted(world: &mut SimWorld) -> Result<(), PropertyViolation> {
    let Some((leader, _)) = current_leader(world) else { return Ok(()) };
    let Some(paused) = pick_member(world, Some(leader)) else { return Ok(()) };

    world.log(|| format!("=== n{} is to hand over while n{} is suspended", leader + 1, paused + 1));
    world.hosts[paused].paused_until_us = world.now_us + PAUSE_US;
    world.send_input(leader, ProcessInput::Transfer);
    world.run_for(PAUSE_US + OBSERVE_US)?;

    let client = world.workload.add_client();
    let value = world.workload.new_value();
    let asked = world.invoke(client, ClientCall::Set { key: WorkloadKey(0), value }, leader);
    let is_written = |answer: &CallResult| matches!(answer, CallResult::Written(_));
    if super::all_succeed(world, vec![asked], is_written, OBSERVE_US)? {
        return Ok(());
    }

    let answer = world.workload.response_of(asked);
    let detail = format!("after a failed leadership transfer, a write got {answer:?}");
    Err(PropertyViolation { property: CheckedProperty::Liveness, detail })
}

/// Picks a random member other than `except`.
fn pick_member(world: &mut SimWorld, except: Option<usize>) -> Option<usize> {
    let members = world.hosts.iter().filter(|host| !host.is_retired).map(|host| host.id);
    let hosts: Vec<usize> = members.filter(|at| Some(*at) != except).collect();
    let count = hosts.len() as u64;
    (count > 0).then(|| hosts[world.prng.below(count) as usize])
}

/// Returns a member that the server on host `at` suspects, although that member is running.
fn falsely_suspected_by(world: &SimWorld, at: usize) -> Option<NodeId> {
    let gossip = world.hosts[at].server()?.service.replica().gossip();
    let is_running = |id: NodeId| {
        world.hosts.iter().filter_map(|host| host.server()).any(|server| server.id == id)
    };
    let mut suspects = gossip.members().filter(|member| member.state == GossipState::Suspect);
    suspects.find(|member| is_running(member.id)).map(|member| member.id)
}

/// Returns the host and the term of the current leader.
pub(super) fn current_leader(world: &SimWorld) -> Option<(usize, Term)> {
    let at = world.leader()?;
    let outline = world.hosts[at].server()?.service.replica().raft().summary();
    Some((at, outline.hard_state.term))
}

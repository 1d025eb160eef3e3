//! Checks that small disturbances do not disrupt a healthy cluster.

use std::collections::BTreeSet;

use super::core;
use crate::history::{Call, Key, Return};
use crate::host::Host;
use crate::server::Input;
use crate::violation::{Property, Violation};
use crate::world::World;
use mokv::gossip::State;
use mokv::types::{NodeId, Term};

/// The duration of the partition between one follower and its leader, in µs.
const CUT_US: u64 = 3_000_000;
/// The time to wait until all earlier gossip probes have ended, in µs. At the worst Lifeguard local health score, a probe takes several protocol periods.
const SETTLE_US: u64 = 6_000_000;
/// The duration of a process pause, in µs. It is long enough for the process's own probes to time out, but too short for its peers to declare it dead.
const STALL_US: u64 = 1_500_000;
/// The time for which the cluster is observed after a pause, in µs.
const WATCH_US: u64 = 3_000_000;
/// The interval between two checks, in µs.
const LOOK_US: u64 = 100_000;

/// Partitions one follower from the leader only, and checks that the leader is not deposed. The other servers must reject the follower's candidacy as long as they receive heartbeats (Raft §6, thesis §4.2.3).
pub(super) fn leader_stays(world: &mut World) -> Result<(), Violation> {
    let Some((leader, term)) = leadership(world) else { return Ok(()) };
    let Some(follower) = pick(world, Some(leader)) else { return Ok(()) };
    let others = world.hosts.iter().filter(|host| host.number != follower);
    let ids: BTreeSet<NodeId> = others.filter_map(|host| Some(host.server()?.id)).collect();
    let in_play = world.watch.configurations_in_play();
    if !in_play.iter().all(|configuration| core::decides(configuration, &ids)) {
        // Skip the check: other voters are permanently gone, so the leader needs this follower for a majority.
        return Ok(());
    }

    world.say(|| format!("=== n{} is cut off from its leader n{} only", follower + 1, leader + 1));
    world.network.block((leader, follower));
    world.network.block((follower, leader));
    world.run_for(CUT_US)?;
    let now = leadership(world);
    world.network.heal();

    // The leader may legitimately be transferring its leadership to a member with a higher priority.
    let target = world.hosts[leader].server().and_then(|server| server.preferred);
    let is_preferred = |host: &Host| {
        host.identity.is_some_and(|id| target == Some((term, id)))
            && host.leader_priority > world.hosts[leader].leader_priority
            && now.is_none_or(|(at, _)| at == host.number)
    };
    if now == Some((leader, term)) || world.hosts.iter().any(is_preferred) {
        return Ok(());
    }

    let detail = format!("host {leader} led in term {term} and was deposed: {now:?} leads");
    Err(Violation { property: Property::Liveness, detail })
}

/// Pauses a process, and checks that it suspects no live member afterwards.
///
/// When the process resumes, its timers fire before it reads the acks to its probes. It must attribute the missing acks to its own pause (Lifeguard §IV-A).
pub(super) fn nobody_is_blamed(world: &mut World) -> Result<(), Violation> {
    let Some(stalled) = pick(world, None) else { return Ok(()) };
    world.run_for(SETTLE_US * (1 + world.plan.speeds.round_trip_us / 250_000))?;

    world.say(|| format!("=== n{} is paused", stalled + 1));
    world.hosts[stalled].stalled_until_us = world.now_us + STALL_US;
    world.hosts[stalled].wakes_by_timer = true;

    let end_us = world.now_us + STALL_US + WATCH_US;
    while world.now_us < end_us {
        world.run_for(LOOK_US)?;
        if let Some(id) = suspect_of(world, stalled) {
            let detail = format!("n{} was paused and suspects {id}, which is alive", stalled + 1);
            return Err(Violation { property: Property::Membership, detail });
        }
    }
    Ok(())
}

/// Asks the leader for a leadership transfer while a follower is paused. If the leader picks this
/// follower, it must abort the transfer after a timeout and accept writes again (thesis §3.10).
pub(super) fn transfer_is_given_up(world: &mut World) -> Result<(), Violation> {
    let Some((leader, _)) = leadership(world) else { return Ok(()) };
    let Some(stalled) = pick(world, Some(leader)) else { return Ok(()) };

    world
        .say(|| format!("=== n{} is to hand over while n{} is suspended", leader + 1, stalled + 1));
    world.hosts[stalled].stalled_until_us = world.now_us + STALL_US;
    world.tell(leader, Input::Transfer);
    world.run_for(STALL_US + WATCH_US)?;

    let client = world.workload.add_client();
    let value = world.workload.value();
    let asked = world.ask(client, Call::Set { key: Key(0), value }, leader);
    let is_written = |answer: &Return| matches!(answer, Return::Written(_));
    if super::all_succeed(world, vec![asked], is_written, WATCH_US)? {
        return Ok(());
    }

    let answer = world.workload.answer_of(asked);
    let detail = format!("after a failed leadership transfer, a write got {answer:?}");
    Err(Violation { property: Property::Liveness, detail })
}

/// Picks a random member other than `except`.
fn pick(world: &mut World, except: Option<usize>) -> Option<usize> {
    let members = world.hosts.iter().filter(|host| !host.is_retired).map(|host| host.number);
    let hosts: Vec<usize> = members.filter(|at| Some(*at) != except).collect();
    let count = hosts.len() as u64;
    (count > 0).then(|| hosts[world.prng.below(count) as usize])
}

/// Returns a member that the server on host `at` suspects, although that member is running.
fn suspect_of(world: &World, at: usize) -> Option<NodeId> {
    let gossip = world.hosts[at].server()?.service.replica().gossip();
    let is_running = |id: NodeId| {
        world.hosts.iter().filter_map(|host| host.server()).any(|server| server.id == id)
    };
    let mut blamed = gossip.members().filter(|member| member.state == State::Suspect);
    blamed.find(|member| is_running(member.id)).map(|member| member.id)
}

/// Returns the host and the term of the current leader.
pub(super) fn leadership(world: &World) -> Option<(usize, Term)> {
    let at = world.leader()?;
    let outline = world.hosts[at].server()?.service.replica().raft().outline();
    Some((at, outline.hard_state.term))
}

//! Heals only a core of the cluster. It must elect a leader and commit, whatever the others do.

use std::collections::BTreeSet;

use crate::disk::Answer;
use crate::history::{Call, Key, OperationId, Return};
use crate::host::Host;
use crate::violation::{Property, Violation};
use crate::world::World;
use mokv::gossip::State;
use mokv::types::{Configuration, ELECTION_TIMEOUT_MS, NodeId};

/// A healthy core commits within this many of the longest election timers that its servers have.
const ELECTIONS: u64 = 5;
/// The most cores that may lose their majority to a change of the voters, one after the other.
const MOST_CORES: u32 = 5;
/// The time for the processes of the core to start and to find each other, in µs.
pub(super) const START_US: u64 = 3_000_000;
/// The interval between two writes to the core, in µs.
const PROBE_US: u64 = 300_000;
/// The limit for declaring a failed member dead, in µs: a probe of each member and the longest
/// suspicion (SWIM §4.3, Lifeguard §IV-B), with a margin for refuted suspicions.
const DEATH_US: u64 = 40_000_000;
/// The interval between two checks, in µs.
const LOOK_US: u64 = 1_000_000;

/// Heals just enough servers to form a quorum, and returns their hosts. They must commit soon.
///
/// A leader outside of the core that can still reach it in one direction may add voters, so that
/// the core loses its majority. Then a new core is chosen.
pub(super) fn recovers(world: &mut World) -> Result<Vec<usize>, Violation> {
    for _ in 0..MOST_CORES {
        let core = heal(world)?;
        if commits(world, &core)? {
            return Ok(core);
        }
        if still_decides(world, &core) {
            return Err(nothing_committed(world, &core));
        }
    }
    let detail = format!("the voters changed in each of {MOST_CORES} cores");
    Err(Violation { property: Property::Liveness, detail })
}

/// Heals just enough servers to form a quorum, and returns their hosts.
fn heal(world: &mut World) -> Result<Vec<usize>, Violation> {
    // Before the first commit, only the creator may have the configuration.
    let in_play = if world.watch.is_founded() { in_play(world) } else { Vec::new() };
    let mut hosts: Vec<usize> = (0..world.hosts.len()).collect();
    world.prng.shuffle(&mut hosts);
    let mut core: Vec<usize> = Vec::new();
    let mut ids: BTreeSet<NodeId> = BTreeSet::new();
    for at in hosts {
        if in_play.iter().all(|configuration| decides(configuration, &ids)) {
            break;
        }
        let sound = sound_server(&world.hosts[at]);
        if let Some(id) = sound.filter(|id| in_play.iter().any(|known| known.is_voter(*id))) {
            ids.insert(id);
            core.push(at);
        }
    }
    if !in_play.iter().all(|configuration| decides(configuration, &ids)) {
        let detail = format!("no majority is left of {in_play:?}");
        return Err(Violation { property: Property::Liveness, detail });
    }
    world.kept_down = (0..world.hosts.len()).filter(|at| !core.contains(at)).collect();
    world.hosts[0].may_bootstrap &= !world.watch.has_cluster();
    world.network.heal();
    world.network.calm();
    for at in 0..world.hosts.len() {
        if core.contains(&at) { world.heal(at) } else { leave_broken(world, at, &core) }
    }
    world.say(|| format!("=== only {core:?} are healed"));
    world.run_for(START_US)?;
    Ok(core)
}

/// Returns the server of a machine, unless its data is damaged or it has left.
pub(crate) fn sound_server(host: &Host) -> Option<NodeId> {
    host.identity.filter(|_| matches!(host.lied, None | Some(Answer::Repair)) && !host.is_retired)
}

/// Returns every configuration that the core may have to act under. It includes those in which a
/// sound learner has become a voter and has replaced the earlier server of the same name. A leader may admit
/// a server that has just stopped with damage, but that one never catches up.
fn in_play(world: &World) -> Vec<Configuration> {
    let mut in_play = world.watch.configurations_in_play();
    let present: BTreeSet<NodeId> = world.hosts.iter().filter_map(sound_server).collect();
    for mut grown in in_play.clone() {
        let name = |id: &NodeId| grown.members.get(id).map(|member| &member.name);
        let joining: Vec<NodeId> = grown.learners.intersection(&present).copied().collect();
        let is_replaced = |id: &NodeId| joining.iter().any(|new| name(new) == name(id));
        let replaced: Vec<NodeId> = grown.voters.iter().copied().filter(is_replaced).collect();
        replaced.iter().for_each(|old| grown.remove(*old));
        grown.voters.extend(joining);
        in_play.push(grown);
    }
    in_play
}

/// Leaves a server outside of the core down, with a hanging disk, or partly or fully cut off.
fn leave_broken(world: &mut World, at: usize, core: &[usize]) {
    match world.prng.below(5) {
        0 => world.kill(at),
        // A leader whose disk hangs must step down, even if it is connected to all servers.
        1 => world.hosts[at].hung_until_us = u64::MAX,
        2 => core.iter().for_each(|other| world.network.block((at, *other))),
        3 => core.iter().for_each(|other| world.network.block((*other, at))),
        _ => core.iter().for_each(|other| {
            world.network.block((at, *other));
            world.network.block((*other, at));
        }),
    }
}

/// Returns whether these servers are a majority of the voters, and of any outgoing voters.
pub(crate) fn decides(configuration: &Configuration, ids: &BTreeSet<NodeId>) -> bool {
    let majority = |voters: &BTreeSet<NodeId>| {
        voters.is_empty() || voters.intersection(ids).count() > voters.len() / 2
    };
    majority(&configuration.voters) && majority(&configuration.outgoing)
}

/// Returns whether the core is a majority in the configuration of each of its servers.
pub(super) fn still_decides(world: &World, core: &[usize]) -> bool {
    let servers = || core.iter().filter_map(|at| world.hosts[*at].server());
    let ids: BTreeSet<NodeId> = servers().map(|server| server.id).collect();
    servers().all(|server| decides(server.service.replica().raft().configuration(), &ids))
}

/// Returns whether the core commits a write within the limit for elections.
pub(super) fn commits(world: &mut World, core: &[usize]) -> Result<bool, Violation> {
    if core.is_empty() {
        return Ok(true);
    }
    let servers = core.iter().filter_map(|at| world.hosts[*at].server());
    let timeouts_ms = servers.map(|server| server.service.replica().timing().election_ms());
    let timer_us = 2_000 * timeouts_ms.fold(2 * ELECTION_TIMEOUT_MS, u64::max);
    // In some plans, the leader sends a single entry per round trip.
    let round_trip_us = 2 * world.plan.latency_us.1;
    let end_us = world.deadline_us(ELECTIONS * timer_us + backlog(world, core) * round_trip_us);
    let mut asked: Vec<OperationId> = Vec::new();
    for host in core.iter().cycle() {
        if world.now_us >= end_us {
            break;
        }
        let value = world.workload.value();
        let client = world.workload.add_client();
        // A full cluster commits only deletes. This one is of a key that no client writes.
        let call = match world.plan.limits_memory() {
            true => Call::Delete { key: Key(world.plan.keys) },
            false => Call::Set { key: Key(0), value },
        };
        asked.push(world.ask(client, call, *host));
        world.run_until(world.deadline_us(PROBE_US))?;
        let is_written = |id: &OperationId| {
            matches!(world.workload.answer_of(*id), Some(Return::Written(_) | Return::Read(None)))
        };
        if asked.iter().any(is_written) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the most entries that a leader may have to send to a server.
fn backlog(world: &World, core: &[usize]) -> u64 {
    let servers = core.iter().filter_map(|at| world.hosts[*at].server());
    let outlines: Vec<_> =
        servers.map(|server| server.service.replica().raft().outline()).collect();
    let known = outlines.iter().map(|outline| outline.commit.0).min();
    let last = outlines.iter().map(|outline| outline.last.index.0).max();
    last.unwrap_or(0) - known.unwrap_or(0)
}

fn nothing_committed(world: &World, core: &[usize]) -> Violation {
    let outline = |at: &usize| {
        let host = &world.hosts[*at];
        let outline = host.server().map(|server| server.service.replica().raft().outline());
        format!("{}: {outline:?}", host.name())
    };
    let outlines: Vec<String> = core.iter().map(outline).collect();
    let detail = format!("a healthy, connected quorum commits nothing: {}", outlines.join(", "));
    Violation { property: Property::Liveness, detail }
}

/// Waits until the core has declared all members dead that are down.
pub(super) fn finds_the_dead(world: &mut World, core: &[usize]) -> Result<(), Violation> {
    let end_us = world.deadline_us(DEATH_US);
    loop {
        let down = world.hosts.iter().filter(|host| host.is_down());
        let dead: Vec<NodeId> = down.filter_map(|host| host.identity).collect();
        let Some((host, id)) = believed_alive(world, core, &dead) else { return Ok(()) };
        if world.now_us >= end_us {
            let detail = format!("n{} does not declare {id} dead, which is down", host + 1);
            return Err(Violation { property: Property::Membership, detail });
        }
        world.run_for(LOOK_US)?;
    }
}

/// Returns a host of the core that considers one of `dead` alive or suspect.
fn believed_alive(world: &World, core: &[usize], dead: &[NodeId]) -> Option<(usize, NodeId)> {
    core.iter().find_map(|host| {
        let gossip = world.hosts[*host].server()?.service.replica().gossip();
        let state = |id: &NodeId| gossip.member(*id).map(|member| member.state);
        let wrong = |id: &&NodeId| matches!(state(id), Some(State::Alive | State::Suspect));
        dead.iter().find(wrong).map(|id| (*host, *id))
    })
}

//! Heals only a minimal quorum of servers, the *core*, and checks that it elects a leader and commits while all other servers stay faulty.

use std::collections::BTreeSet;

use crate::disk::Answer;
use crate::history::{Call, Key, OperationId, Return};
use crate::host::Host;
use crate::violation::{Property, Violation};
use crate::world::World;
use mokv::gossip::State;
use mokv::types::{Configuration, ELECTION_TIMEOUT_MS, NodeId};

/// The healed quorum must commit within this many election timeouts, measured with the longest timeout among its servers.
const ELECTIONS: u64 = 5;
/// The maximum number of attempts to pick a quorum to heal. An attempt is repeated if a concurrent membership change costs the chosen servers their majority.
const MOST_CORES: u32 = 5;
/// The time that the healed servers get to start and to connect to each other, in µs.
pub(super) const START_US: u64 = 3_000_000;
/// The interval between two test writes to the healed quorum, in µs.
const PROBE_US: u64 = 300_000;
/// The time within which gossip must declare a failed member dead, in µs. It covers one probe of each member and the longest suspicion timeout (SWIM §4.3, Lifeguard §IV-B), with a margin for refuted suspicions.
const DEATH_US: u64 = 40_000_000;
/// The interval between two checks, in µs.
const LOOK_US: u64 = 1_000_000;

/// Heals just enough servers to form a quorum (the core), checks that they soon commit a write, and returns their hosts.
///
/// A leader outside of the core that can still reach it in one direction may add voters, so that the core loses its majority. In that case a new core is chosen.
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
    // Before the first commit, the configuration may exist only on the server that created the cluster, so no quorum is required.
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

/// Returns the id of the server on `host`, unless the host is retired or its disk has corruption that recovery cannot repair.
pub(crate) fn sound_server(host: &Host) -> Option<NodeId> {
    host.identity.filter(|_| matches!(host.lied, None | Some(Answer::Repair)) && !host.is_retired)
}

/// Returns every configuration in which the healed servers may need a majority.
///
/// That includes future configurations, in which each learner with intact data has been promoted and has replaced the voter of the same name. Other learners are ignored: a leader may admit a server that has just stopped because of corruption, but that server never catches up.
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

/// Gives a server outside of the healed quorum a permanent fault: a crash, a hung disk, or a one-way or two-way partition from the quorum.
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

/// Returns whether the servers on the hosts in `core` form a majority in the configuration of each of them.
pub(super) fn still_decides(world: &World, core: &[usize]) -> bool {
    let servers = || core.iter().filter_map(|at| world.hosts[*at].server());
    let ids: BTreeSet<NodeId> = servers().map(|server| server.id).collect();
    servers().all(|server| decides(server.service.replica().raft().configuration(), &ids))
}

/// Sends writes to the hosts in `core`, and returns whether one commits within `ELECTIONS` election timeouts plus the time to replicate the backlog.
pub(super) fn commits(world: &mut World, core: &[usize]) -> Result<bool, Violation> {
    if core.is_empty() {
        return Ok(true);
    }

    let servers = core.iter().filter_map(|at| world.hosts[*at].server());
    let timeouts_ms = servers.map(|server| server.service.replica().timing().election_ms());
    let timer_us = 2_000 * timeouts_ms.fold(2 * ELECTION_TIMEOUT_MS, u64::max);
    // With some settings the leader sends a single entry per round trip, so allow one round trip for each entry of the backlog.
    let round_trip_us = 2 * world.plan.latency_us.1;
    let end_us = world.deadline_us(ELECTIONS * timer_us + backlog(world, core) * round_trip_us);

    let mut asked: Vec<OperationId> = Vec::new();
    for host in core.iter().cycle() {
        if world.now_us >= end_us {
            break;
        }

        let value = world.workload.value();
        let client = world.workload.add_client();
        // A cluster at its memory limit accepts only deletes. Delete a key that no client writes, so that the data stays the same.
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

/// Returns an upper bound for the number of entries that a leader must replicate to one of the servers in `core`.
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

/// Checks that the servers in `core` declare every crashed member dead within `DEATH_US`.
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

/// Returns a host in `core` whose gossip still lists one of the `dead` members as alive or suspect, together with that member.
fn believed_alive(world: &World, core: &[usize], dead: &[NodeId]) -> Option<(usize, NodeId)> {
    core.iter().find_map(|host| {
        let gossip = world.hosts[*host].server()?.service.replica().gossip();
        let state = |id: &NodeId| gossip.member(*id).map(|member| member.state);
        let wrong = |id: &&NodeId| matches!(state(id), Some(State::Alive | State::Suspect));
        dead.iter().find(wrong).map(|id| (*host, *id))
    })
}

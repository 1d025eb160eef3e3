//! The liveness phase at the end of a run: fault injection stops, and the cluster must recover.
//!
//! ```text
//!   faults ... | a quorum heals, the rest stays broken | all heal     | single faults | final reads
//!              |   it commits within 10 election       |  all servers |  the cluster  | the history
//!              |   timeouts, and detects dead members  |  converge    |  copes        | is checked
//! ```
//!
//! A cluster that does nothing violates no safety property, so liveness is checked as well. First, only a quorum of servers is healed, called the *core* as in TigerBeetle's simulator. The other servers stay down, partitioned, or connected in one direction only, so that they can disrupt the core. The core must soon elect a leader and commit.
//!
//! Then all servers are healed, and the cluster must converge: all voters are up to date, no live member is considered dead, and no learner is left. Watches get their last events, leases expire, deletes free a full memory, and all calls end.

mod calm;
mod core;
mod failover;
mod hung;
mod outage;
mod service;
mod serving;
mod upgrade;
mod whole;

pub(super) use self::core::{decides, sound_server};
use super::checker;
use super::history::{Call, Key, Operation, OperationId, Return};
use super::violation::{Property, Violation};
use super::world::{Phase, World};
use mokv::types::Revision;

/// The timeout for the final reads, in µs.
const READ_US: u64 = 20_000_000;
/// The interval at which pending operations are polled, in µs.
const LOOK_US: u64 = 10_000;

/// Runs the liveness phase, and then checks the clients' history for linearizability.
pub(super) fn close(world: &mut World) -> Result<(), Violation> {
    world.workload.stop(world.now_us);
    world.sessions.phase = Phase::Settling;
    upgrade::end_rollout(world);

    let core = core::recovers(world)?;
    core::finds_the_dead(world, &core)?;

    whole::heal(world);
    whole::agrees(world)?;
    service::sessions_are_served(world)?;
    if world.plan.limits_memory() {
        read_all(world)?;
        service::recovers_from_full_memory(world)?;
    }

    whole::agrees(world)?;
    upgrade::is_finished(world)?;
    calm::leader_stays(world)?;
    whole::agrees(world)?;
    calm::nobody_is_blamed(world)?;
    whole::agrees(world)?;
    calm::transfer_is_given_up(world)?;
    whole::agrees(world)?;
    failover::goes_unnoticed(world)?;
    whole::agrees(world)?;
    serving::ready_voters_serve(world)?;
    whole::agrees(world)?;
    outage::ends_well(world)?;
    hung::leader_gives_way(world)?;

    read_all(world)?;
    service::sessions_are_served(world)?;
    service::comes_to_rest(world)?;

    let mut history = world.workload.history().clone();
    // The checker needs a write for each revision. Revisions that the workload did not record changed no key of the history, so add each as a transaction that spans the whole run.
    let unrecorded = world.watch.unrecorded().iter().map(|at| {
        let returned = Some((world.now_us, Return::Written(*at)));
        Operation { client: u32::MAX, call: Call::Txn, invoked_us: 0, returned }
    });
    history.operations.splice(..0, unrecorded);
    match world.watch.upgrade() {
        Some(at) => history.add_upgrade(Some((world.now_us, Return::Written(at)))),
        None => history.upgraded_at = Revision(u64::MAX),
    }

    checker::check(&history).map_err(|found| Violation {
        property: Property::Linearizability,
        detail: found.to_string(),
    })
}

/// Reads all keys from every server, so that the history exposes any acknowledged write that was lost.
fn read_all(world: &mut World) -> Result<(), Violation> {
    let mut asked = Vec::new();
    for host in 0..world.hosts.len() {
        if world.hosts[host].is_retired {
            continue;
        }
        let keys = (0..world.plan.keys).map(|key| Call::Get { key: Key(key) });
        for call in keys.chain([Call::List]).collect::<Vec<_>>() {
            let client = world.workload.add_client();
            asked.push(world.ask(client, call, host));
        }
    }

    let is_read = |answer: &Return| matches!(answer, Return::Read(_) | Return::Listed(_));
    if all_succeed(world, asked, is_read, READ_US)? {
        return Ok(());
    }
    let detail = "a healed cluster does not answer all reads".to_owned();
    Err(Violation { property: Property::Liveness, detail })
}

/// Runs the simulation until every operation in `asked` has a result that satisfies `is_success`. Returns false if that takes longer than `limit_us`.
pub(super) fn all_succeed(
    world: &mut World,
    mut asked: Vec<OperationId>,
    is_success: impl Fn(&Return) -> bool,
    limit_us: u64,
) -> Result<bool, Violation> {
    let end_us = world.deadline_us(limit_us);
    while !asked.is_empty() && world.now_us < end_us {
        world.run_for(LOOK_US)?;
        asked.retain(|id| !world.workload.answer_of(*id).is_some_and(&is_success));
    }
    Ok(asked.is_empty())
}

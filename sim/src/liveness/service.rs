//! Checks that a healed cluster serves the watch, lease and lock sessions of its clients, recovers
//! from full memory, and finally quiesces.

use bytes::Bytes;

use crate::history::{CallResult, ClientCall};
use crate::host::SimHost;
use crate::values::decode_key;
use crate::violation::{CheckedProperty, PropertyViolation};
use crate::world::{SessionPhase, SimWorld};
use mokv::proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};
use mokv::service::{Error, Request};

/// The time within which each condition must become true, in µs. It is long because the leases of
/// the clients that wait for a lock expire one after another.
const TIMEOUT_US: u64 = 60_000_000;
/// The interval between two checks, in µs.
const POLL_INTERVAL_US: u64 = 100_000;
/// Each value that is written to fill the memory has the size of the memory limit divided by this
/// number.
const FILLER_COUNT: usize = 8;
/// The maximum number of attempts for one write. A member with full memory may fall behind and
/// receive a snapshot, which makes its pending writes indeterminate. So `write_with_retries` sends
/// its last attempt to the leader.
const MAX_ATTEMPTS: usize = 3;

/// Waits until every watch has received its events, no client waits for a lock, and all leases have
/// expired.
pub(super) fn check_sessions_are_served(world: &mut SimWorld) -> Result<(), PropertyViolation> {
    eventually(world, |world| {
        world.sessions.all.iter().try_for_each(|session| session.check_served(world))?;
        match world.invariants.model().leases.values().next() {
            Some(lease) => fail(
                CheckedProperty::Leases,
                format!("an abandoned lease never expires: {lease:?}"),
            ),
            None => Ok(()),
        }
    })
}

/// Fills the memory, and then deletes all keys through varying members. Checks that the alarms
/// clear and that each member accepts puts again.
pub(super) fn check_recovery_from_full_memory(
    world: &mut SimWorld,
) -> Result<(), PropertyViolation> {
    world.log(|| "=== the memory is filled".to_owned());
    let members = members(world);
    let len_bytes = world.plan.max_memory_bytes / FILLER_COUNT;
    for (number, host) in members.iter().cycle().enumerate() {
        match write_with_retries(world, *host, put(format!("f{number}"), len_bytes))? {
            Err(Error::MemoryFull) => break,
            Ok(_) if number <= FILLER_COUNT => {}
            other => {
                return fail(
                    CheckedProperty::Liveness,
                    format!("value {number} of {FILLER_COUNT} that fill the memory: {other:?}"),
                );
            }
        }
    }

    let all = world.invariants.model().keys_in_range(&[0], &[0], i64::MAX);
    for (entry, host) in all.into_iter().zip(members.iter().cycle()) {
        delete(world, *host, entry.key)?;
    }

    eventually(world, |world| {
        match world
            .hosts
            .iter()
            .filter_map(SimHost::server)
            .find(|server| server.service.replica().alarms().any())
        {
            Some(server) => fail(
                CheckedProperty::Liveness,
                format!("{} has an alarm without any key", server.id),
            ),
            None => Ok(()),
        }
    })?;

    members
        .into_iter()
        .try_for_each(|host| check_write_succeeds(world, host, put("f".to_owned(), len_bytes)))
}

/// Closes the client sessions and checks that every server quiesces: all calls end, compacted
/// history is freed, pending lock withdrawals finish, and the end of the log is marked on disk.
pub(super) fn check_quiescence(world: &mut SimWorld) -> Result<(), PropertyViolation> {
    world.sessions.phase = SessionPhase::Closed;
    let host = members(world)[0];
    // Write twice, so that the compaction below has at least one event to free.
    (0..2).try_for_each(|_| check_write_succeeds(world, host, put("f".to_owned(), 0)))?;
    let revision = world.invariants.model().revision();
    // Ignore the result: the request is rejected if automatic compaction has already reached this
    // revision.
    let _ = world.call(host, Request::Compact(CompactionRequest { revision, physical: false }))?;

    eventually(world, |world| {
        for (server, disk) in
            world.hosts.iter().filter_map(|host| Some((host.server()?, &host.disk)))
        {
            let id = server.id;
            let first = server.service.replica().store().first_kept_event();
            if let Some(request) = server.any_open_call() {
                return fail(CheckedProperty::Calls, format!("{id} never ends {request:?}"));
            }
            if !disk.is_marked(disk.last_durable_block()) {
                return fail(
                    CheckedProperty::Durability,
                    format!("{id} never marks the end of its log"),
                );
            }
            if server.service.has_withdrawals() {
                return fail(CheckedProperty::Locks, format!("{id} never finishes a withdrawal"));
            }
            if first.0.cast_signed() < revision {
                return fail(
                    CheckedProperty::Calls,
                    format!("{id} keeps revision {first} without a call; {revision} is compacted"),
                );
            }
        }
        Ok(())
    })
}

fn delete(world: &mut SimWorld, host: usize, key: Bytes) -> Result<(), PropertyViolation> {
    let Some(key) = decode_key(&key) else {
        return check_write_succeeds(
            world,
            host,
            Request::DeleteRange(DeleteRangeRequest { key, ..Default::default() }),
        );
    };

    for _ in 0..MAX_ATTEMPTS {
        let client = world.workload.add_client();
        let asked = world.invoke(client, ClientCall::Delete { key }, host);
        if super::all_succeed(world, vec![asked], |_| true, super::READ_TIMEOUT_US)? {
            if world.workload.response_of(asked) == Some(&CallResult::NotDone) {
                break;
            }
            return Ok(());
        }
    }
    fail(CheckedProperty::Liveness, format!("a full cluster does not delete {key}"))
}

/// Sends a write, and retries it while its outcome is unknown. The last attempt goes to the leader.
fn write_with_retries(
    world: &mut SimWorld,
    host: usize,
    request: Request,
) -> Result<Result<Bytes, Error>, PropertyViolation> {
    for _ in 1..MAX_ATTEMPTS {
        let result = world.call(host, request.clone())?;
        if result != Err(Error::OutcomeUnknown) {
            return Ok(result);
        }
    }
    world.call(world.leader().unwrap_or(host), request)
}

pub(super) fn put(key: String, len_bytes: usize) -> Request {
    Request::Put(PutRequest {
        key: key.into(),
        value: vec![0; len_bytes].into(),
        ..Default::default()
    })
}

fn check_write_succeeds(
    world: &mut SimWorld,
    host: usize,
    request: Request,
) -> Result<(), PropertyViolation> {
    let method = request.method();
    match write_with_retries(world, host, request)? {
        Ok(_) => Ok(()),
        Err(error) => fail(
            CheckedProperty::Liveness,
            format!("a healed cluster fails a {method:?}: {error:?}"),
        ),
    }
}

fn members(world: &SimWorld) -> Vec<usize> {
    world.hosts.iter().filter(|host| !host.is_retired).map(|host| host.id).collect()
}

/// Runs the simulation until `check` passes, for at most `TIMEOUT_US`, and returns its last result.
fn eventually(
    world: &mut SimWorld,
    check: impl Fn(&SimWorld) -> Result<(), PropertyViolation>,
) -> Result<(), PropertyViolation> {
    let end_us = world.deadline_us(TIMEOUT_US);
    while check(world).is_err() && world.now_us < end_us {
        world.run_for(POLL_INTERVAL_US)?;
    }
    check(world)
}

fn fail(property: CheckedProperty, detail: String) -> Result<(), PropertyViolation> {
    Err(PropertyViolation { property, detail })
}

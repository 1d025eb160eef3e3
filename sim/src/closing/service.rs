//! Checks that a healed cluster serves the watch, lease and lock sessions of its clients, recovers from full memory, and finally quiesces.

use bytes::Bytes;

use crate::history::{Call, Return};
use crate::host::Host;
use crate::values::decode_key;
use crate::violation::{Property, Violation};
use crate::world::{Phase, World};
use mokv::proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};
use mokv::service::{Error, Request};

/// The time within which each condition must become true, in µs. It is long because the leases of the clients that wait for a lock expire one after another.
const LIMIT_US: u64 = 60_000_000;
/// The interval between two checks, in µs.
const LOOK_US: u64 = 100_000;
/// Each value that is written to fill the memory has the size of the memory limit divided by this number.
const FILLERS: usize = 8;
/// The maximum number of attempts for one write. A member with full memory may fall behind and receive a snapshot, which makes its pending writes indeterminate. So `write` sends its last attempt to the leader.
const TRIES: usize = 3;

/// Waits until every watch has received its events, no client waits for a lock, and all leases have expired.
pub(super) fn sessions_are_served(world: &mut World) -> Result<(), Violation> {
    eventually(world, |world| {
        world.sessions.all.iter().try_for_each(|session| session.is_served(world))?;
        match world.watch.model().leases.values().next() {
            Some(lease) => {
                fail(Property::Leases, format!("an abandoned lease never expires: {lease:?}"))
            }
            None => Ok(()),
        }
    })
}

/// Fills the memory, and then deletes all keys through varying members. Checks that the alarms clear and that each member accepts puts again.
pub(super) fn recovers_from_full_memory(world: &mut World) -> Result<(), Violation> {
    world.say(|| "=== the memory is filled".to_owned());
    let members = members(world);
    let len_bytes = world.plan.max_memory_bytes / FILLERS;
    for (number, host) in members.iter().cycle().enumerate() {
        match write(world, *host, put(format!("f{number}"), len_bytes))? {
            Err(Error::MemoryFull) => break,
            Ok(_) if number <= FILLERS => {}
            other => {
                return fail(
                    Property::Liveness,
                    format!("value {number} of {FILLERS} that fill the memory: {other:?}"),
                );
            }
        }
    }

    let all = world.watch.model().within(&[0], &[0], i64::MAX);
    for (found, host) in all.into_iter().zip(members.iter().cycle()) {
        delete(world, *host, found.key)?;
    }

    eventually(world, |world| {
        match world
            .hosts
            .iter()
            .filter_map(Host::server)
            .find(|it| it.service.replica().alarms().any())
        {
            Some(server) => {
                fail(Property::Liveness, format!("{} has an alarm without any key", server.id))
            }
            None => Ok(()),
        }
    })?;

    members.into_iter().try_for_each(|host| succeeds(world, host, put("f".to_owned(), len_bytes)))
}

/// Closes the client sessions and checks that every server quiesces: all calls end, compacted history is freed, pending lock withdrawals finish, and the end of the log is marked on disk.
pub(super) fn comes_to_rest(world: &mut World) -> Result<(), Violation> {
    world.sessions.phase = Phase::Closed;
    let host = members(world)[0];
    // Write twice, so that the compaction below has at least one event to free.
    (0..2).try_for_each(|_| succeeds(world, host, put("f".to_owned(), 0)))?;
    let revision = world.watch.model().revision();
    // Ignore the result: the request is rejected if automatic compaction has already reached this revision.
    let _ = world.call(host, Request::Compact(CompactionRequest { revision, physical: false }))?;

    eventually(world, |world| {
        for (server, disk) in world.hosts.iter().filter_map(|it| Some((it.server()?, &it.disk))) {
            let id = server.id;
            let first = server.service.replica().store().first_kept_event();
            if let Some(request) = server.open_call() {
                return fail(Property::Calls, format!("{id} never ends {request:?}"));
            }
            if !disk.is_marked(disk.last_durable_block()) {
                return fail(Property::Durability, format!("{id} never marks the end of its log"));
            }
            if server.service.has_withdrawals() {
                return fail(Property::Locks, format!("{id} never finishes a withdrawal"));
            }
            if first.0.cast_signed() < revision {
                return fail(
                    Property::Calls,
                    format!("{id} keeps revision {first} without a call; {revision} is compacted"),
                );
            }
        }
        Ok(())
    })
}

fn delete(world: &mut World, host: usize, key: Bytes) -> Result<(), Violation> {
    let Some(key) = decode_key(&key) else {
        return succeeds(
            world,
            host,
            Request::DeleteRange(DeleteRangeRequest { key, ..Default::default() }),
        );
    };

    for _ in 0..TRIES {
        let client = world.workload.add_client();
        let asked = world.ask(client, Call::Delete { key }, host);
        if super::all_succeed(world, vec![asked], |_| true, super::READ_US)? {
            if world.workload.answer_of(asked) == Some(&Return::NotDone) {
                break;
            }
            return Ok(());
        }
    }
    fail(Property::Liveness, format!("a full cluster does not delete {key}"))
}

/// Sends a write, and retries it while its outcome is unknown. The last attempt goes to the leader.
fn write(
    world: &mut World,
    host: usize,
    request: Request,
) -> Result<Result<Bytes, Error>, Violation> {
    for _ in 1..TRIES {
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

fn succeeds(world: &mut World, host: usize, request: Request) -> Result<(), Violation> {
    let method = request.method();
    match write(world, host, request)? {
        Ok(_) => Ok(()),
        Err(error) => {
            fail(Property::Liveness, format!("a healed cluster fails a {method:?}: {error:?}"))
        }
    }
}

fn members(world: &World) -> Vec<usize> {
    world.hosts.iter().filter(|host| !host.is_retired).map(|host| host.number).collect()
}

/// Runs the simulation until `check` passes, for at most `LIMIT_US`, and returns its last result.
fn eventually(
    world: &mut World,
    check: impl Fn(&World) -> Result<(), Violation>,
) -> Result<(), Violation> {
    let end_us = world.deadline_us(LIMIT_US);
    while check(world).is_err() && world.now_us < end_us {
        world.run_for(LOOK_US)?;
    }
    check(world)
}

fn fail(property: Property, detail: String) -> Result<(), Violation> {
    Err(Violation { property, detail })
}

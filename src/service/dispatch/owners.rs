//! Sends changes and gets to the workers that own their keys.
//!
//! Waking a worker costs more than a put. So changes wait in a backlog until gets need them, until they
//! fill a piece, or for a second. A large revision goes in pieces while it is applied.
//!
//! The service has all keys, so no get waits for an owner that is behind or has a part of a revision.
//! It also looks gets up itself if they are few.

use std::collections::VecDeque;

use super::{Action, Service};
use crate::service::call_id::SERVICE_EXECUTOR;
use crate::service::shards::gets::{Get, Group};
use crate::service::shards::layout::Layout;
use crate::service::shards::mesh::Message;
use crate::store::Version;
use crate::types::Revision;

/// The longest time for which a change waits, and keeps the value that it replaces in memory.
const PUBLISH_MS: u64 = 1_000;
/// A backlog pins at most this fraction of [`shard_bytes`](crate::service::Limits::shard_bytes).
const PINNED_PARTS: usize = 4;
/// An owner is behind if its unhandled changes and gets are the work of more than this many turns.
const BEHIND_TURNS: usize = 8;

/// The service's knowledge of the shards.
pub(super) struct Owners {
    /// By executor. That of the service stays empty.
    all: Vec<Owner>,
    /// The time at which all backlogs are published.
    pub(super) publish_at_ms: u64,
}

#[derive(Default)]
struct Owner {
    executor: usize,
    backlog: Vec<Version>,
    /// The memory of the backlog, and of the versions that it replaces.
    pinned_bytes: usize,
    /// The latest revision of its changes, sent or not.
    last: Revision,
    /// The sent changes and gets that it has not reported as handled.
    unhandled_keys: usize,
}

impl Owners {
    pub(super) fn new(layout: Layout) -> Owners {
        let all = (0..layout.executors).map(|executor| Owner { executor, ..Owner::default() });
        Owners { all: all.collect(), publish_at_ms: u64::MAX }
    }

    pub(super) fn handled(&mut self, owner: usize, keys: usize) {
        let unhandled = &mut self.all[owner].unhandled_keys;
        *unhandled = unhandled.checked_sub(keys).expect("an owner handles only what it was sent");
    }
}

impl Owner {
    fn publish(&mut self, actions: &mut VecDeque<Action>) {
        if !self.backlog.is_empty() {
            let changes = std::mem::take(&mut self.backlog);
            self.pinned_bytes = 0;
            self.unhandled_keys += changes.len();
            actions.push_back(Action::Send(self.executor, Message::Changes(changes)));
        }
    }
}

impl Service {
    /// Returns whether changes wait to be sent to a worker.
    #[must_use]
    pub fn has_backlog_for(&self, worker: usize) -> bool {
        !self.owners.all[worker].backlog.is_empty()
    }

    /// Moves the store's changes to the backlogs, and publishes those that are full.
    pub(super) fn collect_changes(&mut self, now_ms: u64) {
        let Some(changes) = self.replica.reader().take_changes() else { return };
        let Owners { all, publish_at_ms } = &mut self.owners;
        let limits = &self.shared.limits;

        if changes.is_cleared {
            for owner in &mut all[self.layout.workers()] {
                *owner =
                    Owner { backlog: Vec::new(), pinned_bytes: 0, last: Revision(0), ..*owner };
                self.actions.push_back(Action::Send(owner.executor, Message::Clear));
            }
        }

        for (version, pinned_bytes) in changes.versions {
            let owner = &mut all[self.layout.owner(version.key())];
            if owner.executor == SERVICE_EXECUTOR {
                continue;
            }

            owner.last = owner.last.max(version.revision());
            owner.pinned_bytes += pinned_bytes;
            owner.backlog.push(version);
            if owner.backlog.len() >= limits.turn_keys
                || owner.pinned_bytes >= limits.shard_bytes / PINNED_PARTS
            {
                owner.publish(&mut self.actions);
            }
        }
        *publish_at_ms = (*publish_at_ms).min(now_ms + PUBLISH_MS);
    }

    /// Publishes all backlogs once the oldest change is due.
    pub(super) fn tick_owners(&mut self, now_ms: u64) {
        if now_ms >= self.owners.publish_at_ms {
            self.owners.publish_at_ms = u64::MAX;
            self.owners.all.iter_mut().for_each(|owner| owner.publish(&mut self.actions));
        }
    }

    /// Sends gets to their owner, behind the changes that they must see, or looks them up here.
    pub(super) fn look_up(&mut self, executor: usize, mut group: Group, now_ms: u64) {
        self.collect_changes(now_ms);

        let store = self.replica.store();
        let limits = &self.shared.limits;
        let owner = &mut self.owners.all[executor];
        let is_small = group.gets.len() <= limits.small_group_gets;
        let is_behind = owner.unhandled_keys > BEHIND_TURNS * limits.turn_keys;
        let is_within_revision = owner.last > store.revision();

        if executor == SERVICE_EXECUTOR || is_small || is_behind || is_within_revision {
            let prefetch = |gets: &[Get]| store.prefetch_reads(gets.iter().map(Get::key));
            group.look_up(prefetch, |key| store.get(key));
            self.actions.push_back(Action::Send(group.origin(), Message::Found(group)));
        } else {
            owner.publish(&mut self.actions);
            owner.unhandled_keys += group.gets.len();
            self.actions.push_back(Action::Send(executor, Message::LookUp(group)));
        }
    }
}

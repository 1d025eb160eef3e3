//! Tracks the stop of this server, and the requests to remove a member.
//!
//! The leader notifies the removed servers that gossip finds. A displaced server gossips only with its seeds,
//! and the cluster keeps no address of a removed member. So a displaced server without a majority asks:
//!
//! ```text
//!   displaced ── Standing, with its former address ──> each member in its log
//!             <──────────── "removed" ──────────────   it reports that, and keeps its data
//!   former address <──────── gossip ────────────────   if that reaches it, the leader's notice follows
//! ```
//!
//! No member dials the new address on that question, so a copy stays outside its original's cluster.

use std::collections::BTreeMap;

use thiserror::Error;

use crate::replica::config::MAX_MEMBERS;
use crate::types::{NodeId, Timing};

/// A request to leave expires after this time unless it is repeated. Its server may have crashed or
/// lost its connections.
const LEAVE_REQUEST_MS: u64 = 1_000;
/// The interval at which the leader notifies living servers that they were removed.
const NOTIFY_REMOVED_INTERVAL_MS: u64 = 1_000;
/// The interval at which a displaced server without a majority asks whether it was removed.
const ASK_INTERVAL_MS: u64 = 5_000;

/// The servers that are about to go.
#[derive(Debug, Default)]
pub(crate) struct Departures {
    /// This server stops. It stays a member, unless it was removed.
    pub(crate) is_stopping: bool,
    /// The members with a recent request to be removed, including this server.
    pub(crate) leaving: BTreeMap<NodeId, LeaveRequest>,
    /// As the leader: the next time to notify removed servers.
    notify_at_ms: u64,
    /// As a displaced server: the next time to ask whether it was removed.
    ask_at_ms: u64,
    /// A member has answered that this displaced server was removed.
    pub(crate) is_reported_removed: bool,
    /// The former addresses of the removed servers that have asked. Each is a seed once.
    former_addrs: BTreeMap<NodeId, String>,
}

impl Departures {
    /// Notes or renews the request to remove `id`.
    pub(crate) fn request(&mut self, id: NodeId, is_forced: bool, timing: &Timing, now_ms: u64) {
        let expires_ms = now_ms + LEAVE_REQUEST_MS + timing.round_trip_ms();
        self.leaving.insert(id, LeaveRequest { is_forced, expires_ms });
    }

    /// Drops the requests that were not repeated in time.
    pub(crate) fn expire(&mut self, now_ms: u64) {
        self.leaving.retain(|_, request| now_ms < request.expires_ms);
    }

    /// Returns true once per interval, when the leader is to notify removed servers.
    pub(crate) fn take_notice_turn(&mut self, now_ms: u64) -> bool {
        take_turn(&mut self.notify_at_ms, NOTIFY_REMOVED_INTERVAL_MS, now_ms)
    }

    /// Returns true once per interval, when a displaced server is to ask whether it was removed.
    pub(crate) fn take_question_turn(&mut self, now_ms: u64) -> bool {
        take_turn(&mut self.ask_at_ms, ASK_INTERVAL_MS, now_ms)
    }

    /// Notes that the removed server `id` runs, and was at `addr`.
    pub(crate) fn recall(&mut self, id: NodeId, addr: &str) {
        if self.former_addrs.len() < MAX_MEMBERS {
            self.former_addrs.insert(id, addr.to_owned());
        }
    }

    /// Returns the addresses that were recalled since the last call.
    pub(crate) fn take_former_addrs(&mut self) -> impl Iterator<Item = String> + use<> {
        std::mem::take(&mut self.former_addrs).into_values()
    }
}

fn take_turn(next_ms: &mut u64, interval_ms: u64, now_ms: u64) -> bool {
    let is_due = now_ms >= *next_ms;
    if is_due {
        *next_ms = now_ms + interval_ms;
    }
    is_due
}

/// A request to remove a member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaveRequest {
    /// Allows fewer than `min_voters` voters to remain.
    pub(crate) is_forced: bool,
    pub(crate) expires_ms: u64,
}

/// The reason why a member is not removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum LeaveError {
    /// This server does not lead, and knows no leader to forward the request to.
    #[error("this server cannot forward the request; ask the leader")]
    NotLeader,
    /// Another member can be removed only if it is dead.
    #[error(
        "the member is alive; remove it with `mokv leave --endpoints` and its address, or stop it \
         and try again after some seconds"
    )]
    Alive,
    /// This server has not joined a cluster.
    #[error("this server is not a member of a cluster")]
    NotMember,
    /// The cluster would have no voter left.
    #[error("this server is the cluster's only voter; stop it instead, or delete its data")]
    LastVoter,
    /// Fewer than `min_voters` voters would remain.
    #[error(
        "{remaining} voters would remain, and min-voters is {min_voters}; add a member first, or \
         force it with --force"
    )]
    TooFewVoters {
        /// The number of voters that would remain.
        remaining: usize,
        /// See [`MembershipPolicy::min_voters`](crate::replica::MembershipPolicy::min_voters).
        min_voters: usize,
    },
    /// This server is shutting down.
    #[error("this server is shutting down")]
    ShuttingDown,
}

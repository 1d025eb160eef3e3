//! Chooses the flow-control windows of a connection.
//!
//! A request that waits for admission keeps one stream window of memory, so that window is narrow. A large request
//! would then take hundreds of round trips. `h2` can only widen all streams at once, and the client may fill any of
//! them. So a connection first reserves what the client could send: its connection window.
//!
//! ```text
//!   narrow ── an admitted request needs more, and the budget has room ──> wide
//!          <── no large request for a tick; or the budget is scarce, ──
//!              and none is on its way or many wait
//! ```
//!
//! The connection window grows by the bytes of waiting requests, or those could starve admitted ones and renewals.

use std::cell::Cell;
use std::net::IpAddr;
use std::rc::Rc;

use crate::service::{Budget, Limits, Permit};

/// The most changes between two ticks after which windows are still widened. Clients take many SETTINGS for a flood.
const MAX_CHANGES: u32 = 400;

/// The sums over the incomplete requests of a connection.
#[derive(Default)]
struct BacklogSums {
    narrow_bytes: usize,
    /// The bytes that were received, and not returned to the client's window.
    withheld_bytes: Cell<usize>,
    /// The part of those that a narrow window would have left in the client.
    excess_bytes: Cell<usize>,
    /// The number of streams that withhold bytes.
    waiting: Cell<usize>,
    /// The number of admitted messages that are larger than a narrow window.
    uploading: Cell<usize>,
    /// The connection has a reservation, which covers the excess.
    is_reserved: Cell<bool>,
}

/// One stream's part of the backlog. Dropping it removes that.
pub(super) struct StreamBacklog {
    sums: Rc<BacklogSums>,
    withheld_bytes: usize,
    is_uploading: bool,
}

/// The windows of one connection.
pub(in crate::rpc::client) struct Windows {
    backlog: Rc<BacklogSums>,
    /// See [`Limits::connection_window_bytes`].
    connection_bytes: usize,
    /// The stream window in the last SETTINGS.
    stream_bytes: usize,
    budget: Budget,
    client: IpAddr,
    reservation: Permit,
    /// The ticks since a large request was on its way.
    idle_ticks: u32,
    /// The SETTINGS since the last tick.
    changes: u32,
}

impl StreamBacklog {
    /// See [`RequestBody::pause`](crate::rpc::client::exchange::RequestBody::pause).
    pub(super) fn set(&mut self, withheld_bytes: usize, admitted_bytes: usize) -> usize {
        let sums = &self.sums;
        let is_uploading = admitted_bytes > sums.narrow_bytes;
        let excess = |bytes: usize| bytes.saturating_sub(sums.narrow_bytes);
        let replace = |sum: &Cell<usize>, old: usize, new: usize| sum.set(sum.get() - old + new);

        replace(&sums.withheld_bytes, self.withheld_bytes, withheld_bytes);
        replace(&sums.excess_bytes, excess(self.withheld_bytes), excess(withheld_bytes));
        replace(&sums.waiting, self.withheld_bytes.min(1), withheld_bytes.min(1));
        replace(&sums.uploading, self.is_uploading.into(), is_uploading.into());
        self.withheld_bytes = withheld_bytes;
        self.is_uploading = is_uploading;

        if sums.is_reserved.get() { excess(withheld_bytes) } else { 0 }
    }
}

impl Drop for StreamBacklog {
    fn drop(&mut self) {
        self.set(0, 0);
    }
}

impl Windows {
    pub(in crate::rpc::client) fn new(limits: &Limits, budget: &Budget, client: IpAddr) -> Windows {
        let narrow_bytes = limits.stream_window_bytes as usize;
        Windows {
            backlog: Rc::new(BacklogSums { narrow_bytes, ..BacklogSums::default() }),
            connection_bytes: limits.connection_window_bytes as usize,
            stream_bytes: narrow_bytes,
            budget: budget.clone(),
            client,
            reservation: budget.permit(client),
            idle_ticks: u32::MAX,
            changes: 0,
        }
    }

    pub(super) fn open_stream(&self) -> StreamBacklog {
        StreamBacklog { sums: Rc::clone(&self.backlog), withheld_bytes: 0, is_uploading: false }
    }

    pub(super) fn tick(&mut self) {
        self.idle_ticks = self.idle_ticks.saturating_add(1);
        self.changes = 0;
    }

    /// Updates the reservation, and returns a new stream window if one is due. `is_settled` says that the client has
    /// acknowledged the last one.
    pub(super) fn next_stream_window(&mut self, is_settled: bool) -> Option<u32> {
        let narrow_bytes = self.backlog.narrow_bytes;
        let is_uploading = self.backlog.uploading.get() > 0;
        if is_uploading {
            self.idle_ticks = 0;
        }
        let may_widen = is_uploading && is_settled && self.changes < MAX_CHANGES;
        if !may_widen && !self.backlog.is_reserved.get() {
            return None;
        }

        let excess_bytes = self.backlog.excess_bytes.get();
        let is_covered = self.reservation.resize(excess_bytes + self.connection_bytes);
        let mut wanted_bytes = if is_covered { self.wanted_bytes() } else { narrow_bytes };
        if !may_widen {
            wanted_bytes = wanted_bytes.min(self.stream_bytes);
        }

        if self.is_narrow(is_settled) && wanted_bytes == narrow_bytes {
            let _fits = self.reservation.resize(excess_bytes.min(self.reservation.amount()));
        }
        self.backlog.is_reserved.set(self.reservation.amount() > 0);
        (is_settled && wanted_bytes != self.stream_bytes).then_some(wanted_bytes as u32)
    }

    /// Notes that the SETTINGS with a new stream window are queued.
    pub(super) fn set_stream_window(&mut self, bytes: u32) {
        self.stream_bytes = bytes as usize;
        self.changes += 1;
    }

    /// Returns the connection window. A client that ignores the SETTINGS gets no more than is reserved.
    pub(super) fn connection_window(&self, is_settled: bool) -> u32 {
        let mut free_bytes = self.connection_bytes;
        if self.backlog.is_reserved.get() && !self.is_narrow(is_settled) {
            let excess_bytes = self.backlog.excess_bytes.get();
            free_bytes = free_bytes.min(self.reservation.amount().saturating_sub(excess_bytes));
        }
        (self.backlog.withheld_bytes.get() + free_bytes) as u32
    }

    fn is_narrow(&self, is_settled: bool) -> bool {
        is_settled && self.stream_bytes == self.backlog.narrow_bytes
    }

    /// Returns the stream window for a connection that has its reservation.
    fn wanted_bytes(&self) -> usize {
        let BacklogSums { narrow_bytes, waiting, uploading, .. } = &*self.backlog;
        if self.idle_ticks > 1 {
            return *narrow_bytes;
        } else if self.budget.has_room(self.client, self.connection_bytes) {
            return self.connection_bytes;
        }

        match (waiting.get(), uploading.get()) {
            // Other connections may need the reservation, and widening again costs one round trip.
            (0, 0) => *narrow_bytes,
            // The waiting requests then fill less than a connection window.
            (waiting, _) => {
                (self.connection_bytes / (waiting + 1).next_power_of_two()).max(*narrow_bytes)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// Returns the windows of a small server, after a large request has widened them.
    fn widened(budget: &Budget) -> Windows {
        let mut windows = Windows::new(&Limits::new(128 * MIB, 1), budget, [10, 0, 0, 1].into());
        assert_eq!(settle(&mut windows), windows.backlog.narrow_bytes);

        let mut upload = windows.open_stream();
        upload.set(0, MIB);
        assert_eq!(settle(&mut windows), 2 * MIB);
        windows
    }

    fn settle(windows: &mut Windows) -> usize {
        while let Some(bytes) = windows.next_stream_window(true) {
            windows.set_stream_window(bytes);
        }
        windows.stream_bytes
    }

    #[test]
    fn a_connection_returns_its_reservation_when_idle_or_if_the_budget_is_scarce() {
        let budget = Budget::new(8 * MIB);
        let mut first = widened(&budget);
        assert_eq!(settle(&mut first), 2 * MIB);

        let mut second = widened(&budget);
        assert_eq!(settle(&mut second), second.backlog.narrow_bytes);
        assert_eq!(budget.used(), 2 * MIB);

        first.tick();
        first.tick();
        assert_eq!(settle(&mut first), first.backlog.narrow_bytes);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn waiting_requests_get_only_reserved_bytes_and_leave_the_connection_window_free() {
        let budget = Budget::new(8 * MIB);
        let mut windows = widened(&budget);
        let free_bytes = |windows: &Windows, is_settled| {
            windows.connection_window(is_settled) as usize - windows.backlog.withheld_bytes.get()
        };

        // The client acknowledges nothing, and sends all that it may.
        let mut waiting = Vec::new();
        while free_bytes(&windows, false) >= MIB {
            waiting.push(windows.open_stream());
            waiting.last_mut().unwrap().set(MIB, 0);
            assert_eq!(windows.next_stream_window(false), None);
            assert!(windows.backlog.excess_bytes.get() <= budget.used());
        }

        assert_eq!(settle(&mut windows), windows.backlog.narrow_bytes);
        assert_eq!(free_bytes(&windows, true), 2 * MIB);
        drop(waiting);
        settle(&mut windows);
        assert_eq!(budget.used(), 0);
    }
}

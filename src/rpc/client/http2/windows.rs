//! Decides how many bytes a client may send. This module has no I/O and no clock.
//!
//! A large request waits for the budget for requests, and stays in its client meanwhile. The
//! windows carry that decision to the client:
//!
//! | part | rule | without it |
//! |---|---|---|
//! | [`StreamWindow`] | An admitted message is granted its missing bytes. | A large request takes a round trip for each window. |
//! | [`Windows`] | Streams begin with 65,535 bytes, and are narrowed at most once. | The waiting requests of a burst exceed their budget, and are refused. |
//! | [`Stall`] | Requests stop waiting if they block admitted ones, until the burst is over. | A burst through a proxy deadlocks, or crawls. |
//!
//! A request of up to 2 MiB thus takes at most two round trips, once TCP is up to speed. A member with a memory
//! limit below 1.5 GiB narrows the streams to between 5 and 64 KiB. It does so at a connection's first call of
//! gRPC, or when the connection has several incomplete requests and its executor has over 100.
//!
//! A small member can still refuse a burst: with a limit of 128 MiB, one on 100 connections of
//! plain HTTP/2, on several hundred new ones of gRPC, or on several pipelines that were idle.
//!
//! A proxy of HTTP/2 buffers the waiting requests. Once its buffer is full, all calls of its client stall, even renewals.
//! A stall is proven after half a second. Requests of that connection are then admitted or refused
//! at once, until 5 to 10 s have passed without several large uploads at a time. They may borrow
//! half of the free memory. The history is not free, so a member with a long one refuses more.
//!
//! SETTINGS never widen a window, because Java's HTTP client does not resume an upload after that.
//! They narrow only where it is needed, because httpx fails an upload whose window becomes negative.
//!
//! The windows bound no memory, since a client may ignore them. Each byte that has arrived is
//! charged to a budget, and a request beyond that is refused (`body.rs`).

use std::time::{Duration, Instant};

use super::frames::MAX_PAYLOAD_BYTES;
use crate::rpc::client::body::Uploads;
use crate::service::Limits;

/// The size of each window until a frame changes it (RFC 9113, section 6.9.2).
const DEFAULT_BYTES: u32 = 65_535;
/// The largest grant. With what a stream has left, it stays below the protocol's limit of 2^31 - 1.
pub(super) const MAX_GRANT_BYTES: u32 = 1 << 30;
/// The most incomplete requests of an executor at which connections without gRPC stay wide. Their
/// windows fit the smallest budget for waiting requests, and httpx opens no more on a connection.
const MAX_WIDE_REQUESTS: usize = 100;
/// The time without progress before each ping of a [`Stall`].
const PING_INTERVAL: Duration = Duration::from_millis(250);
/// The answered pings that prove a stall. One would not do: a client that resumes after a pause
/// answers before it sends its data.
const STALL_PINGS: u8 = 2;
/// The ticks for which a stall is remembered. The first may come at once, so a whole one lies before the second.
const PROVEN_TICKS: u8 = 2;

/// Counts the window that one stream has been granted beyond its first one.
pub(super) struct StreamWindow {
    /// The smallest grant: half of a narrow window.
    step_bytes: u64,
    released_bytes: u64,
    granted_bytes: u64,
}

/// Chooses the first window of a connection's streams, and the window of the connection.
///
/// ```text
///   Wide ── a call of gRPC, or a burst ──> Narrowing ── SETTINGS are queued ──> Narrow
/// ```
///
/// A burst would fill all its wide windows before the server has seen it. So the connection's window
/// opens fully only once the streams are narrow.
pub(super) struct Windows {
    width: Width,
    /// See [`Limits::stream_window_bytes`].
    narrow_bytes: u32,
    /// See [`Limits::connection_window_bytes`].
    max_connection_bytes: u32,
    connection_bytes: u32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Width {
    Wide,
    Narrowing,
    Narrow,
}

/// Detects that the waiting requests of a connection block its admitted ones.
///
/// A proxy buffers the bytes for which it has no window here. They fill its own connection window
/// towards its client, which then cannot send the admitted requests, or a renewal.
///
/// A paused client and a slow link also deliver nothing of an admitted request. But the first
/// answers no ping, and the second delivers bytes of other requests before each answer.
///
/// One waiting request can be enough: HAProxy reads no frame of a client behind one that it cannot pass on. So after
/// a stall no request of the connection waits, or each would cost another one. That ends once a whole tick has passed
/// without a burst, because a proxy's connection lives for days, and a later burst may be small enough to wait.
#[derive(Default)]
pub(super) struct Stall {
    /// The number of ticks without a burst after which a proven stall is forgotten. Zero if there is none.
    proven_ticks: u8,
    /// `None` unless the connection has both waiting and admitted requests.
    probe: Option<Probe>,
    /// The pings in a row that were answered with no bytes of a large request before the answer.
    quiet_pings: u8,
    last: Uploads,
}

#[derive(Clone, Copy)]
enum Probe {
    Due(Instant),
    Sent { is_quiet: bool },
}

/// The next step that a connection must take to detect or end a [`Stall`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum StallAction {
    Ping,
    /// Admit or refuse the waiting requests now.
    EndWaits,
}

impl StreamWindow {
    /// Notes that `bytes` are consumed, and that the client may send `ahead_bytes` beyond its first
    /// window. Returns the size of a WINDOW_UPDATE, if one is due.
    pub(super) fn release(&mut self, bytes: usize, ahead_bytes: usize) -> Option<u32> {
        self.released_bytes += bytes as u64;
        let ahead_bytes = ahead_bytes as u64;
        let due_bytes = (self.released_bytes + ahead_bytes).saturating_sub(self.granted_bytes);

        // A client that has used up its window is due at least a narrow one and `ahead_bytes`, so
        // it never waits for a grant that is postponed here.
        if due_bytes < self.step_bytes + ahead_bytes / 4 {
            return None;
        }

        let grant_bytes = due_bytes.min(MAX_GRANT_BYTES.into());
        self.granted_bytes += grant_bytes;
        Some(grant_bytes as u32)
    }

    pub(super) fn has_grants(&self) -> bool {
        self.granted_bytes > 0
    }
}

impl Windows {
    pub(super) fn new(limits: &Limits) -> Windows {
        assert!(limits.stream_window_bytes >= 2, "a grant of zero bytes violates the protocol");
        let (width, connection_bytes) = match limits.stream_window_bytes {
            ..DEFAULT_BYTES => (Width::Wide, DEFAULT_BYTES),
            _ => (Width::Narrow, limits.connection_window_bytes),
        };
        Windows {
            width,
            narrow_bytes: limits.stream_window_bytes,
            max_connection_bytes: limits.connection_window_bytes,
            connection_bytes,
        }
    }

    /// Returns the window with which a stream begins.
    pub(super) fn stream_bytes(&self) -> u32 {
        match self.width {
            Width::Wide | Width::Narrowing => DEFAULT_BYTES,
            Width::Narrow => self.narrow_bytes,
        }
    }

    pub(super) fn connection_bytes(&self) -> u32 {
        self.connection_bytes
    }

    pub(super) fn open_stream(&mut self, is_grpc: bool) -> StreamWindow {
        // All libraries of gRPC cope with a narrowed window, and their bursts are the largest.
        if is_grpc && self.width == Width::Wide {
            self.width = Width::Narrowing;
        }
        let step_bytes = u64::from(self.narrow_bytes / 2);
        StreamWindow { step_bytes, released_bytes: 0, granted_bytes: 0 }
    }

    /// Returns true if the streams should be narrowed. Call [`Windows::narrow`] once that is possible.
    pub(super) fn is_narrowing(&self) -> bool {
        self.width == Width::Narrowing
    }

    /// Notes that the SETTINGS with the narrow window are queued.
    pub(super) fn narrow(&mut self) {
        assert!(self.is_narrowing(), "the streams are narrowed at most once");
        self.width = Width::Narrow;
        self.connection_bytes = self.max_connection_bytes;
    }

    /// Adapts a wide connection to its incomplete requests. Returns its new window, if that changes.
    pub(super) fn update(&mut self, uploads: &Uploads) -> Option<u32> {
        if self.width != Width::Wide {
            return None;
        }

        // A client that sends one request at a time is not the source of a burst.
        if uploads.requests > 1 && uploads.executor_requests > MAX_WIDE_REQUESTS {
            self.width = Width::Narrowing;
            return None;
        }

        // Each request needs its first frame to ask for admission.
        let wanted_bytes =
            DEFAULT_BYTES as usize + uploads.requests * MAX_PAYLOAD_BYTES + uploads.missing_bytes;
        let bytes = wanted_bytes.min(self.max_connection_bytes as usize) as u32;
        let old_bytes = std::mem::replace(&mut self.connection_bytes, bytes);
        (bytes != old_bytes).then_some(bytes)
    }
}

impl Stall {
    /// Returns true if [`Stall::update`] needs to know whether a ping is answered.
    pub(super) fn awaits_answer(&self) -> bool {
        matches!(self.probe, Some(Probe::Sent { .. }))
    }

    /// Returns the time at which [`Stall::update`] must be called, even if nothing arrives.
    pub(super) fn deadline(&self) -> Option<Instant> {
        match self.probe {
            Some(Probe::Due(due)) => Some(due),
            Some(Probe::Sent { .. }) | None => None,
        }
    }

    pub(super) fn tick(&mut self) {
        self.proven_ticks = self.proven_ticks.saturating_sub(1);
    }

    /// Takes the state after a turn. `is_answered` says that the last ping has its answer.
    pub(super) fn update(
        &mut self,
        uploads: &Uploads,
        is_answered: bool,
        now: Instant,
    ) -> Option<StallAction> {
        if self.proven_ticks > 0 {
            // A steady load that just fits the budget is still a burst: its next request may have to wait.
            let is_blocked = uploads.blocked_requests > 0;
            if is_blocked || uploads.requests > 1 && uploads.missing_bytes > 0 {
                self.proven_ticks = PROVEN_TICKS;
            }
            return is_blocked.then_some(StallAction::EndWaits);
        }

        if uploads.blocked_requests == 0 || uploads.missing_bytes == 0 {
            self.probe = None;
            return None;
        }

        let last = std::mem::replace(&mut self.last, *uploads);
        let probe = match self.probe {
            Some(probe) if uploads.missing_bytes == last.missing_bytes => probe,
            _ => {
                self.quiet_pings = 0;
                Probe::Due(now + PING_INTERVAL)
            }
        };

        // Waiting requests count only while a ping is on its way. New ones keep arriving at a
        // stalled proxy from its other clients, and must not hide the stall.
        let has_arrivals = uploads.waiting_bytes > last.waiting_bytes;
        let (probe, action) = match probe {
            Probe::Due(due) if now < due => (Some(probe), None),
            Probe::Due(_) => (Some(Probe::Sent { is_quiet: true }), Some(StallAction::Ping)),
            Probe::Sent { is_quiet } => {
                let is_quiet = is_quiet && !has_arrivals;
                match is_answered {
                    true => self.count_answer(is_quiet, now),
                    false => (Some(Probe::Sent { is_quiet }), None),
                }
            }
        };
        self.probe = probe;
        action
    }

    fn count_answer(
        &mut self,
        is_quiet: bool,
        now: Instant,
    ) -> (Option<Probe>, Option<StallAction>) {
        self.quiet_pings = if is_quiet { self.quiet_pings + 1 } else { 0 };
        if self.quiet_pings < STALL_PINGS {
            return (Some(Probe::Due(now + PING_INTERVAL)), None);
        }
        self.proven_ticks = PROVEN_TICKS;
        (None, Some(StallAction::EndWaits))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const MIB: usize = 1 << 20;
    /// One admitted request and one that waits.
    const MIXED: Uploads = Uploads {
        requests: 2,
        executor_requests: 2,
        missing_bytes: MIB,
        blocked_requests: 1,
        waiting_bytes: 5_000,
    };

    fn small_server() -> Windows {
        Windows::new(&Limits::new(128 * MIB, 1))
    }

    /// Runs a turn every 10 ms, and returns the time at which the waits end, within a minute. A ping
    /// is answered at the time that `answer_ms` returns for it.
    fn stall_ms(
        uploads: impl Fn(usize) -> Uploads,
        answer_ms: fn(usize) -> usize,
    ) -> Option<usize> {
        let mut stall = Stall::default();
        let began = Instant::now();
        let mut answered_ms = 0;
        for ms in (0..60_000).step_by(10) {
            let now = began + Duration::from_millis(ms as u64);
            match stall.update(&uploads(ms), ms >= answered_ms, now) {
                Some(StallAction::Ping) => answered_ms = answer_ms(ms),
                Some(StallAction::EndWaits) => return Some(ms),
                None => assert!(stall.deadline().is_none_or(|due| due > now)),
            }
        }
        None
    }

    #[test]
    fn an_admitted_message_gets_one_grant_and_a_small_one_none() {
        let mut window = small_server().open_stream(true);
        assert_eq!(window.release(100, 0), None);
        assert!(!window.has_grants());

        assert_eq!(window.release(4_900, MIB - 5_000), Some(MIB as u32));
        for missing_bytes in (0..MIB - 5_000).rev() {
            assert_eq!(window.release(1, missing_bytes), None);
        }
    }

    #[test]
    fn a_connection_narrows_for_grpc_or_for_its_part_in_a_burst() {
        let mut grpc = small_server();
        grpc.open_stream(true);
        assert!(grpc.is_narrowing());

        for (requests, executor_requests, narrows) in
            [(1, 5_000, false), (100, 100, false), (2, 101, true)]
        {
            let mut plain = small_server();
            plain.open_stream(false);
            plain.update(&Uploads { requests, executor_requests, ..Uploads::default() });
            assert_eq!(plain.is_narrowing(), narrows, "{requests} of {executor_requests}");
        }
    }

    #[test]
    fn a_connection_opens_fully_only_when_it_is_narrow_and_then_never_changes() {
        let mut windows = small_server();
        assert_eq!((windows.stream_bytes(), windows.connection_bytes()), (65_535, 65_535));
        assert_eq!(windows.update(&MIXED), Some(65_535 + (32 << 10) + MIB as u32));
        assert_eq!(windows.update(&Uploads::default()), Some(65_535));

        windows.open_stream(true);
        assert_eq!(windows.update(&MIXED), None);
        windows.narrow();
        assert_eq!((windows.stream_bytes(), windows.connection_bytes()), (5_461, 2 << 20));

        windows.open_stream(true);
        assert_eq!(windows.update(&Uploads { executor_requests: 5_000, ..MIXED }), None);
        assert!(!windows.is_narrowing());
    }

    #[test]
    fn a_server_with_ample_memory_never_narrows() {
        let mut windows = Windows::new(&Limits::new(1536 * MIB, 1));
        windows.open_stream(true);
        assert!(!windows.is_narrowing());
        assert_eq!((windows.stream_bytes(), windows.connection_bytes()), (65_536, 3 << 20));
    }

    #[test]
    fn a_stall_ends_after_half_a_second_also_while_new_requests_arrive() {
        assert_eq!(stall_ms(|_| MIXED, |ms| ms), Some(520));

        let arriving = |ms| Uploads { waiting_bytes: ms / 100, ..MIXED };
        assert_eq!(stall_ms(arriving, |ms| ms), Some(520));
    }

    #[test]
    fn after_a_stall_no_request_waits_until_a_whole_tick_has_passed_without_a_burst() {
        let admitted = Uploads { blocked_requests: 0, ..MIXED };
        let single = Uploads { requests: 1, ..admitted };
        let idle = Uploads::default();

        for (load, ticks, is_remembered) in [
            (idle, 1, true),
            (idle, 2, false),
            (single, 2, false),
            (admitted, 9, true),
            (MIXED, 9, true),
        ] {
            let mut stall = Stall::default();
            let mut now = Instant::now();
            while stall.update(&MIXED, true, now) != Some(StallAction::EndWaits) {
                now += PING_INTERVAL;
            }
            for _ in 0..ticks {
                assert_eq!(stall.update(&load, true, now).is_some(), load.blocked_requests > 0);
                stall.tick();
            }
            let ends_waits = stall.update(&MIXED, true, now) == Some(StallAction::EndWaits);
            assert_eq!(ends_waits, is_remembered, "{ticks} ticks of {load:?}");
        }
    }

    #[test]
    fn progress_a_busy_link_and_requests_of_one_kind_are_no_stall() {
        let trickling = |ms| Uploads { missing_bytes: MIB - ms / 400, ..MIXED };
        assert_eq!(stall_ms(trickling, |ms| ms), None);

        let busy = |ms| Uploads { waiting_bytes: ms, ..MIXED };
        assert_eq!(stall_ms(busy, |ms| ms + 30), None);

        assert_eq!(stall_ms(|_| Uploads { missing_bytes: 0, ..MIXED }, |ms| ms), None);
        assert_eq!(stall_ms(|_| Uploads { blocked_requests: 0, ..MIXED }, |ms| ms), None);
    }

    #[test]
    fn a_client_that_answers_after_a_pause_has_time_to_send_its_data() {
        let resumed =
            |ms: usize| Uploads { missing_bytes: MIB - ms.saturating_sub(5_200), ..MIXED };
        assert_eq!(stall_ms(resumed, |ms| ms.max(5_000)), None);
    }

    proptest! {
            #[test]
            fn a_client_always_has_window_and_never_more_than_was_allowed(
                steps in vec((1..100_000_usize, prop_oneof![Just(0), 0..3 * MIB]), 0..50),
            ) {
                let mut window = small_server().open_stream(true);
                let mut open_bytes = 5_461;
    let mut most_ahead_bytes = 0;
                for (wanted_bytes, ahead_bytes) in steps {
                    let sent_bytes = wanted_bytes.min(open_bytes);
                    open_bytes -= sent_bytes;
                    open_bytes += window.release(sent_bytes, ahead_bytes).unwrap_or(0) as usize;

                    most_ahead_bytes = ahead_bytes.max(most_ahead_bytes);
                    prop_assert!((5_461 / 2..=5_461 + most_ahead_bytes).contains(&open_bytes));
                }
            }
        }
}

//! Chooses the HTTP/2 flow-control windows, which limit how many bytes a client may send. This
//! module has no I/O and no clock.
//!
//! A large request must be admitted, which means that it acquires its size from the request budget,
//! a memory limit that clients share. The bytes that arrive before that are charged to a second
//! limit, the buffer budget. They should stay in the client instead, so the server withholds
//! window. A burst is many large requests at once, an executor is a thread that serves connections,
//! and a tick is a connection's periodic check, by default every 5 s.
//!
//! | part | rule | without it |
//! |---|---|---|
//! | [`StreamWindow`] | An admitted message gets window for all its remaining bytes. | A large request takes one round trip per window. |
//! | [`ConnectionWindows`] | Streams begin with a wide window of 65,535 bytes, which is narrowed at most once. | The waiting requests of a burst exceed the buffer budget, and are rejected. |
//! | [`StallDetector`] | If waiting requests block admitted ones, each request is admitted or rejected at once for the rest of the burst. | A burst through a proxy deadlocks, or is very slow. |
//!
//! A request of up to 2 MiB thus takes at most two round trips, once TCP is up to speed. A member
//! with a memory limit below 1.5 GiB narrows the stream windows to between 5 and 64 KiB. It does so
//! at a connection's first gRPC call, or when the connection has several incomplete requests and
//! its executor has over 100.
//!
//! A member with little memory can still reject requests in a burst. With a limit of 128 MiB, that
//! takes 100 connections of plain HTTP/2, several hundred new gRPC connections, or several
//! pipelines (streams that carry many calls) that were idle.
//!
//! An HTTP/2 proxy buffers the requests that wait for admission. Once its buffer is full, all calls
//! of its client stall, even lease renewals. The server detects such a stall after half a second.
//! It then admits or rejects the requests of that connection at once, until 5 to 10 s have passed
//! without several concurrent large uploads. These requests may borrow half of the free memory. The
//! store's history does not count as free, so a member with a long history rejects more of them.
//!
//! The server never widens a window through SETTINGS, because Java's HTTP client does not resume an
//! upload after that. It narrows windows only where needed, because httpx fails an upload whose
//! window becomes negative.
//!
//! The windows alone do not bound memory, since a client may ignore them. Each byte that arrives is
//! also charged to a budget, and a request that exceeds the budget is rejected (`body.rs`).

use std::time::{Duration, Instant};

use super::frames::MAX_PAYLOAD_BYTES;
use crate::rpc::client_port::body::UploadStats;
use crate::service::ClientLimits;

/// The initial size of every HTTP/2 flow-control window (RFC 9113, section 6.9.2).
const DEFAULT_WINDOW_BYTES: u32 = 65_535;
/// The largest increment of one WINDOW_UPDATE. Added to the window that a stream has left, it stays
/// below the protocol's limit of 2^31 - 1.
pub(super) const MAX_GRANT_BYTES: u32 = 1 << 30;
/// The number of incomplete requests on an executor up to which connections without gRPC keep the
/// default stream window. That many windows fit the smallest buffer budget, and httpx opens no more
/// streams than that per connection.
const MAX_WIDE_REQUESTS: usize = 100;
/// The time for which a large request may receive no bytes, although its memory is reserved, before
/// the [`StallDetector`] sends a ping. The ping tests whether the client is only slow or paused, or
/// a proxy is blocked.
const PING_INTERVAL: Duration = Duration::from_millis(250);
/// The number of consecutive pings that must be acknowledged, with no request bytes arriving,
/// before the server concludes that a proxy's buffer is blocked. One is not enough, because a
/// client that resumes after a pause acknowledges the ping before it sends its data.
const STALL_PINGS: u8 = 2;
/// The number of periodic checks of the connection for which large requests may not wait for
/// memory, after their waiting has blocked a proxy. The first check may come immediately, so two
/// guarantee at least one full interval.
const STALL_MEMORY_TICKS: u8 = 2;

/// Tracks how much flow-control window one request stream has been granted, and decides when to
/// send its next WINDOW_UPDATE. `h2` cannot do this, because it uses one window size for all
/// streams.
pub(super) struct StreamWindow {
    /// The smallest increment for which a WINDOW_UPDATE is sent, which avoids many tiny frames. It
    /// is half of the configured stream window.
    min_grant_bytes: u64,
    /// The total bytes of the request body that the server has consumed.
    released_bytes: u64,
    /// The sum of the increments of all WINDOW_UPDATE frames so far.
    granted_bytes: u64,
}

/// Chooses the HTTP/2 flow-control windows of one connection, so that many large requests at once
/// (a burst) stay in the client and not in the server's memory. Streams start with HTTP/2's default
/// window ("wide"), which may be reduced once to the smaller configured size ("narrow").
///
/// ```text
///   Wide ── a gRPC call, or a burst ──> Narrowing ── SETTINGS are queued ──> Narrow
/// ```
///
/// A burst would fill the default windows of all streams before the server could react. So the
/// connection-level window grows to its maximum only after the stream windows are reduced.
pub(super) struct ConnectionWindows {
    mode: WindowMode,
    /// The configured initial flow-control window of streams, which replaces HTTP/2's default to
    /// limit the memory of waiting requests. See [`ClientLimits::stream_window_bytes`].
    narrow_bytes: u32,
    /// The largest connection-level flow-control window. It applies in full only once streams use
    /// their configured window. See [`ClientLimits::connection_window_bytes`].
    max_connection_bytes: u32,
    connection_bytes: u32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WindowMode {
    /// New streams get HTTP/2's default flow-control window of 65,535 bytes.
    Wide,
    /// The server has decided to reduce the flow-control window of streams to save memory, but has
    /// not queued the SETTINGS frame that announces it yet.
    Narrowing,
    /// New streams get the flow-control window `ClientLimits::stream_window_bytes`. This state is
    /// final.
    Narrow,
}

/// Detects a deadlock behind a proxy, called a stall: large requests that wait for memory block the
/// requests that hold it.
///
/// The server grants no flow-control window to a request that waits for memory, so the proxy
/// buffers its bytes. They fill the proxy's own connection window towards its client. The client
/// then cannot finish the requests that hold memory, or send a lease renewal.
///
/// A paused client and a slow link also deliver no bytes of those requests. Pings distinguish the
/// cases: a paused client does not acknowledge them, and a slow link delivers bytes of other
/// requests before each acknowledgement.
///
/// One waiting request can be enough, because HAProxy stops reading a client's frames at the first
/// one that it cannot forward. So after a stall, each request of the connection is accepted or
/// rejected at once, since any wait would cause another stall. That mode ends after a full interval
/// between periodic checks without concurrent large requests. A proxy's connection lives for days,
/// and its later load may be small enough to wait.
#[derive(Default)]
pub(super) struct StallDetector {
    /// Nonzero after a stall: the peer of this connection is an HTTP/2 proxy, and its buffer was
    /// full of requests that wait for memory, so it forwarded no others. While nonzero, large
    /// requests are admitted or rejected at once instead of waiting. Each tick decrements it, and
    /// concurrent large requests set it again.
    stalled_ticks_left: u8,
    /// The state of the ping that tests for a stall. `None` unless some large requests wait for
    /// memory while others hold memory and are incomplete, since only then can the former block the
    /// latter.
    probe: Option<StallProbe>,
    /// The number of consecutive acknowledged pings during which no bytes of any large request
    /// arrived. At `STALL_PINGS`, the detector concludes that the connection has stalled.
    quiet_ping_count: u8,
    /// The byte counts of the connection's incomplete requests at the previous `update`. Comparing
    /// them with the current ones shows whether any bytes have arrived.
    last_uploads: UploadStats,
}

#[derive(Clone, Copy)]
enum StallProbe {
    /// A ping is sent at this time, unless a request that holds memory receives more bytes first.
    Due(Instant),
    /// A ping awaits its acknowledgement. `is_quiet` is true while no bytes of the requests that
    /// wait for memory have arrived since it was sent. Such bytes would indicate a slow link, and
    /// not a blocked proxy.
    Sent { is_quiet: bool },
}

/// What the [`StallDetector`] asks its connection to do, in order to detect or end a deadlock in
/// which requests that wait for memory have filled a proxy's buffer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum StallAction {
    Ping,
    /// Accept each request that waits for memory beyond the usual limit, or reject it, so that the
    /// proxy's buffer empties.
    AdmitOrRejectWaiting,
}

impl StreamWindow {
    /// Records that the server has consumed `bytes` of the request body. `ahead_bytes` is the extra
    /// flow-control window that the stream should have beyond its initial one, for the rest of a
    /// large message. Returns the increment of a WINDOW_UPDATE, if one should be sent now.
    pub(super) fn release(&mut self, bytes: usize, ahead_bytes: usize) -> Option<u32> {
        self.released_bytes += bytes as u64;
        let ahead_bytes = ahead_bytes as u64;
        let due_bytes = (self.released_bytes + ahead_bytes).saturating_sub(self.granted_bytes);

        // Send no WINDOW_UPDATE for a small increment. That cannot block the client: once its whole
        // window has been consumed, `due_bytes` is at least the configured stream window plus
        // `ahead_bytes`, which exceeds this threshold.
        if due_bytes < self.min_grant_bytes + ahead_bytes / 4 {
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

impl ConnectionWindows {
    pub(super) fn new(limits: &ClientLimits) -> ConnectionWindows {
        assert!(limits.stream_window_bytes >= 2, "a grant of zero bytes violates the protocol");
        let (mode, connection_bytes) = match limits.stream_window_bytes {
            ..DEFAULT_WINDOW_BYTES => (WindowMode::Wide, DEFAULT_WINDOW_BYTES),
            _ => (WindowMode::Narrow, limits.connection_window_bytes),
        };
        ConnectionWindows {
            mode,
            narrow_bytes: limits.stream_window_bytes,
            max_connection_bytes: limits.connection_window_bytes,
            connection_bytes,
        }
    }

    /// Returns the initial flow-control window of a new stream: HTTP/2's default, until a SETTINGS
    /// frame has changed it to the configured size.
    pub(super) fn stream_bytes(&self) -> u32 {
        match self.mode {
            WindowMode::Wide | WindowMode::Narrowing => DEFAULT_WINDOW_BYTES,
            WindowMode::Narrow => self.narrow_bytes,
        }
    }

    pub(super) fn connection_bytes(&self) -> u32 {
        self.connection_bytes
    }

    /// Returns the flow-control state for a new stream. The first gRPC call also triggers the
    /// switch from HTTP/2's default stream window to the smaller configured one.
    pub(super) fn open_stream(&mut self, is_grpc: bool) -> StreamWindow {
        // Reduce the flow-control window of streams as soon as a client uses gRPC. gRPC clients
        // send the most large requests at once, and unlike some HTTP clients, they all handle a
        // reduced window correctly.
        if is_grpc && self.mode == WindowMode::Wide {
            self.mode = WindowMode::Narrowing;
        }
        let min_grant_bytes = u64::from(self.narrow_bytes / 2);
        StreamWindow { min_grant_bytes, released_bytes: 0, granted_bytes: 0 }
    }

    /// Returns true if the initial flow-control window of streams is to be reduced, and the client
    /// has not been told yet. The caller then queues a SETTINGS frame, and calls
    /// [`ConnectionWindows::narrow`].
    pub(super) fn is_narrowing(&self) -> bool {
        self.mode == WindowMode::Narrowing
    }

    /// Records that the SETTINGS frame that reduces the flow-control window of streams is queued.
    /// Each stream can then buffer only little, so the connection-level window is raised to its
    /// maximum.
    pub(super) fn narrow(&mut self) {
        assert!(self.is_narrowing(), "the streams are narrowed at most once");
        self.mode = WindowMode::Narrow;
        self.connection_bytes = self.max_connection_bytes;
    }

    /// Sizes the connection-level flow-control window to what the incomplete requests need, and
    /// returns the new size if it has changed. This limits memory while streams still have HTTP/2's
    /// large default window; afterwards it does nothing.
    pub(super) fn update(&mut self, uploads: &UploadStats) -> Option<u32> {
        if self.mode != WindowMode::Wide {
            return None;
        }

        // If this thread has many incomplete requests, reduce the flow-control window of streams to
        // save memory. Spare a client that sends one request at a time: it is not the cause, and
        // some HTTP clients fail when a window shrinks.
        if uploads.request_count > 1 && uploads.executor_request_count > MAX_WIDE_REQUESTS {
            self.mode = WindowMode::Narrowing;
            return None;
        }

        // Allow one DATA frame per incomplete request, because the server can reserve memory for a
        // request only after its first frame has arrived. Also allow the remaining bytes of the
        // requests whose memory is reserved.
        let wanted_bytes = DEFAULT_WINDOW_BYTES as usize
            + uploads.request_count * MAX_PAYLOAD_BYTES
            + uploads.missing_bytes;
        let bytes = wanted_bytes.min(self.max_connection_bytes as usize) as u32;
        let old_bytes = std::mem::replace(&mut self.connection_bytes, bytes);
        (bytes != old_bytes).then_some(bytes)
    }
}

impl StallDetector {
    /// Returns true if the detector has sent a ping and waits for its acknowledgement. The caller
    /// must then poll for that, and pass the result to [`StallDetector::update`].
    pub(super) fn awaits_ping_ack(&self) -> bool {
        matches!(self.probe, Some(StallProbe::Sent { .. }))
    }

    /// Returns the time at which the next ping is due, if one is planned. [`StallDetector::update`]
    /// must be called then even if nothing arrives, since a blocked proxy sends nothing.
    pub(super) fn deadline(&self) -> Option<Instant> {
        match self.probe {
            Some(StallProbe::Due(due)) => Some(due),
            Some(StallProbe::Sent { .. }) | None => None,
        }
    }

    pub(super) fn tick(&mut self) {
        self.stalled_ticks_left = self.stalled_ticks_left.saturating_sub(1);
    }

    /// Checks whether requests that wait for memory are blocking a proxy, and returns what the
    /// connection must do next, if anything. Call it at the end of each poll of the connection's
    /// task. `is_ping_acked` is true if the last ping has been acknowledged.
    pub(super) fn update(
        &mut self,
        uploads: &UploadStats,
        is_ping_acked: bool,
        now: Instant,
    ) -> Option<StallAction> {
        if self.stalled_ticks_left > 0 {
            // Waiting requests have recently blocked this connection's proxy. Keep accepting or
            // rejecting requests at once for as long as large ones arrive concurrently. That
            // includes a load that just fits the memory limit, because its next request may have to
            // wait.
            let is_blocked = uploads.blocked_request_count > 0;
            if is_blocked || uploads.request_count > 1 && uploads.missing_bytes > 0 {
                self.stalled_ticks_left = STALL_MEMORY_TICKS;
            }
            return is_blocked.then_some(StallAction::AdmitOrRejectWaiting);
        }

        if uploads.blocked_request_count == 0 || uploads.missing_bytes == 0 {
            self.probe = None;
            return None;
        }

        // If a request that holds memory has received more bytes, the connection is not blocked.
        // Restart the count of pings and their timer then.
        let last_uploads = std::mem::replace(&mut self.last_uploads, *uploads);
        let probe = match self.probe {
            Some(probe) if uploads.missing_bytes == last_uploads.missing_bytes => probe,
            _ => {
                self.quiet_ping_count = 0;
                StallProbe::Due(now + PING_INTERVAL)
            }
        };

        // Bytes of requests that wait for memory show a slow link, and not a blocked proxy, only if
        // they arrive while a ping is outstanding. A blocked proxy still forwards new requests from
        // its other clients, and those must not prevent its detection.
        let has_arrivals = uploads.waiting_bytes > last_uploads.waiting_bytes;
        let (probe, action) = match probe {
            StallProbe::Due(due) if now < due => (Some(probe), None),
            StallProbe::Due(_) => {
                (Some(StallProbe::Sent { is_quiet: true }), Some(StallAction::Ping))
            }
            StallProbe::Sent { is_quiet } => {
                let is_quiet = is_quiet && !has_arrivals;
                match is_ping_acked {
                    true => self.on_ping_ack(is_quiet, now),
                    false => (Some(StallProbe::Sent { is_quiet }), None),
                }
            }
        };
        self.probe = probe;
        action
    }

    /// Counts an acknowledged ping. `is_quiet` is true if no request bytes arrived while it was
    /// outstanding. [`STALL_PINGS`] such pings in a row show a proxy that is alive but blocked, and
    /// the result is then the action that unblocks it. Otherwise the result is the time of the next
    /// ping.
    fn on_ping_ack(
        &mut self,
        is_quiet: bool,
        now: Instant,
    ) -> (Option<StallProbe>, Option<StallAction>) {
        self.quiet_ping_count = if is_quiet { self.quiet_ping_count + 1 } else { 0 };
        if self.quiet_ping_count < STALL_PINGS {
            return (Some(StallProbe::Due(now + PING_INTERVAL)), None);
        }
        self.stalled_ticks_left = STALL_MEMORY_TICKS;
        (None, Some(StallAction::AdmitOrRejectWaiting))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const MIB: usize = 1 << 20;
    /// The statistics of a connection with one admitted request and one that waits for admission.
    const MIXED: UploadStats = UploadStats {
        request_count: 2,
        executor_request_count: 2,
        missing_bytes: MIB,
        blocked_request_count: 1,
        waiting_bytes: 5_000,
    };

    fn small_server() -> ConnectionWindows {
        ConnectionWindows::new(&ClientLimits::new(128 * MIB, 1))
    }

    /// Updates a stall detector every 10 ms for up to a minute, and returns the time at which it
    /// reports a stall. `ack_ms` maps the time of a ping to the time of its acknowledgement.
    fn stall_ms(
        uploads: impl Fn(usize) -> UploadStats,
        ack_ms: fn(usize) -> usize,
    ) -> Option<usize> {
        let mut stall = StallDetector::default();
        let began = Instant::now();
        let mut answered_ms = 0;
        for ms in (0..60_000).step_by(10) {
            let now = began + Duration::from_millis(ms as u64);
            match stall.update(&uploads(ms), ms >= answered_ms, now) {
                Some(StallAction::Ping) => answered_ms = ack_ms(ms),
                Some(StallAction::AdmitOrRejectWaiting) => return Some(ms),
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
            plain.update(&UploadStats {
                request_count: requests,
                executor_request_count: executor_requests,
                ..UploadStats::default()
            });
            assert_eq!(plain.is_narrowing(), narrows, "{requests} of {executor_requests}");
        }
    }

    #[test]
    fn a_connection_opens_fully_only_when_it_is_narrow_and_then_never_changes() {
        let mut windows = small_server();
        assert_eq!((windows.stream_bytes(), windows.connection_bytes()), (65_535, 65_535));
        assert_eq!(windows.update(&MIXED), Some(65_535 + (32 << 10) + MIB as u32));
        assert_eq!(windows.update(&UploadStats::default()), Some(65_535));

        windows.open_stream(true);
        assert_eq!(windows.update(&MIXED), None);
        windows.narrow();
        assert_eq!((windows.stream_bytes(), windows.connection_bytes()), (5_461, 2 << 20));

        windows.open_stream(true);
        assert_eq!(windows.update(&UploadStats { executor_request_count: 5_000, ..MIXED }), None);
        assert!(!windows.is_narrowing());
    }

    #[test]
    fn a_server_with_ample_memory_never_narrows() {
        let mut windows = ConnectionWindows::new(&ClientLimits::new(1536 * MIB, 1));
        windows.open_stream(true);
        assert!(!windows.is_narrowing());
        assert_eq!((windows.stream_bytes(), windows.connection_bytes()), (65_536, 3 << 20));
    }

    #[test]
    fn a_stall_ends_after_half_a_second_also_while_new_requests_arrive() {
        assert_eq!(stall_ms(|_| MIXED, |ms| ms), Some(520));

        let arriving = |ms| UploadStats { waiting_bytes: ms / 100, ..MIXED };
        assert_eq!(stall_ms(arriving, |ms| ms), Some(520));
    }

    #[test]
    fn after_a_stall_no_request_waits_until_a_whole_tick_has_passed_without_a_burst() {
        let admitted = UploadStats { blocked_request_count: 0, ..MIXED };
        let single = UploadStats { request_count: 1, ..admitted };
        let idle = UploadStats::default();

        for (load, ticks, is_remembered) in [
            (idle, 1, true),
            (idle, 2, false),
            (single, 2, false),
            (admitted, 9, true),
            (MIXED, 9, true),
        ] {
            let mut stall = StallDetector::default();
            let mut now = Instant::now();
            while stall.update(&MIXED, true, now) != Some(StallAction::AdmitOrRejectWaiting) {
                now += PING_INTERVAL;
            }
            for _ in 0..ticks {
                assert_eq!(
                    stall.update(&load, true, now).is_some(),
                    load.blocked_request_count > 0
                );
                stall.tick();
            }
            let ends_waits =
                stall.update(&MIXED, true, now) == Some(StallAction::AdmitOrRejectWaiting);
            assert_eq!(ends_waits, is_remembered, "{ticks} ticks of {load:?}");
        }
    }

    #[test]
    fn progress_a_busy_link_and_requests_of_one_kind_are_no_stall() {
        let trickling = |ms| UploadStats { missing_bytes: MIB - ms / 400, ..MIXED };
        assert_eq!(stall_ms(trickling, |ms| ms), None);

        let busy = |ms| UploadStats { waiting_bytes: ms, ..MIXED };
        assert_eq!(stall_ms(busy, |ms| ms + 30), None);

        assert_eq!(stall_ms(|_| UploadStats { missing_bytes: 0, ..MIXED }, |ms| ms), None);
        assert_eq!(stall_ms(|_| UploadStats { blocked_request_count: 0, ..MIXED }, |ms| ms), None);
    }

    #[test]
    fn a_client_that_acks_after_a_pause_has_time_to_send_its_data() {
        let resumed =
            |ms: usize| UploadStats { missing_bytes: MIB - ms.saturating_sub(5_200), ..MIXED };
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

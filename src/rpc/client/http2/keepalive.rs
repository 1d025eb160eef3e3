//! Detects dead clients with pings on silent connections.

use std::task::Context;

use h2::{Ping, PingPong};

use crate::service::Limits;

/// The keepalive state of one connection.
pub(super) struct Keepalive {
    ping: PingPong,
    silent_ms: u64,
    /// A ping has no answer yet. `h2` allows one at a time.
    is_pinging: bool,
}

impl Keepalive {
    pub(super) fn new(ping: PingPong) -> Keepalive {
        Keepalive { ping, silent_ms: 0, is_pinging: false }
    }

    /// Sends a ping, unless one has no answer yet.
    pub(super) fn ping(&mut self, cx: &mut Context<'_>) {
        if self.is_answered(cx) {
            // This fails only if the connection is closing already.
            self.is_pinging = self.ping.send_ping(Ping::opaque()).is_ok();
        }
    }

    /// Returns true if the last ping has its answer. Otherwise the answer wakes the task.
    pub(super) fn is_answered(&mut self, cx: &mut Context<'_>) -> bool {
        self.is_pinging = self.is_pinging && self.ping.poll_pong(cx).is_pending();
        !self.is_pinging
    }

    /// Counts silence, and returns whether the client is alive. Called every `tick_ms`.
    pub(super) fn tick(
        &mut self,
        has_received: bool,
        limits: &Limits,
        cx: &mut Context<'_>,
    ) -> bool {
        let tick_ms = limits.tick_ms;
        self.silent_ms = if has_received { 0 } else { self.silent_ms + tick_ms };
        if self.silent_ms >= limits.keepalive_interval_ms {
            self.ping(cx);
        }

        // The timeout counts from the tick that has sent the ping.
        let pinged_ms = limits.keepalive_interval_ms.div_ceil(tick_ms).saturating_mul(tick_ms);
        self.silent_ms.saturating_sub(pinged_ms) < limits.keepalive_timeout_ms
    }
}

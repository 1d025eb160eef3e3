//! Detects dead clients by sending HTTP/2 pings on connections that have been silent.

use std::task::Context;

use h2::{Ping, PingPong};

use crate::service::ClientLimits;

/// The keepalive state of one connection.
pub(super) struct PingKeepalive {
    ping: PingPong,
    silent_ms: u64,
    /// True while a ping has not been acknowledged. `h2` allows only one outstanding ping.
    is_ping_pending: bool,
}

impl PingKeepalive {
    pub(super) fn new(ping: PingPong) -> PingKeepalive {
        PingKeepalive { ping, silent_ms: 0, is_ping_pending: false }
    }

    /// Sends a ping, unless the previous one is still unacknowledged.
    pub(super) fn ping(&mut self, cx: &mut Context<'_>) {
        if self.poll_ping_acked(cx) {
            // This fails only if the connection is closing already.
            self.is_ping_pending = self.ping.send_ping(Ping::opaque()).is_ok();
        }
    }

    /// Returns true if no ping is outstanding. Otherwise the task is woken when the acknowledgement
    /// arrives.
    pub(super) fn poll_ping_acked(&mut self, cx: &mut Context<'_>) -> bool {
        self.is_ping_pending = self.is_ping_pending && self.ping.poll_pong(cx).is_pending();
        !self.is_ping_pending
    }

    /// Updates the time for which the client has been silent, and sends a ping if one is due.
    /// Returns false if the client has timed out. Call it every `tick_ms`.
    pub(super) fn tick(
        &mut self,
        has_received: bool,
        limits: &ClientLimits,
        cx: &mut Context<'_>,
    ) -> bool {
        let tick_ms = limits.tick_ms;
        self.silent_ms = if has_received { 0 } else { self.silent_ms + tick_ms };
        if self.silent_ms >= limits.keepalive_interval_ms {
            self.ping(cx);
        }

        // This method runs every `tick_ms`, so the ping is sent when the silence reaches the
        // keepalive interval rounded up to a multiple of that. The timeout counts from then.
        let ping_sent_ms = limits.keepalive_interval_ms.div_ceil(tick_ms).saturating_mul(tick_ms);
        self.silent_ms.saturating_sub(ping_sent_ms) < limits.keepalive_timeout_ms
    }
}

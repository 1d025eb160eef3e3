//! Detects dead clients with pings on silent connections.

use std::task::Context;

use h2::{Ping, PingPong};

/// The time without bytes from a client after which the server sends a ping.
const PING_AFTER_MS: u64 = 30_000;
/// The time without bytes from a client after which the server closes the connection.
const DEAD_AFTER_MS: u64 = 50_000;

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

    /// Counts silence, and returns whether the client is alive. Called every `tick_ms`.
    pub(super) fn tick(&mut self, has_received: bool, tick_ms: u64, cx: &mut Context<'_>) -> bool {
        self.silent_ms = if has_received { 0 } else { self.silent_ms + tick_ms };
        self.is_pinging = self.is_pinging && self.ping.poll_pong(cx).is_pending();
        if self.silent_ms >= PING_AFTER_MS && !self.is_pinging {
            // This fails only if the connection is closing already.
            self.is_pinging = self.ping.send_ping(Ping::opaque()).is_ok();
        }
        self.silent_ms < DEAD_AFTER_MS
    }
}

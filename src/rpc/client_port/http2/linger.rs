//! Delays the reset of an HTTP/2 stream whose request was rejected before the client had sent all
//! of it.
//!
//! `h2` sends RST_STREAM with NO_ERROR once the last handle of such a stream is dropped. RFC 9113
//! allows that, but curl 7.88 discards a response that arrives together with the reset.
//!
//! The delay is counted in ticks, the connection's periodic checks, which run every 5 s by default.

use std::cell::RefCell;

use h2::{FlowControl, RecvStream};

/// The maximum number of streams whose reset is delayed per tick. Additional streams are reset at
/// once.
const MAX_STREAMS: usize = 16;

/// Keeps a handle to each rejected stream for one to two ticks, so that `h2` does not reset it yet.
/// `h2` discards the stream's data meanwhile.
#[derive(Default)]
pub(super) struct LingeringStreams {
    /// The handles that were added since the last tick.
    newer: RefCell<Vec<FlowControl>>,
    /// The handles that were added in the interval before. The next tick drops them.
    older: RefCell<Vec<FlowControl>>,
}

impl LingeringStreams {
    /// Delays the reset of a stream whose request is incomplete. Returns false if the limit for
    /// this tick is reached.
    pub(super) fn add(&self, body: &mut RecvStream) -> bool {
        let mut newer = self.newer.borrow_mut();
        let lingers = newer.len() < MAX_STREAMS;
        if lingers {
            newer.push(body.flow_control().clone());
        }
        lingers
    }

    /// Drops the handles that were added before the previous tick, which lets `h2` reset their
    /// streams.
    pub(super) fn tick(&self) {
        self.older.replace(self.newer.take());
    }
}

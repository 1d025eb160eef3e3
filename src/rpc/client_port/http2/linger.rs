//! Delays the reset of an HTTP/2 stream whose request was rejected before the client had sent all
//! of it.
//!
//! `h2` sends RST_STREAM with NO_ERROR once the last handle of such a stream is dropped. RFC 9113
//! allows that, but curl 7.88 discards a response that arrives together with the reset.
//!
//! The delay is counted in ticks, the connection's periodic checks, which run every 5 s by default.

use std::cell::RefCell;

use h2::{FlowControl, RecvStream};

/// The maximum number of rejected requests whose RST_STREAM is delayed, per interval between two
/// periodic checks of the connection. Further streams are reset at once, which bounds the state
/// that a client can make the server keep.
const MAX_STREAMS: usize = 16;

/// Delays the RST_STREAM for requests that were rejected before their body had arrived, because
/// curl discards a response that arrives together with a reset. `h2` resets a stream when its last
/// handle is dropped, so this keeps a handle for one to two periodic checks of the connection. `h2`
/// discards the stream's data meanwhile.
#[derive(Default)]
pub(super) struct LingeringStreams {
    /// The handles of the streams that were rejected since the connection's last periodic check.
    /// While a handle exists, `h2` does not reset its stream.
    newer: RefCell<Vec<FlowControl>>,
    /// The handles of the streams that were rejected before the connection's last periodic check.
    /// The next check drops them, and `h2` then resets those streams.
    older: RefCell<Vec<FlowControl>>,
}

impl LingeringStreams {
    /// Keeps `h2` from resetting a rejected stream whose body is still arriving, so that the client
    /// can read the error response first. Returns false, and does nothing, if `MAX_STREAMS` were
    /// already added since the connection's last periodic check.
    pub(super) fn add(&self, body: &mut RecvStream) -> bool {
        let mut newer = self.newer.borrow_mut();
        let lingers = newer.len() < MAX_STREAMS;
        if lingers {
            newer.push(body.flow_control().clone());
        }
        lingers
    }

    /// Lets `h2` reset the rejected streams that have been kept open for at least one full
    /// interval, by dropping their handles. Call it every `tick_ms`.
    pub(super) fn tick(&self) {
        self.older.replace(self.newer.take());
    }
}

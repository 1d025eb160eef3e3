//! Delays the reset of a stream whose request was refused before its end.
//!
//! `h2` sends RST_STREAM with NO_ERROR once the last handle of such a stream is dropped. RFC 9113
//! allows that, but curl 7.88 discards a response that arrives together with the reset.

use std::cell::RefCell;

use h2::{FlowControl, RecvStream};

/// The most streams that begin to linger in one tick. Further ones are reset at once.
const MAX_STREAMS: usize = 16;

/// Keeps handles for one to two ticks. `h2` discards the data of their streams meanwhile.
#[derive(Default)]
pub(super) struct Lingering {
    newer: RefCell<Vec<FlowControl>>,
    older: RefCell<Vec<FlowControl>>,
}

impl Lingering {
    /// Keeps a stream whose request is incomplete. Returns false if too many linger.
    pub(super) fn add(&self, body: &mut RecvStream) -> bool {
        let mut newer = self.newer.borrow_mut();
        let lingers = newer.len() < MAX_STREAMS;
        if lingers {
            newer.push(body.flow_control().clone());
        }
        lingers
    }

    pub(super) fn tick(&self) {
        self.older.replace(self.newer.take());
    }
}

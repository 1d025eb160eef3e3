//! Remembers the streams that a client has just reset, so that their late DATA does not reach `h2`.
//!
//! Netty writes RST_STREAM at once but DATA only at its next flush, so the last DATA of a cancelled
//! grpc-java call can follow its reset. `h2` usually responds to that with STREAM_CLOSED, which is
//! harmless. But at a deadline, both sides end the call at the same time. The client's reset then
//! replaces the one that `h2` has not sent yet. In that state, `h2` treats DATA on the stream as an
//! error of the whole connection, for as long as it remembers the stream.
//!
//! That time is one tick, the interval of the connection's periodic check, so this module remembers
//! the stream for at least as long.

/// The ids of the streams that the client has recently reset. Late DATA frames on them are dropped,
/// because `h2` could treat those as an error of the whole connection.
///
/// At least the last `max_streams` ids are kept, since a client cannot have frames in flight for
/// more streams. All are forgotten when no reset arrives between two periodic checks of the
/// connection.
#[derive(Debug)]
pub(super) struct RecentResets {
    /// Two generations of stream ids, each sorted. When `newer` is full, it replaces `older`.
    newer: Vec<u32>,
    older: Vec<u32>,
    max_streams: usize,
    /// True if the client has sent a RST_STREAM since the connection's last periodic check. If not,
    /// the next check forgets all stream ids.
    has_new_reset: bool,
}

impl RecentResets {
    pub(super) fn new(max_streams: usize) -> RecentResets {
        RecentResets { newer: Vec::new(), older: Vec::new(), max_streams, has_new_reset: false }
    }

    pub(super) fn add(&mut self, stream: u32) {
        self.has_new_reset = true;
        if self.newer.len() == self.max_streams {
            self.older = std::mem::take(&mut self.newer);
        }
        if let Err(position) = self.newer.binary_search(&stream) {
            self.newer.insert(position, stream);
        }
    }

    pub(super) fn contains(&self, stream: u32) -> bool {
        self.newer.binary_search(&stream).is_ok() || self.older.binary_search(&stream).is_ok()
    }

    pub(super) fn tick(&mut self) {
        if !std::mem::take(&mut self.has_new_reset) {
            *self = RecentResets::new(self.max_streams);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_resets_are_kept_in_any_order_and_for_a_whole_tick() {
        let mut resets = RecentResets::new(3);
        let streams = [21, 5, 23, 1, 25, 3, 27, 7];
        for (count, stream) in streams.into_iter().enumerate() {
            resets.add(stream);
            assert!(streams[..=count].iter().rev().take(3).all(|it| resets.contains(*it)));
        }
        assert!(!resets.contains(21) && !resets.contains(9));

        resets.tick();
        assert!(resets.contains(3) && resets.contains(7));
        resets.tick();
        assert!(!resets.contains(3) && !resets.contains(7));
    }
}

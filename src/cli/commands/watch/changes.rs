//! Yields what `mokv watch` reports: the events of a watch, and with `--initial` the updates of a [`Mirror`].
//!
//! A list is complete in memory before its first value is reported. So a slow command neither holds
//! a revision that a compaction could take, nor sees the values of two revisions in one list.
//!
//! A watch acts on single keys. So if the cluster has come back empty, it holds back only the deletes.

use mokv_client::mvccpb::event::EventType;
use mokv_client::{Error, Event, KeyValue, Mirror, Watch, WatchError};

use crate::cli::exit::{CliError, Exit, note, warning};

/// An event to report.
pub(super) struct Change {
    pub(super) event: Event,
    /// The number of present values that are left to report, with this one; 0 for a later change.
    pub(super) initial: usize,
}

/// The changes of some keys, one by one.
pub(super) struct Changes {
    source: Source,
    queue: std::vec::IntoIter<Event>,
    /// The queue has the present values.
    is_initial: bool,
}

enum Source {
    Watch { watch: Watch, in_parts: bool },
    Mirror(Box<Mirror>),
}

impl Changes {
    /// Begins at the revision of the watch. Unless it reads `in_parts`, it holds each revision in memory. A slow
    /// reader needs that, or a compaction could take the rest of a large revision.
    pub(super) fn of_watch(watch: Watch, in_parts: bool) -> Changes {
        Changes {
            source: Source::Watch { watch, in_parts },
            queue: Vec::new().into_iter(),
            is_initial: false,
        }
    }

    /// Begins with a put for each present value. Without any, it begins with a delete of `key`, because
    /// the last value may have been deleted since an earlier watch.
    pub(super) async fn of_mirror(mut mirror: Mirror, key: &str) -> Result<Changes, Error> {
        let mut first = loop {
            match mirror.next().await {
                Err(error) if error.is_compacted() => note!("{error}; retrying"),
                first => break first?,
            }
        };

        if first.events.is_empty() {
            let mod_revision = first.revision.cast_signed();
            let kv = Some(KeyValue { key: key.to_owned().into(), mod_revision, ..<_>::default() });
            first.events.push(Event { r#type: EventType::Delete.into(), kv, prev_kv: None });
        }

        let queue = first.events.into_iter();
        Ok(Changes { source: Source::Mirror(Box::new(mirror)), queue, is_initial: true })
    }

    /// Returns true if [`Changes::next`] would wait for the cluster.
    pub(super) fn is_drained(&self) -> bool {
        self.queue.as_slice().is_empty()
    }

    /// Waits for the next change.
    pub(super) async fn next(&mut self) -> Result<Change, CliError> {
        loop {
            if let Some(event) = self.queue.next() {
                let initial = if self.is_initial { self.queue.len() + 1 } else { 0 };
                return Ok(Change { event, initial });
            }

            let events = match &mut self.source {
                Source::Watch { watch, in_parts } => next_of_watch(watch, *in_parts).await?,
                Source::Mirror(mirror) => next_of_mirror(mirror).await?,
            };
            self.queue = events.into_iter();
            self.is_initial = false;
        }
    }
}

async fn next_of_watch(watch: &mut Watch, in_parts: bool) -> Result<Vec<Event>, CliError> {
    loop {
        let next = if in_parts { watch.next_part().await } else { watch.next().await };
        match next {
            Ok(events) => return Ok(events),
            Err(WatchError::Interrupted(error)) => note!("{error}; retrying"),
            Err(WatchError::Refused(error)) => return Err(error.into()),
            Err(end) => return Err(CliError::Failed(end.to_string())),
        }
    }
}

/// Waits for further events, in the order of their revisions. There may be none.
async fn next_of_mirror(mirror: &mut Mirror) -> Result<Vec<Event>, Error> {
    let mut update = loop {
        match mirror.next().await {
            Err(error) if error.is_compacted() || Exit::from(&error) == Exit::Unavailable => {
                note!("{error}; retrying");
            }
            update => break update?,
        }
    };

    if update.is_list {
        note!(
            "the next changes were compacted, or the cluster was rolled back; reporting the keys \
             that differ now"
        );
        update.events.sort_by_key(Event::revision);
    }
    if let Some(error) = update.gone_back {
        warning!(
            "{error}; holding back their deletes until half are back; restore them, \
             or restart this watch to begin with the keys as they are"
        );
    }
    Ok(update.events)
}

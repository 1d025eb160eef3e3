//! Produces the events that `mokv watch` reports, one at a time: those of a plain watch or, with
//! `--initial`, the updates of a [`Mirror`]. That type of the client lists the current values,
//! follows their changes, and lists them again if it cannot read the next changes.
//!
//! A list of the current values is read completely into memory before its first value is reported.
//! So a slow command cannot cause the list's revision to be compacted halfway, and never sees
//! values of two revisions in one list.
//!
//! The user's command runs once for each event, and so acts on single keys. If the cluster has lost
//! its data ("gone back"), the deletes of the lost keys are held back, so that the command does not
//! act on them. All other changes are still reported.

use mokv_client::mvccpb::event::EventType;
use mokv_client::{Error, Event, KeyValue, Mirror, Watch, WatchError};

use crate::cli::exit::{CliError, CliExitCode, note, warning};

/// A put or a delete that `mokv watch` prints, or runs the user's command for.
pub(super) struct ReportedEvent {
    pub(super) event: Event,
    /// With `--initial`, the watch first reports the existing values. For those, this counts down
    /// to 1, so that the user's command can tell when it has seen them all. It is 0 for any later
    /// change.
    pub(super) initial_remaining: usize,
}

/// Yields the changes of the watched keys one at a time.
pub(super) struct ReportedEventStream {
    source: WatchEventSource,
    queue: std::vec::IntoIter<Event>,
    /// True while `queue` holds the existing values that `--initial` reports first, rather than
    /// later changes. Only those events get a non-zero `initial_remaining`.
    is_initial: bool,
}

enum WatchEventSource {
    Watch { watch: Watch, in_parts: bool },
    Mirror(Box<Mirror>),
}

impl ReportedEventStream {
    /// Yields the events of `watch`. With `in_parts`, a large revision is read in chunks, which
    /// saves memory. A slow consumer must pass false, so that each revision is read whole:
    /// otherwise a compaction could remove the rest of a revision that was already reported in
    /// part.
    pub(super) fn from_watch(watch: Watch, in_parts: bool) -> ReportedEventStream {
        ReportedEventStream {
            source: WatchEventSource::Watch { watch, in_parts },
            queue: Vec::new().into_iter(),
            is_initial: false,
        }
    }

    /// Yields a put for each current value, and then the changes. If there is no value, it starts
    /// with a delete of `key`, because the last value may have been deleted since an earlier run of
    /// the watch.
    pub(super) async fn from_mirror(
        mut mirror: Mirror,
        key: &str,
    ) -> Result<ReportedEventStream, Error> {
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
        Ok(ReportedEventStream {
            source: WatchEventSource::Mirror(Box::new(mirror)),
            queue,
            is_initial: true,
        })
    }

    /// Returns true if [`ReportedEventStream::next`] would wait for the cluster.
    pub(super) fn is_drained(&self) -> bool {
        self.queue.as_slice().is_empty()
    }

    /// Waits for the next change.
    pub(super) async fn next(&mut self) -> Result<ReportedEvent, CliError> {
        loop {
            if let Some(event) = self.queue.next() {
                let initial_remaining = if self.is_initial { self.queue.len() + 1 } else { 0 };
                return Ok(ReportedEvent { event, initial_remaining });
            }

            let events = match &mut self.source {
                WatchEventSource::Watch { watch, in_parts } => {
                    next_watch_events(watch, *in_parts).await?
                }
                WatchEventSource::Mirror(mirror) => next_mirror_events(mirror).await?,
            };
            self.queue = events.into_iter();
            self.is_initial = false;
        }
    }
}

async fn next_watch_events(watch: &mut Watch, in_parts: bool) -> Result<Vec<Event>, CliError> {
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

/// Waits for the mirror's next update, and returns its events in revision order. The result may be
/// empty.
async fn next_mirror_events(mirror: &mut Mirror) -> Result<Vec<Event>, Error> {
    let mut update = loop {
        match mirror.next().await {
            Err(error)
                if error.is_compacted()
                    || CliExitCode::from(&error) == CliExitCode::Unavailable =>
            {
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

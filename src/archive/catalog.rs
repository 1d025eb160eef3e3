//! Finds the moments of a timeline that can be restored, and reads its log in order.

use std::collections::VecDeque;

use bytes::Bytes;

use super::layout::{Base, Error, Listed, Timeline};
use super::segment::Segment;

/// The most objects that are read ahead, and the size after which no further one is.
const READ_AHEAD: (usize, u64) = (32, 16 << 20);

/// A position in the history of a cluster, as a user names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// The state after this revision.
    Revision(u64),
    /// The state at this time, in milliseconds since 1970.
    Time(u64),
}

/// A revision and its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The revision.
    pub revision: u64,
    /// Its arrival, or the time of a base that has it.
    pub time_ms: u64,
}

/// Revisions that can be restored, if their objects are intact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The oldest base.
    pub first: Mark,
    /// The last revision before a hole, or before the end of the log.
    pub last: Mark,
}

/// A moment that was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Point {
    /// The number of its timeline.
    pub timeline: u32,
    /// The id of the source, or 0 if the log is lost.
    pub cluster: u64,
    /// The revision.
    pub revision: u64,
    /// The arrival of that revision, or the time of a base that has it.
    pub time_ms: u64,
    /// The arrival of the next revision, if that was late: it may precede the time that was asked for.
    pub late_ms: Option<u64>,
    /// The last revision of the log, if no moment after this one can be restored.
    pub end: Option<u64>,
    /// Later bases may have later users.
    asked_ms: u64,
}

impl Point {
    /// Returns a moment from which on a [`Catalog`] has the best base for this point.
    #[must_use]
    pub fn moment(&self) -> Moment {
        match self.asked_ms {
            u64::MAX => Moment::Revision(self.revision),
            asked_ms => Moment::Time(asked_ms),
        }
    }
}

/// The reason why a moment cannot be restored, and the nearest ones that can.
#[derive(Debug)]
pub struct Unrestorable {
    /// The object that failed, or `None` if the moment is in no span.
    pub cause: Option<Error>,
    /// The nearest earlier revision.
    pub before: Option<u64>,
    /// The nearest later revision.
    pub after: Option<u64>,
}

/// The listing of a timeline.
pub struct Catalog {
    /// The timeline.
    pub timeline: Timeline,
    /// The id of the source, or 0 if the log is lost.
    pub cluster: u64,
    /// The first revision of the segment that has the oldest base's.
    pub first: u64,
    /// The last revision of the log, or the first of its last segment if that is lost.
    pub last: u64,
    /// The bases, oldest first.
    pub bases: Vec<Base>,
    /// The spans, oldest first.
    pub spans: Vec<Span>,
    /// The lost objects that were met at the ends of spans, with their first revisions.
    pub losses: Vec<(u64, Error)>,
    /// The end of the log, if it lies beyond a hole that no base follows.
    pub stranded: Option<Mark>,
    logs: Vec<Listed>,
}

impl Catalog {
    /// Lists a timeline: all of it, or enough for the moments from `since` on. Reads two objects a hole.
    ///
    /// # Errors
    /// When the bucket fails, or a later release has written to it.
    pub fn read(timeline: Timeline, since: Option<Moment>) -> Result<Catalog, Error> {
        let mut bases = timeline.bases()?;
        let oldest = match since {
            Some(Moment::Revision(it)) => bases.iter().rposition(|base| base.revision <= it),
            Some(Moment::Time(it)) => bases.iter().rposition(|base| base.time_ms <= it),
            None => None,
        };
        let logs = timeline.logs_from(oldest.map_or(0, |at| bases[at].revision), &bases)?;
        bases.drain(..oldest.unwrap_or(0));
        let (spans, losses, stranded) = Default::default();
        let mut catalog = Catalog {
            timeline,
            cluster: 0,
            first: 0,
            last: 0,
            bases,
            spans,
            losses,
            stranded,
            logs,
        };
        let runs = catalog.find_runs()?;
        let oldest = catalog.position(catalog.bases.first().map_or(0, |base| base.revision));
        // Without a log, the range is empty.
        catalog.first = catalog.logs.get(oldest).map_or(1, |(first, _)| *first);
        let ends = runs.first().map(|run| run.1.revision).max(catalog.logs.last().map(|it| it.0));
        catalog.last = ends.unwrap_or(0);
        for &Base { revision, time_ms, .. } in &catalog.bases {
            let first = Mark { revision, time_ms };
            let run =
                runs.iter().find(|(since, last)| (*since..=last.revision).contains(&revision));
            let mut last = run.map_or(first, |run| run.1);
            last.time_ms = last.time_ms.max(time_ms);
            match catalog.spans.last_mut().filter(|it| it.last.revision == last.revision) {
                Some(span) => span.last = last,
                None => catalog.spans.push(Span { first, last }),
            }
        }
        let is_stranded =
            |end: &Mark| catalog.spans.last().is_some_and(|it| it.last.revision < end.revision);
        catalog.stranded = runs.first().map(|run| run.1).filter(is_stranded);
        Ok(catalog)
    }

    /// Returns each part of the log between holes: the revision before it, and its last one.
    fn find_runs(&mut self) -> Result<Vec<(u64, Mark)>, Error> {
        let (mut runs, mut end) = (Vec::new(), self.logs.len());
        let oldest = self.bases.first().map_or(u64::MAX, |base| base.revision);
        while end > 0 {
            let first = self.logs[end - 1].0;
            match self.timeline.segment(first) {
                Ok((Segment { cluster, since, last, time_ms, .. }, _)) => {
                    self.cluster = cluster;
                    runs.push((since, Mark { revision: last, time_ms }));
                    end = if since <= oldest { 0 } else { self.position(since).min(end - 1) };
                }
                Err(loss) if loss.is_loss() => {
                    self.losses.push((first, loss));
                    end -= 1;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(runs)
    }

    /// Returns the position of the segment that has `revision`, or 0.
    fn position(&self, revision: u64) -> usize {
        self.logs.partition_point(|(first, _)| *first <= revision).saturating_sub(1)
    }

    /// Returns the number of objects, and their size.
    #[must_use]
    pub fn size(&self) -> (usize, u64) {
        let sizes = self.bases.iter().map(|it| it.bytes).chain(self.logs.iter().map(|it| it.1));
        (self.bases.len() + self.logs.len(), sizes.sum())
    }

    /// Finds a moment, or without one the end of the timeline.
    ///
    /// # Errors
    /// When it is in no span, or an object that decides it cannot be read.
    pub fn locate(&self, moment: Option<Moment>) -> Result<Point, Unrestorable> {
        let may_pass_end = moment.is_none() || self.stranded.is_none();
        let moment = moment.unwrap_or(Moment::Time(u64::MAX));
        let begun = self.spans.partition_point(|span| match moment {
            Moment::Revision(revision) => span.first.revision <= revision,
            Moment::Time(time_ms) => span.first.time_ms <= time_ms,
        });
        let (span, next) = (self.spans[..begun].last(), self.spans.get(begun));
        let outside = || Unrestorable {
            cause: span.and_then(|span| self.loss_at(span.last.revision + 1)),
            before: span.map(|span| span.last.revision),
            after: next.map(|span| span.first.revision),
        };
        let span = span.ok_or_else(outside)?;
        let (revision, asked_ms) = match moment {
            Moment::Revision(revision) if revision <= span.last.revision => (revision, u64::MAX),
            Moment::Time(time_ms) if time_ms <= span.last.time_ms => {
                (self.revision_at(span, time_ms)?, time_ms)
            }
            Moment::Time(time_ms)
                if may_pass_end && next.is_none() && outside().cause.is_none() =>
            {
                (span.last.revision, time_ms)
            }
            _ => return Err(outside()),
        };
        let base = self.bases.iter().find(|base| base.revision == revision);
        let time_ms = match (self.arrival(revision), base) {
            (Ok(Some((time_ms, _))), _) => time_ms,
            (_, Some(base)) => base.time_ms,
            (read, None) => {
                let first = self.logs.get(self.position(revision)).map_or(0, |it| it.0);
                // An intact object ends before the revision, so the replay names the missing one.
                read.map_err(|error| self.broken(first, error))?;
                span.first.time_ms
            }
        };
        let is_last = next.is_none() && revision == span.last.revision;
        let end = is_last.then(|| self.stranded.map_or(revision, |end| end.revision));
        let is_open = asked_ms < u64::MAX && revision < span.last.revision;
        let next = is_open.then(|| self.arrival(revision + 1).ok().flatten()).flatten();
        let late_ms = next.and_then(|(time_ms, is_late)| is_late.then_some(time_ms));
        let (timeline, cluster) = (self.timeline.number, self.cluster);
        Ok(Point { timeline, cluster, revision, time_ms, late_ms, end, asked_ms })
    }

    fn loss_at(&self, revision: u64) -> Option<Error> {
        self.losses.iter().find(|it| it.0 == revision).and(self.timeline.segment(revision).err())
    }

    /// Returns the time of a revision and whether it was late, unless it is in a hole.
    fn arrival(&self, revision: u64) -> Result<Option<(u64, bool)>, Error> {
        let Some((first, _)) = self.logs.get(self.position(revision)) else { return Ok(None) };
        let (segment, _) = self.timeline.segment(*first)?;
        Ok(segment.change(revision).map(|change| (change.time_ms, change.is_late)))
    }

    /// Returns the last revision of a span that had arrived at a time, by a binary search.
    fn revision_at(&self, span: &Span, time_ms: u64) -> Result<u64, Unrestorable> {
        let bases = self.bases.iter().filter(|base| base.time_ms <= time_ms);
        let bases = bases.map(|base| base.revision).filter(|it| *it <= span.last.revision);
        let mut found = bases.max().unwrap_or(span.first.revision);
        if found == span.last.revision {
            return Ok(found);
        }
        let logs = self.logs.get(self.position(found + 1)..=self.position(span.last.revision));
        let mut firsts: VecDeque<u64> = logs.into_iter().flatten().map(|it| it.0).collect();
        while let Some(first) = firsts.remove(firsts.len() / 2) {
            let (segment, middle) = match self.timeline.segment(first) {
                Ok((segment, _)) => (segment, firsts.partition_point(|it| *it < first)),
                Err(loss) if loss.is_loss() => continue,
                Err(error) => return Err(self.broken(first, error)),
            };
            let arrived = segment.changes.partition_point(|it| it.time_ms <= time_ms) as u64;
            if arrived == 0 {
                firsts.truncate(middle);
            } else {
                found = found.max(first + arrived - 1);
                firsts.drain(..middle);
            }
        }
        // A lost object may have further revisions from before that time.
        match self.segments(found + 1, span.last.revision).next() {
            Some(Err((first, error))) => Err(self.broken(first, error)),
            _ => Ok(found),
        }
    }

    /// Returns the error for a moment that needs the revisions from `first` on, which are not readable.
    #[must_use]
    pub fn broken(&self, first: u64, cause: Error) -> Unrestorable {
        let bases = self.bases.iter().map(|base| base.revision).filter(|_| cause.is_loss());
        let spans = self.spans.iter().filter(|it| it.first.revision < first && cause.is_loss());
        let before = spans.map(|span| span.last.revision.min(first - 1)).max();
        Unrestorable { before, after: bases.filter(|it| *it >= first).min(), cause: Some(cause) }
    }

    /// Returns the bases from which the log leads to a point, the best first.
    #[must_use]
    pub fn bases_of(&self, point: &Point) -> Vec<Base> {
        let span = self.spans.iter().rfind(|span| span.first.revision <= point.revision);
        let revisions = span.map_or(u64::MAX, |span| span.first.revision)..=point.revision;
        let mut bases = self.bases.clone();
        bases.retain(|base| revisions.contains(&base.revision));
        bases.reverse();
        bases.sort_by_key(|base| base.time_ms > point.asked_ms);
        bases
    }

    /// Returns the segments that have the revisions from `first` to `last`, holes included.
    #[must_use]
    pub fn segments(&self, first: u64, last: u64) -> Segments<'_> {
        let logs = &self.logs[self.position(first)..];
        let logs = &logs[..logs.partition_point(|it| it.0 <= last && first <= last)];
        let start = logs.first().map_or(first, |it| it.0.min(first));
        let next = (first <= last).then_some(start);
        Segments { timeline: &self.timeline, logs, read: VecDeque::new(), next, first, last }
    }
}

/// Reads segments in order, each with the bytes of its object. An error has the first revision of the
/// object, and the next listed one follows it.
pub struct Segments<'a> {
    timeline: &'a Timeline,
    /// The objects that were not requested yet.
    logs: &'a [Listed],
    read: VecDeque<(u64, Result<Bytes, Error>)>,
    /// The first revision of the next object, or `None` at the end.
    next: Option<u64>,
    first: u64,
    last: u64,
}

impl Segments<'_> {
    /// Returns the size of the objects that were not read yet.
    #[must_use]
    pub fn left_bytes(&self) -> u64 {
        self.logs.iter().map(|(_, bytes)| bytes).sum()
    }

    /// Returns the first listed object from `first` on, after reading it.
    fn listed_from(&mut self, first: u64) -> Option<u64> {
        self.read.retain(|it| it.0 >= first);
        self.logs = &self.logs[self.logs.partition_point(|it| it.0 < first)..];
        if self.read.is_empty() {
            let mut bytes = 0;
            let batch = self.logs.iter().take(READ_AHEAD.0).take_while(|it| {
                bytes += it.1;
                bytes - it.1 < READ_AHEAD.1
            });
            let firsts: Vec<_> = batch.map(|it| it.0).collect();
            self.logs = &self.logs[firsts.len()..];
            self.read = firsts.iter().copied().zip(self.timeline.segments(&firsts)).collect();
        }
        self.read.front().map(|it| it.0)
    }
}

impl Iterator for Segments<'_> {
    type Item = Result<(Segment, Bytes), (u64, Error)>;

    fn next(&mut self) -> Option<Self::Item> {
        let first = self.next?;
        let bytes = match self.listed_from(first) {
            Some(listed) if listed == first => self.read.pop_front()?.1,
            // A listing can miss an object that was created meanwhile.
            _ => self.timeline.segments(&[first]).remove(0),
        };
        match bytes.and_then(|bytes| Ok((self.timeline.decode(first, &bytes)?, bytes))) {
            Ok((segment, bytes)) => {
                self.next = Some(segment.last + 1).filter(|next| *next <= self.last);
                if segment.last < self.first { self.next() } else { Some(Ok((segment, bytes))) }
            }
            Err(error) => {
                self.next = self.listed_from(first + 1);
                Some(Err((first, error)))
            }
        }
    }
}

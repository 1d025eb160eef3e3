//! Reads the input as the objects of an archive: lists them, finds moments, and reads the log.

#![no_main]

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read};
use std::ops::Range;
use std::sync::Arc;

use arbitrary::Arbitrary;
use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use mokv::archive::{Bucket, Catalog, Change, KeyValue, Moment, Segment, Timeline};

#[derive(Arbitrary, Debug)]
enum Object<'a> {
    Base {
        revision: u8,
        time_ms: u8,
        bytes: &'a [u8],
    },
    /// A segment whose message passes the compression unchanged.
    Message {
        first: u8,
        bytes: &'a [u8],
    },
    /// A valid segment or hole, which need not fit the others.
    Valid {
        first: u8,
        revisions: u8,
        since: u8,
        times: Option<&'a [u8]>,
    },
    Bytes {
        name: &'a str,
        bytes: &'a [u8],
    },
}

impl Object<'_> {
    fn into_pair(self) -> (String, Bytes) {
        let log = |first: u8| format!("log/{first:016}");
        match self {
            Object::Base { revision, time_ms, bytes } => {
                (format!("base/{revision:016}-{time_ms}-0.gz"), bytes.to_vec().into())
            }
            Object::Message { first, bytes } => {
                let len = bytes.len() as u16;
                let block = [&[1][..], &len.to_le_bytes(), &(!len).to_le_bytes(), bytes].concat();
                let front = &Segment::default().encode()[..16];
                (log(first), [front, &u64::from(len).to_le_bytes(), &block].concat().into())
            }
            Object::Valid { first, revisions, since, times } => {
                let (name, first) = (log(first), u64::from(first));
                let change = |(revision, time_ms): (u64, &u8)| {
                    let event = KeyValue {
                        key: "k".into(),
                        mod_revision: revision as i64,
                        ..KeyValue::default()
                    };
                    Change { time_ms: (*time_ms).into(), is_late: false, events: vec![event] }
                };
                let times = times.unwrap_or_default().iter().take(revisions.into());
                let changes = Vec::from_iter((first..).zip(times).map(change));
                let last =
                    first + (changes.len() as u64).checked_sub(1).unwrap_or(revisions.into());
                let (since, time_ms) =
                    changes.last().map_or((last, 0), |it| (since.into(), it.time_ms));
                (
                    name,
                    Segment { first, last, since, time_ms, changes, ..Segment::default() }.encode(),
                )
            }
            Object::Bytes { name, bytes } => (name.to_owned(), bytes.to_vec().into()),
        }
    }
}

/// The objects of one timeline.
struct Objects(BTreeMap<String, Bytes>);

impl Bucket for Objects {
    fn folders(&self) -> io::Result<Vec<String>> {
        Ok(vec!["timeline-1".to_owned()])
    }

    fn list(&self, folder: &str, after: &str, each: &mut dyn FnMut(&str, u64)) -> io::Result<()> {
        let folder = format!("{}/", folder.trim_start_matches("timeline-1/"));
        let found = self.0.iter().filter_map(|it| Some((it.0.strip_prefix(&folder)?, it.1.len())));
        found.filter(|it| it.0 > after).for_each(|(name, len)| each(name, len as u64));
        Ok(())
    }

    fn read(&self, name: &str, _: Option<Range<u64>>) -> io::Result<Bytes> {
        self.0
            .get(name.trim_start_matches("timeline-1/"))
            .cloned()
            .ok_or(ErrorKind::NotFound.into())
    }

    fn create(&self, _: &str, _: Bytes) -> io::Result<bool> {
        unreachable!("a reader writes nothing")
    }

    fn upload(&self, _: &str, _: &mut dyn Read) -> io::Result<u64> {
        unreachable!("a reader writes nothing")
    }

    fn delete(&self, _: &str) -> io::Result<()> {
        unreachable!("a reader writes nothing")
    }
}

fuzz_target!(|input: (Vec<Object<'_>>, bool, u8)| {
    let (objects, is_time, number) = input;
    let bucket: Arc<dyn Bucket> =
        Arc::new(Objects(objects.into_iter().map(Object::into_pair).collect()));
    let moment = if is_time { Moment::Time } else { Moment::Revision }(number.into());
    for at in [None, Some(moment)] {
        let Ok(catalog) = Catalog::read(Timeline::new(&bucket, 1), at) else { return };
        catalog.segments(catalog.first, catalog.last).for_each(drop);
        let Ok(point) = catalog.locate(at) else { continue };
        let Some(&base) = catalog.bases_of(&point).first() else { continue };
        let _ = catalog.timeline.read_base(&base, io::sink(), |_| {});
        // Up to its first error, the log has each wanted revision once and in order.
        let mut next = base.revision + 1;
        for read in catalog.segments(next, point.revision) {
            match read {
                Ok((segment, _)) => {
                    assert!((segment.first..=segment.last).contains(&next));
                    next = segment.last + 1;
                }
                Err((first, error)) => return drop(catalog.broken(first, error)),
            }
        }
        assert!(next > point.revision);
    }
});

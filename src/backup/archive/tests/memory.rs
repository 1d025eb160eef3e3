//! An in-memory bucket, and a helper that builds simple log segments. The benchmark and the fuzz
//! targets use them too.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read};
use std::ops::Range;
use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;

use super::{
    ArchiveBucket, ArchivePosition, ArchiveSegment, ArchiveSegmentHeader, ArchivedRevision,
    EncodedEvents, KeyValue, RevisionProbe, SegmentContent,
};

#[derive(Default)]
pub(crate) struct MemoryBucket(Mutex<BTreeMap<String, Bytes>>);

impl MemoryBucket {
    pub(crate) fn objects(&self) -> MutexGuard<'_, BTreeMap<String, Bytes>> {
        self.0.lock().expect("no panic")
    }
}

impl ArchiveBucket for MemoryBucket {
    fn now_ms(&self) -> u64 {
        1 << 44
    }

    fn folders(&self) -> io::Result<Vec<String>> {
        let folder = |name: &String| Some(name.split_once('/')?.0.to_owned());
        let mut folders = Vec::from_iter(self.objects().keys().filter_map(folder));
        folders.dedup();
        Ok(folders)
    }

    fn list(&self, folder: &str, after: &str, each: &mut dyn FnMut(&str, u64)) -> io::Result<()> {
        for (name, bytes) in
            self.objects().range(format!("{folder}/{after}\0")..format!("{folder}0"))
        {
            each(&name[folder.len() + 1..], bytes.len() as u64);
        }
        Ok(())
    }

    fn read(&self, name: &str, range: Option<Range<u64>>) -> io::Result<Bytes> {
        let bytes = self.objects().get(name).cloned().ok_or(ErrorKind::NotFound)?;
        Ok(range.map_or(bytes.clone(), |it| bytes.slice(it.start as usize..it.end as usize)))
    }

    fn create(&self, name: &str, bytes: Bytes) -> io::Result<bool> {
        let mut objects = self.objects();
        Ok(!objects.contains_key(name) && objects.insert(name.to_owned(), bytes).is_none())
    }

    fn upload(&self, name: &str, content: &mut dyn Read) -> io::Result<u64> {
        let mut bytes = Vec::new();
        let len = content.read_to_end(&mut bytes)?;
        self.objects().insert(name.to_owned(), bytes.into());
        Ok(len as u64)
    }

    fn delete(&self, names: &[String]) -> io::Result<()> {
        names.iter().for_each(|name| drop(self.objects().remove(name)));
        Ok(())
    }
}

/// Returns the segment that an archiver stores for one event, with a probe before and after it.
pub(crate) fn segment_of(event: KeyValue, time_ms: u64) -> ArchiveSegment {
    let revision = event.mod_revision.cast_unsigned();
    let mut head = ArchiveSegmentHeader::default();
    [head.extent.start, head.extent.end] =
        [revision, revision + 1].map(|revision| ArchivePosition { revision, idle_count: 0 });
    head.cluster = 1;
    head.uptime_ms = revision * 1000;
    let probe = |revision, sent_ms| RevisionProbe { revision, sent_ms, received_ms: sent_ms + 1 };
    let probes = vec![probe(revision - 1, time_ms - 100), probe(revision, time_ms + 150)];
    let changes = vec![ArchivedRevision {
        time_ms,
        is_late: false,
        encoded: EncodedEvents::from_iter([event]).0,
    }];
    ArchiveSegment::new(head, &SegmentContent { changes, probes, ..SegmentContent::default() })
}

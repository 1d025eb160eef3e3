//! A model of the cluster that is being archived. One `SourceHistory` covers its life from one
//! restore to the next, and can produce its backups.

use std::collections::BTreeMap;

use bytes::Bytes;
use mokv::backup::archive::KeyValue;
use mokv::backup::{self, BackupFormat};
use mokv::prng::Prng;
use mokv::storage::SnapshotPart;
use mokv::types::{ClusterId, HistoryStart, Lease, Revision, SnapshotMeta, StoreFormat};

/// The id and the TTL of each lease.
pub(super) const LEASES: [(i64, u64); 2] = [(1, 10), (2, 20)];

pub(super) type KeyState = BTreeMap<Bytes, KeyValue>;

#[derive(Clone)]
pub(super) struct SourceHistory {
    pub(super) cluster: u64,
    /// The time and the events of each revision from 0 on.
    pub(super) revisions: Vec<(u64, Vec<KeyValue>)>,
    pub(super) compacted: u64,
    pub(super) began_ms: u64,
    pub(super) ended_ms: u64,
    pub(super) is_drill: bool,
}

impl SourceHistory {
    /// Creates a history that starts with one key, which no later revision changes.
    pub(super) fn new(began_ms: u64) -> SourceHistory {
        let key = "origin".into();
        let value = began_ms.to_string().into();
        let origin =
            KeyValue { key, value, create_revision: 2, mod_revision: 2, version: 1, lease: 0 };
        let revisions = vec![(0, vec![]), (0, vec![]), (began_ms, vec![origin])];
        SourceHistory {
            cluster: 1,
            revisions,
            compacted: 0,
            began_ms,
            ended_ms: u64::MAX,
            is_drill: false,
        }
    }

    pub(super) fn last(&self) -> u64 {
        self.revisions.len() as u64 - 1
    }

    pub(super) fn revision_at(&self, time_ms: u64) -> u64 {
        self.revisions.partition_point(|it| it.0 <= time_ms) as u64 - 1
    }

    pub(super) fn state(&self, revision: u64) -> Option<KeyState> {
        let mut state = BTreeMap::new();
        for event in self.revisions.get(..=revision as usize)?.iter().flat_map(|it| &it.1) {
            state.insert(&event.key, event);
        }
        Some(
            state
                .into_values()
                .filter(|it| it.version > 0)
                .map(|it| (it.key.clone(), it.clone()))
                .collect(),
        )
    }

    /// Commits a revision with random puts and deletes. A large `value_bytes` fills a whole archive
    /// segment.
    pub(super) fn write(&mut self, now_ms: u64, value_bytes: usize, prng: &mut Prng) {
        let revision = self.last() as i64 + 1;
        let first = prng.below(6);
        let events = (0..=prng.below(3)).map(|number| {
            let key = Bytes::from(format!("k{}", (first + number) % 6));
            let old = self.revisions.iter().flat_map(|it| &it.1).rfind(|it| it.key == key);
            let old = old.filter(|it| it.version > 0);
            let mut event = KeyValue { key, mod_revision: revision, ..KeyValue::default() };
            if old.is_none() || prng.below(3) > 0 {
                event.create_revision = old.map_or(revision, |old| old.create_revision);
                event.version = old.map_or(1, |old| old.version + 1);
                event.value = prng.next_u64().to_le_bytes().repeat(value_bytes / 8).into();
                event.lease = prng.below(3) as i64;
            }
            event
        });
        let events = events.collect();
        self.revisions.push((now_ms, events));
    }

    /// Returns a replacement for this cluster: either restored to an earlier revision, or rebuilt
    /// with the same writes except for the first one.
    pub(super) fn replaced(&self, now_ms: u64, keeps_id: bool, prng: &mut Prng) -> SourceHistory {
        let cluster = if keeps_id { self.cluster } else { prng.next_u64() };
        let mut next = SourceHistory { cluster, began_ms: now_ms, ..self.clone() };
        match prng.below(2) {
            0 => next.revisions.truncate(3.max(self.last().saturating_sub(prng.below(8))) as usize),
            _ => next.revisions[2].1[0].value = prng.next_u64().to_string().into(),
        }
        next.compacted = next.compacted.min(next.last());
        next
    }

    /// Returns the bytes that `Maintenance.Snapshot` sends.
    pub(super) fn backup(&self, kind: BackupFormat) -> Bytes {
        let mut items =
            Vec::from_iter(self.state(self.compacted).expect("it exists").into_values());
        items.sort_by_key(|it| it.mod_revision);
        items.extend(
            self.revisions[self.compacted as usize + 1..].iter().flat_map(|it| it.1.clone()),
        );
        let meta = SnapshotMeta { revision: Revision(self.last()), ..SnapshotMeta::default() };
        let compacted =
            Some(HistoryStart { format: StoreFormat::LATEST, revision: Revision(self.compacted) });
        let parts = [
            SnapshotPart::Header { cluster: ClusterId(self.cluster), meta, compacted, keys: 0 },
            SnapshotPart::Leases(LEASES.map(|(id, ttl_s)| Lease::new(id, ttl_s)).into()),
            SnapshotPart::Items(items),
            SnapshotPart::Footer,
        ];
        let mut bytes = Vec::new();
        backup::write(Box::new(parts.into_iter().map(Ok)), kind, &mut bytes)
            .expect("a vector grows");
        bytes.into()
    }
}

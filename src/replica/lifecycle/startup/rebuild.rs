//! Rebuilds the store of a stopped server from its files: loads the newest snapshot, and replays
//! the log. The result can be turned into the parts of a backup, for example to begin a new cluster
//! with it.

use super::directory::files::SnapshotPartStream;
use crate::storage::{
    DiskReader, FileName, RecoveredState, RecoveryError, SnapshotPart, read_parts,
};
use crate::store::{KeyValueContent, ReaderKind, Store, ViewPage, messages};
use crate::types::{
    ClusterId, Command, CommandError, Entry, LeaseKind, Revision, RevisionBump, SnapshotMeta,
    StoreFormat, StoredLogSummary,
};

/// The maximum number of bytes that are read from the store at once, for one part of a backup.
const PAGE_BYTES: usize = 1 << 20;

/// A store that is rebuilt from files.
#[derive(Debug)]
pub struct RebuiltStore {
    /// The id of the cluster that the files belong to.
    pub cluster: ClusterId,
    /// The snapshot's header, with the index of the last entry that was applied.
    pub meta: SnapshotMeta,
    /// The keys, leases and users.
    pub store: Store,
}

/// The reason why a store cannot be rebuilt.
#[derive(Debug, thiserror::Error)]
pub enum RebuildError {
    /// A file cannot be read.
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    /// An entry is malformed.
    #[error(transparent)]
    Command(#[from] CommandError),
    /// A later release has written the log.
    #[error(
        "the log has entries of store format {0}, which this mokv cannot read; run the one that wrote it"
    )]
    Format(u8),
    /// The server has never joined a cluster.
    #[error("this server was in no cluster, and has no data")]
    NoCluster,
}

impl RebuiltStore {
    /// Returns an empty store.
    #[must_use]
    pub fn new(cluster: ClusterId, hash_seed: u64) -> RebuiltStore {
        let store = Store::new(hash_seed, usize::MAX);
        RebuiltStore { cluster, meta: SnapshotMeta::default(), store }
    }

    /// Loads the newest snapshot, and applies all entries of the log, whether they are committed or
    /// not.
    ///
    /// # Errors
    /// When the server was in no cluster, or a file is corrupt or was written by a later release.
    pub fn from_files(
        disk: &impl DiskReader,
        recovered: &RecoveredState<StoredLogSummary>,
        hash_seed: u64,
    ) -> Result<RebuiltStore, RebuildError> {
        let cluster = recovered.identity.cluster.ok_or(RebuildError::NoCluster)?;
        let mut state = RebuiltStore::new(cluster, hash_seed);
        if let Some(meta) = &recovered.snapshot {
            read_parts(disk, FileName::Snapshot(meta.index), |part| state.load(part))?;
            state.store.finish_load();
        }
        recovered.read_entries(disk, |entry| state.apply(&entry))?;
        Ok(state)
    }

    /// Loads one part of a snapshot into the store.
    pub fn load(&mut self, part: SnapshotPart) {
        match part {
            SnapshotPart::Header { cluster, meta, compacted, .. } => {
                self.store.begin_load(meta.revision, compacted);
                self.cluster = cluster;
                self.meta = meta;
            }
            SnapshotPart::Items(items) => self.store.load(&items),
            SnapshotPart::Leases(leases) => self.store.load_leases(&leases),
            SnapshotPart::Auth(part) => self.store.load_auth(part),
            SnapshotPart::Claims(part) => self.store.load_claims(&part),
            SnapshotPart::Section(part) => self.store.load_section(part),
            SnapshotPart::Footer => {}
        }
    }

    /// Applies the next log entry to the store.
    ///
    /// # Errors
    /// When the entry is malformed, or was written by a later release.
    pub fn apply(&mut self, entry: &Entry) -> Result<(), RebuildError> {
        self.apply_with(entry, Store::replay)
    }

    /// Applies a log entry by calling `replay` for each of its commands, which lets the salvage of
    /// corrupt files adjust a command first. Fails if the entry is malformed, or upgrades the store
    /// to a format that this release does not know.
    pub(super) fn apply_with(
        &mut self,
        entry: &Entry,
        mut replay: impl FnMut(&mut Store, Command),
    ) -> Result<(), RebuildError> {
        if let Some(StoreFormat(format)) =
            entry.upgrade().filter(|format| *format > StoreFormat::LATEST)
        {
            return Err(RebuildError::Format(format));
        }
        for command in entry.commands() {
            replay(&mut self.store, command?);
        }
        self.meta.index = entry.index();
        Ok(())
    }

    /// Converts the store into the parts of a backup at `revision`.
    ///
    /// If `revision` is above the store's, only the current version of each key is kept. A client
    /// that resumes from a revision of the old cluster, whose writes may be lost, then gets a
    /// compaction error and lists the keys again. The leases of deleted keys with a TTL are dropped
    /// with that history.
    pub fn into_parts(self, revision: Revision) -> SnapshotPartStream {
        let RebuiltStore { cluster, meta, mut store } = self;
        assert!(revision >= store.revision(), "a revision never falls");
        let is_bumped = revision > store.revision();
        let meta = SnapshotMeta { revision, ..meta };
        let mut compacted = store.history_start();
        let keys = store.len();
        if is_bumped && let Some(start) = &mut compacted {
            start.revision = RevisionBump::compacted_at(revision);
        }

        let mut view = Some(store.open_snapshot(ReaderKind::Snapshot));
        let pages = std::iter::from_fn(move || {
            let mut page = store.next_page(view.as_mut()?, PAGE_BYTES).expect("the view is open");
            page.versions.retain(|version| !is_bumped || store.get(version.key()) == Some(version));
            page.leases
                .retain(|lease| !is_bumped || !matches!(lease.kind, LeaseKind::Orphaned { .. }));
            view.take_if(|_| page.is_last);
            Some(page.for_backup())
        });
        let header = SnapshotPart::Header { cluster, meta, compacted, keys };
        Box::new([header].into_iter().chain(pages.flat_map(parts_of)).map(Ok))
    }
}

/// Converts one page, a consecutive piece of the store's contents, into snapshot parts.
fn parts_of(
    ViewPage { versions, leases, auth, claims, section, is_last }: ViewPage,
) -> Vec<SnapshotPart> {
    let parts = [
        Some(SnapshotPart::Leases(leases)),
        auth.map(|part| SnapshotPart::Auth(*part)),
        section.map(SnapshotPart::Section),
        Some(SnapshotPart::Items(messages(&versions, KeyValueContent::Full))),
        claims.map(SnapshotPart::Claims),
        is_last.then_some(SnapshotPart::Footer),
    ];
    parts.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb::request_op::Request;
    use crate::proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};

    #[test]
    fn the_lease_of_a_deleted_key_is_dropped_with_the_history() {
        for (revision, expected) in [(4, &[false, true][..]), (500, &[true])] {
            let mut state = RebuiltStore::new(ClusterId(1), 0);
            state.store.replay(Command::Upgrade(StoreFormat::LATEST));
            for key in ["deleted", "kept"] {
                let put = PutRequest { key: key.into(), ttl: Some(60), ..PutRequest::default() };
                let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
                let txn = TxnRequest { success, ..TxnRequest::default() };
                state.store.replay(Command::Txn(Box::new(txn)));
            }
            state.store.replay(Command::Delete { key: "deleted".into() });

            let mut has_key = Vec::new();
            for part in state.into_parts(Revision(revision)) {
                if let Ok(SnapshotPart::Leases(leases)) = part {
                    has_key.extend(leases.iter().map(|lease| lease.kind == LeaseKind::Key));
                }
            }
            assert_eq!(has_key, expected, "{revision}");
        }
    }
}

//! Compares a new export with the old file that it replaces, and decides whether that file is
//! overwritten or set aside ([`OldFileDecision`]). This keeps a scheduled export from destroying
//! the last good copy after the cluster has lost its data.
//!
//! If the new export lacks over half of the old keys, the old file is renamed to `FILE.previous`,
//! which the next such export replaces. If there is also proof that the keys were lost rather than
//! deleted, the file is kept permanently, as `FILE.kept-N`. One such proof is a *rollback*: the
//! cluster was rebuilt or restored, and no longer has the history in which the old file was
//! written.
//!
//! The old file is read once, a line at a time. The comparison holds an 8-byte hash of each new
//! key, and a small sample of the keys that are missing from the new export.

use std::collections::BTreeSet;
use std::fs::File;
use std::hash::BuildHasher;
use std::io::{self, Read};
use std::path::Path;

use bytes::Bytes;
use foldhash::quality::FixedState;
use futures_util::future::join_all;
use mokv_client::{Client, KeyValue};

use super::format::{ExportedKey, for_each_key};
use crate::backup::BackupLabel;
use crate::cli::client::ClientConnector;
use crate::cli::compression;
use crate::cli::file::{MissingKeys, OldFileDecision, previous_of};

/// If keys of the old export file are missing from the new export, at most this many are looked up
/// in the cluster's history, to tell ordinary deletes from a cluster that has lost its data.
/// Looking up all of them could take as long as the export itself.
const MAX_SAMPLE_KEYS: usize = 16;

/// Where an export read its keys. This determines how to check whether the source has lost data.
pub(super) enum ExportOrigin {
    Cluster(Box<ClientConnector>),
    /// The keys came from a backup file or an archive whose last revision is this one. If the file
    /// being replaced has a higher revision, it holds data that this source lacks.
    Backup(u64),
    /// An earlier state of an archive, which the user chose with `--at`. It is expected to lack the
    /// keys that were written later, so missing keys do not prove that data was lost.
    PastRestorePoint,
}

/// The hashes of all keys in the new export, for testing which old keys are missing from it.
#[derive(Default)]
pub(super) struct ExportedKeyHashes {
    hashes: Vec<u64>,
    /// True if any exported key has no lease. An export with only leased keys, such as locks,
    /// suggests an emptied cluster or a wrong prefix.
    has_unleased: bool,
}

/// The result of comparing the keys in the old file with those of the new export.
#[derive(Default)]
struct OldExportComparison {
    /// How many keys the old export file has, and how many of them the new export lacks. If it
    /// lacks most, the old file is renamed instead of overwritten.
    all: MissingKeys,
    /// How many keys without a lease the old export file has, and how many of them the new export
    /// lacks. They are counted separately so that many recreated locks cannot hide the loss of a
    /// few permanent keys.
    unleased: MissingKeys,
    /// The number of old keys without a lease that do not have the prefix of the new export.
    outside_prefix_count: u64,
    /// The highest `mod_revision` in the old export file. All keys of that file existed at this
    /// revision, so a source that disagrees with that, or ends before it, has lost data.
    max_revision: u64,
    /// The most recently written keys that are missing from the new export, with their revisions.
    /// Only keys with the prefix and without a lease are included. The newest are sampled because a
    /// rollback loses them first.
    sample: BTreeSet<(u64, Bytes)>,
}

impl ExportedKeyHashes {
    pub(super) fn add(&mut self, pair: &KeyValue) {
        self.hashes.push(hash(&pair.key));
        self.has_unleased |= pair.lease == 0;
    }

    /// Sorts the hashes for binary search. Call it after adding the last key.
    pub(super) fn sorted(mut self) -> ExportedKeyHashes {
        self.hashes.sort_unstable();
        self
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.hashes.binary_search(&hash(key)).is_ok()
    }
}

fn hash(key: &[u8]) -> u64 {
    FixedState::default().hash_one(key)
}

/// Decides what happens to the file `old`, which an export of `prefix` is about to replace.
pub(super) fn check_old_file(
    old: &Path,
    new: &ExportedKeyHashes,
    prefix: &str,
    origin: &ExportOrigin,
) -> OldFileDecision {
    if is_backup(old) {
        return OldFileDecision::Keep("it is a backup, and not an export".to_owned());
    }
    if let Some(reason) = compression::reason_to_keep(old) {
        return OldFileDecision::Keep(reason);
    }

    let previous = || File::open(previous_of(old)).ok();
    match File::open(old).and_then(|file| check_old_lines(file, previous, new, prefix, origin)) {
        Ok(decision) => decision,
        // A concurrent export has just renamed the old file, so there is nothing to keep.
        Err(error) if error.kind() == io::ErrorKind::NotFound => OldFileDecision::Overwrite,
        Err(error) => {
            OldFileDecision::Keep(format!("it may be an export, but cannot be read: {error}"))
        }
    }
}

pub(super) fn is_backup(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| BackupLabel::read(file).is_ok())
}

/// Decides whether the existing export file `old` may be overwritten, or must be renamed because
/// the new export lacks most of its keys. `previous` opens `FILE.previous`, the file that an
/// earlier export has renamed for that reason, if there is one.
fn check_old_lines<R: Read>(
    old: R,
    previous: impl FnOnce() -> Option<R>,
    new: &ExportedKeyHashes,
    prefix: &str,
    origin: &ExportOrigin,
) -> io::Result<OldFileDecision> {
    let (comparison, invalid_line_count) = OldExportComparison::read(old, new, prefix)?;

    // Lines of the old file that cannot be parsed may be keys in another format, such as Consul's,
    // so it is unknown whether the new export has them. Preserve the old file if the new export is
    // empty or has only keys with a lease, which suggests an emptied cluster or a wrong prefix.
    if invalid_line_count > 0 && !new.has_unleased {
        let which = if new.hashes.is_empty() { "" } else { " without a lease" };
        let reason = format!("the new export has no keys{which}; check the prefix and the cluster");
        return Ok(OldFileDecision::Keep(reason));
    }

    // If the new export lacks most keys of the old file, the caller warns and renames the old file
    // to `FILE.previous`, replacing any file of that name. Keys with a lease, such as locks, come
    // and go, so they can cause this on every run. If they are the only cause, skip the warning and
    // the rename when `FILE.previous` holds permanent keys that are mostly missing now: it may be
    // their last copy.
    let has_lost_unleased_keys = |file| {
        OldExportComparison::read(file, new, prefix)
            .is_ok_and(|(found, _)| found.unleased.is_most())
    };
    let warning = comparison.loss_warning().filter(|_| {
        comparison.unleased.is_most() || !previous().is_some_and(has_lost_unleased_keys)
    });
    Ok(OldFileDecision::decide(warning, || comparison.proof_of_loss(origin)))
}

impl OldExportComparison {
    /// Counts the keys of the old export `file` that the new export lacks. Also returns the number
    /// of lines in `file` that could not be parsed.
    fn read(
        file: impl Read,
        new: &ExportedKeyHashes,
        prefix: &str,
    ) -> io::Result<(OldExportComparison, u64)> {
        let mut comparison = OldExportComparison::default();
        let invalid_line_count = for_each_key(file, |line| comparison.add(line, new, prefix))?;
        Ok((comparison, invalid_line_count))
    }

    fn add(&mut self, line: ExportedKey, new: &ExportedKeyHashes, prefix: &str) {
        let is_missing = !new.contains(&line.key);
        self.max_revision = self.max_revision.max(line.revision);
        self.all.add(is_missing);
        if line.is_leased {
            return;
        }

        self.unleased.add(is_missing);
        if !line.key.starts_with(prefix.as_bytes()) {
            self.outside_prefix_count += 1;
        } else if is_missing && line.revision > 0 {
            self.sample.insert((line.revision, line.key));
            if self.sample.len() > MAX_SAMPLE_KEYS {
                self.sample.pop_first();
            }
        }
    }

    /// Returns a warning if the new export lacks over half of the old keys.
    fn loss_warning(&self) -> Option<String> {
        // Also check the keys without a lease on their own. After a loss of data, clients create
        // their locks again, and many of those would otherwise outweigh a few lost settings.
        let (MissingKeys { missing, total: all }, which) = if self.all.is_most() {
            (self.all, "")
        } else if self.unleased.is_most() {
            (self.unleased, " without a lease")
        } else {
            return None;
        };
        Some(format!("the new export lacks {missing} of its {all} keys{which}"))
    }

    /// Returns a message if the old export file holds data that was lost rather than deleted, so
    /// that the file must be kept permanently. That is the case if the new export lacks most of its
    /// keys without a lease, and either `--prefix` excludes them, or the cluster or backup being
    /// exported no longer has the history in which they were written.
    fn proof_of_loss(&self, origin: &ExportOrigin) -> Option<String> {
        if !self.unleased.is_most() {
            return None;
        }
        let excluded = MissingKeys { missing: self.outside_prefix_count, ..self.unleased };
        if excluded.is_most() {
            return Some("most of them have another prefix; check --prefix".to_owned());
        }

        match origin {
            ExportOrigin::Cluster(connector) if self.detect_rollback(connector) => {
                Some("the cluster was rolled back; check that it has its data".to_owned())
            }
            ExportOrigin::Backup(last) if *last < self.max_revision => Some(format!(
                "it has revision {}, and the source ends at {last}",
                self.max_revision
            )),
            _ => None,
        }
    }

    /// Returns whether the cluster was rebuilt or restored to a state from before the old export
    /// file was written. For a sample of the missing keys, it checks whether the cluster's history
    /// agrees that the key existed at the file's highest revision. An error that says nothing about
    /// the history, such as an outage, yields false.
    fn detect_rollback(&self, connector: &ClientConnector) -> bool {
        let is_lost = async |client: &Client, key: &Bytes| {
            let mut mirror = client.mirror(key).after(self.max_revision, [key.clone()]);
            mirror.list_keys().await.is_err_and(|error| error.is_gone_back())
        };
        let found = connector.clone().run(async |client| {
            Ok(join_all(self.sample.iter().map(|(_, key)| is_lost(&client, key))).await)
        });
        found.is_ok_and(|lost| lost.contains(&true))
    }
}

#[cfg(test)]
mod tests {
    use super::super::format::ExportLine;
    use super::*;

    /// Returns a key for each word. Those that begin with `lock` have a lease.
    fn pairs(keys: &str) -> impl Iterator<Item = KeyValue> {
        keys.split_whitespace().map(|key| KeyValue {
            key: Bytes::copy_from_slice(key.as_bytes()),
            mod_revision: 5,
            lease: key.starts_with("lock").into(),
            ..KeyValue::default()
        })
    }

    fn export(keys: &str) -> String {
        let line = |pair| serde_json::to_string(&ExportLine::new(&pair, None)).unwrap() + "\n";
        pairs(keys).map(line).collect()
    }

    fn decision(old: &str, new: &str, prefix: &str, origin: &ExportOrigin) -> &'static str {
        decision_with_previous("", old, new, prefix, origin)
    }

    fn decision_with_previous(
        previous: &str,
        old: &str,
        new: &str,
        prefix: &str,
        origin: &ExportOrigin,
    ) -> &'static str {
        let mut keys = ExportedKeyHashes::default();
        pairs(new).for_each(|pair| keys.add(&pair));
        match check_old_lines(
            old.as_bytes(),
            || Some(previous.as_bytes()),
            &keys.sorted(),
            prefix,
            origin,
        )
        .unwrap()
        {
            OldFileDecision::Keep(_) => "kept",
            OldFileDecision::Previous(_) => "previous",
            OldFileDecision::Overwrite => "overwritten",
        }
    }

    #[test]
    fn a_loss_needs_a_rollback_and_over_half_of_the_keys_without_a_lease() {
        for (old, new, without_rollback, with_rollback) in [
            ("", "", "overwritten", "overwritten"),
            ("a b c d", "a d", "overwritten", "overwritten"),
            ("d a c b", "a b c d", "overwritten", "overwritten"),
            ("a b c", "a", "previous", "kept"),
            ("a b c", "w x y z", "previous", "kept"),
            ("a", "", "previous", "kept"),
            ("lock1 lock2", "lock3", "previous", "previous"),
            ("a lock1 lock2", "a", "previous", "previous"),
            ("a lock1 lock2", "lock1 lock2", "previous", "kept"),
        ] {
            let found =
                [5, 4].map(|last| decision(&export(old), new, "", &ExportOrigin::Backup(last)));
            assert_eq!(found, [without_rollback, with_rollback], "{old} -> {new}");
        }
    }

    #[test]
    fn changed_locks_do_not_replace_a_previous_file_that_has_lost_unleased_keys() {
        for (previous, old, new, expected) in [
            ("a b lock1", "lock2", "lock3", "overwritten"),
            ("a b c", "a lock1 lock2", "a lock3", "overwritten"),
            ("a lock1", "a lock2 lock3", "a lock4", "previous"),
            ("lock1", "lock2", "lock3", "previous"),
            ("a b", "c d", "e f", "previous"),
        ] {
            let found = decision_with_previous(
                &export(previous),
                &export(old),
                new,
                "",
                &ExportOrigin::PastRestorePoint,
            );
            assert_eq!(found, expected, "{previous} -> {old} -> {new}");
        }
    }

    #[test]
    fn a_prefix_proves_a_loss_only_if_it_excludes_most_keys_without_a_lease() {
        for (old, new, expected) in [
            ("a1 b1 b2", "a1", "kept"),
            ("a1 b1", "a1", "overwritten"),
            ("a1 a2 b1", "a1", "previous"),
            ("a1 lock1 lock2", "a1", "previous"),
        ] {
            assert_eq!(
                decision(&export(old), new, "a", &ExportOrigin::PastRestorePoint),
                expected,
                "{old}"
            );
        }
    }

    #[test]
    fn a_file_of_another_kind_is_kept_unless_the_export_has_a_key_without_a_lease() {
        let consul = r#"[{"key":"k","flags":0,"value":"dg=="}]"#;
        for (new, expected) in [("", "kept"), ("lock", "kept"), ("a", "overwritten")] {
            assert_eq!(
                decision(consul, new, "", &ExportOrigin::PastRestorePoint),
                expected,
                "{new}"
            );
        }
        assert_eq!(
            decision("# no keys\n\n", "", "", &ExportOrigin::PastRestorePoint),
            "overwritten"
        );
    }

    #[test]
    fn an_edited_export_is_compared_by_its_intact_lines() {
        let encoded = r#"{"value":"","key":"YQ==","key_encoding":"base64"},"#;
        let old = format!("\u{feff}{encoded}\r\n{{\"key\":\n{}", export("b c"));
        assert_eq!(decision(&old, "a b", "", &ExportOrigin::PastRestorePoint), "overwritten");
        assert_eq!(decision(&old, "a", "", &ExportOrigin::PastRestorePoint), "previous");
    }
}

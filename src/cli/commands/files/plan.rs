//! Computes the puts and deletes of `mokv push`, which makes the keys below a prefix equal to the
//! files of a directory. A *prune* (`--prune`) also deletes the keys that have no file. This module
//! detects a prune that is probably an accident.
//!
//! An unset variable in the prefix, or a Git submodule that was not fetched, makes most files
//! appear deleted. So by default a prune may not delete over half of the keys, or keys below an
//! empty folder. `--max-delete` replaces both checks with a fixed limit on the number of deletes,
//! which may be higher or lower.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mokv_client::etcdserverpb::RequestOp;
use mokv_client::{Compare, DeleteRangeRequest, KeyValue, PutRequest};

use super::paths::{DirPrefix, FileMap, check_path, components, is_folder, parent_folders};
use super::source::PushDirectory;
use crate::cli::bulk::request_window::BatchedWrite;

/// The word for a deleted key in the output of a push.
pub(super) const DELETE: &str = "delete";

/// The difference between the files and the keys.
#[derive(Default)]
pub(super) struct PushPlan {
    /// The writes that make the keys match the files: first the puts of new and changed files, then
    /// with `--prune` the deletes of keys that have no file.
    pub(super) changes: Vec<FileChange>,
    /// The keys whose values already equal their files.
    pub(super) unchanged_keys: Vec<Bytes>,
    /// The existing keys that the push leaves in place although they clash with a pushed file, such
    /// as the key `db` and the file `db/host`. The push warns about them, because `mokv pull`
    /// cannot make one path both a file and a folder.
    pub(super) clashing_keys: Vec<Bytes>,
}

/// A put or a delete that makes one key match the directory.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct FileChange {
    pub(super) key: Bytes,
    /// `None` deletes the key.
    pub(super) value: Option<Bytes>,
    /// The key's `mod_revision` when the push read it, or 0 if the key did not exist. The
    /// transaction compares it, so that it does not overwrite another client's later write.
    revision: u64,
    /// True if the change creates the key or makes its value longer. If the storage quota of the
    /// prefix is full, `mokv push --split` writes such changes last, after those that free space.
    pub(super) grows: bool,
}

/// The error for a file whose key has a lease. Such a key belongs to a running program, so a push
/// must not overwrite it.
#[derive(Debug)]
pub(super) struct LeasedKeyError(pub(super) Bytes);

/// The reason why `mokv push --prune` refuses to delete the keys that have no file: the deletes
/// look like an accident. The user can allow them with a large enough `--max-delete`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ExcessivePrune {
    /// The prune deletes more keys than `--max-delete`, whose value this holds.
    AboveLimit(usize),
    /// The prune deletes over half of the keys, as happens after an unset variable in the prefix.
    /// Holds the total number of keys.
    MostOf(usize),
    /// The prune deletes a key below the empty folder with this path, as happens if a submodule was
    /// not fetched.
    EmptyFolder(Bytes),
}

impl PushPlan {
    /// Compares `files` with the keys in `stored`. If `prunes` is set, keys without a file are
    /// deleted.
    pub(super) fn new(
        files: &FileMap,
        prefix: &DirPrefix,
        stored: &[KeyValue],
        prunes: bool,
    ) -> Result<PushPlan, LeasedKeyError> {
        let mut stored =
            BTreeMap::from_iter(stored.iter().map(|pair| (prefix.path(&pair.key), pair)));
        let mut plan = PushPlan::default();

        for (path, content) in files {
            let key = prefix.key(path);
            match stored.remove(path) {
                Some(pair) if pair.lease != 0 => return Err(LeasedKeyError(key)),
                Some(pair) if pair.value == content => plan.unchanged_keys.push(key),
                pair => {
                    let revision = pair.map_or(0, KeyValue::revision);
                    let grows = pair.is_none_or(|pair| content.len() > pair.value.len());
                    plan.changes.push(FileChange {
                        key,
                        value: Some(content.clone()),
                        revision,
                        grows,
                    });
                }
            }
        }

        // The keys left in `stored` have no file, so `--prune` deletes them. Spare those that
        // `mokv push` cannot have written, because they belong to other programs: a key that has a
        // lease, is not a valid file path, or has a path component that begins with a dot.
        stored.retain(|path, pair| pair.lease == 0 && check_path(path).is_ok());
        for (path, pair) in stored {
            let key = pair.key.clone();
            if prunes && !components(&path).any(|name| name.starts_with(b".")) {
                plan.changes.push(FileChange {
                    key,
                    value: None,
                    revision: pair.revision(),
                    grows: false,
                });
            } else if is_folder(files, &path)
                || parent_folders(&path).any(|folder| files.contains_key(folder))
            {
                plan.clashing_keys.push(key);
            }
        }
        Ok(plan)
    }

    /// Returns why `mokv push --prune` must refuse to delete the keys `deletes`, or `None` if it
    /// may. `deletes` includes the keys that this push has already deleted before a retry.
    ///
    /// `limit` is the value of `--max-delete`. Without it, deleting several keys is refused if one
    /// is below an empty folder, or if they are over half of the existing keys. Keys that `--prune`
    /// never deletes, such as locks, do not count as existing.
    pub(super) fn check_prune(
        &self,
        deletes: &BTreeSet<&Bytes>,
        source: &PushDirectory,
        prefix: &DirPrefix,
        limit: Option<usize>,
    ) -> Option<ExcessivePrune> {
        if let Some(limit) = limit {
            return (deletes.len() > limit).then_some(ExcessivePrune::AboveLimit(limit));
        }
        if deletes.len() <= 1 {
            return None;
        }

        let empty_folder = deletes.iter().find_map(|key| {
            parent_folders(&prefix.path(key)).find_map(|folder| source.empty_folders.get(folder))
        });
        if let Some(folder) = empty_folder {
            return Some(ExcessivePrune::EmptyFolder(folder.clone()));
        }

        let updates =
            self.changes.iter().filter(|change| change.value.is_some() && change.revision != 0);
        let kept_count = self.unchanged_keys.len() + updates.count();
        (deletes.len() > kept_count).then_some(ExcessivePrune::MostOf(deletes.len() + kept_count))
    }
}

impl FileChange {
    pub(super) fn kind(&self) -> &'static str {
        match (&self.value, self.revision) {
            (None, _) => DELETE,
            (Some(_), 0) => "create",
            (Some(_), _) => "update",
        }
    }

    /// Returns a compare that holds if the key has not changed since the plan was made.
    pub(super) fn guard(&self) -> Compare {
        Compare::revision(&self.key).equals(self.revision)
    }

    pub(super) fn operation(&self) -> RequestOp {
        match &self.value {
            Some(value) => PutRequest::new(&self.key, value.clone()).into(),
            None => DeleteRangeRequest::new(&self.key).into(),
        }
    }
}

impl BatchedWrite for FileChange {
    fn key(&self) -> &Bytes {
        &self.key
    }

    fn bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plans a prune and checks its deletes. A path that ends in a slash is an empty folder, and a
    /// key with `!` has a lease.
    fn excess(paths: &'static str, keys: &str, limit: Option<usize>) -> Option<ExcessivePrune> {
        let prefix = DirPrefix::parse("app").unwrap();
        let mut source = PushDirectory::default();
        for path in paths.split(' ') {
            match path.strip_suffix('/') {
                Some(folder) => _ = source.empty_folders.insert(folder.into()),
                None => _ = source.files.insert(path.into(), "v".into()),
            }
        }
        let pair = |key: &str| KeyValue {
            key: prefix.key(key.as_bytes()),
            lease: key.contains('!').into(),
            mod_revision: 2,
            ..KeyValue::default()
        };

        let stored = Vec::from_iter(keys.split(' ').map(pair));
        let plan = PushPlan::new(&source.files, &prefix, &stored, true).unwrap();
        let deletes = plan.changes.iter().filter(|it| it.value.is_none()).map(|it| &it.key);
        plan.check_prune(&deletes.collect(), &source, &prefix, limit)
    }

    #[test]
    fn a_prune_of_most_keys_or_below_an_empty_folder_needs_a_limit_that_covers_it() {
        for (paths, keys, reason) in [
            ("a", "a b c", ExcessivePrune::MostOf(3)),
            ("new newer newest", "a b", ExcessivePrune::MostOf(2)),
            ("a", "a b c lock! lease! .hidden", ExcessivePrune::MostOf(3)),
            ("a b c d/e/", "a b c d/e/f/g h", ExcessivePrune::EmptyFolder("d/e".into())),
        ] {
            assert_eq!(excess(paths, keys, None), Some(reason), "{keys}");
            assert_eq!(excess(paths, keys, Some(1)), Some(ExcessivePrune::AboveLimit(1)), "{keys}");
            assert_eq!(excess(paths, keys, Some(2)), None, "{keys}");
        }
    }

    #[test]
    fn half_of_the_keys_or_a_single_one_can_be_pruned() {
        for (paths, keys) in
            [("a b", "a b c d"), ("new", "old"), ("a d/", "a d/e"), ("a b d/", "a b d dd/e")]
        {
            assert_eq!(excess(paths, keys, None), None, "{keys}");
        }
        assert_eq!(excess("new", "old", Some(0)), Some(ExcessivePrune::AboveLimit(0)));
    }
}

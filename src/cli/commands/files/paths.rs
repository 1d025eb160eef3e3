//! Maps the keys below a prefix to the file paths below a directory, and validates those paths, for
//! `mokv push` and `mokv pull`.

use std::collections::BTreeMap;

use bytes::Bytes;
use mokv_client::{Client, Error, KeyValue, Keys, RangeRequest};

/// The maximum length of a file name in Linux's file systems.
const MAX_NAME_BYTES: usize = 255;
/// The maximum length of a path relative to the directory. Linux allows 4096 bytes for a whole
/// path, so this leaves 1 KiB for the directory's own.
const MAX_PATH_BYTES: usize = 3072;
/// The maximum number of components in a path. It is limited because removing a tree takes one file
/// descriptor for each level.
const MAX_DEPTH: usize = 100;
/// The maximum number of attempts at a read that is interrupted by compactions, or at a push that
/// conflicts with other clients' writes.
pub(super) const MAX_ATTEMPTS: usize = 10;

/// The contents of files, by their paths below a directory.
pub(super) type FileMap = BTreeMap<Bytes, Bytes>;

/// The key prefix that corresponds to a directory. It always ends with a slash, so that `app` does
/// not match the keys below `apple`.
#[derive(Clone, Debug)]
pub(super) struct DirPrefix(pub(super) String);

impl DirPrefix {
    /// Parses a prefix, and appends a slash if it has none.
    ///
    /// Rejects a prefix of only slashes and white space, or one that ends in two slashes. Those
    /// result from an unset shell variable in `$APP` or `/$APP/`, and `mokv push --prune` would
    /// then delete unrelated keys such as `/registry`.
    pub(super) fn parse(text: &str) -> Result<DirPrefix, &'static str> {
        if text.chars().all(|character| character == '/' || character.is_whitespace()) {
            return Err("the prefix has no name; give one such as app/");
        }
        if text.ends_with("//") {
            return Err(
                "the prefix ends with two slashes; remove one, or set the variable between them",
            );
        }
        Ok(DirPrefix(format!("{}/", text.trim_suffix('/'))))
    }

    /// Returns the key of the file at the relative `path`.
    pub(super) fn key(&self, path: &[u8]) -> Bytes {
        [self.0.as_bytes(), path].concat().into()
    }

    /// Returns the relative file path of `key`, or an empty path if the key is not below the
    /// prefix.
    pub(super) fn path(&self, key: &Bytes) -> Bytes {
        key.strip_prefix(self.0.as_bytes()).map_or_else(Bytes::new, |path| key.slice_ref(path))
    }

    /// Returns the latest revision and the keys below the prefix at that revision. Starts again if
    /// the revision is compacted between two pages.
    pub(super) async fn read(&self, client: &Client) -> Result<(u64, Vec<KeyValue>), Error> {
        for _ in 1..MAX_ATTEMPTS {
            match self.read_at(client, 0).await {
                Err(error) if error.is_compacted() => {}
                result => return result,
            }
        }
        self.read_at(client, 0).await
    }

    /// Reads the keys below the prefix at `revision`, or at the latest revision if that is 0.
    /// Returns the revision that was read, and the keys.
    pub(super) async fn read_at(
        &self,
        client: &Client,
        revision: u64,
    ) -> Result<(u64, Vec<KeyValue>), Error> {
        let mut pages =
            client.pages(RangeRequest::new(Keys::prefix(&self.0)).at_revision(revision));
        let mut pairs = Vec::new();
        while let Some(page) = pages.next().await? {
            pairs.extend(page);
        }
        Ok((pages.revision(), pairs))
    }
}

pub(super) fn components(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/')
}

/// Returns the folders that contain `path`, the outermost first.
pub(super) fn parent_folders(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    (0..path.len()).filter(|index| path[*index] == b'/').map(|index| &path[..index])
}

/// Checks that `path` is a relative path that stays inside the directory, and that it is canonical,
/// so that two different keys never map to the same file.
pub(super) fn check_path(path: &[u8]) -> Result<(), String> {
    if path.contains(&0) || components(path).any(|name| matches!(name, b"" | b"." | b"..")) {
        Err("its path has a zero byte, or a name that is empty, . or ..".to_owned())
    } else if components(path).any(|name| name.len() > MAX_NAME_BYTES) {
        Err(format!("its path has a name of more than {MAX_NAME_BYTES} bytes"))
    } else if path.len() > MAX_PATH_BYTES || components(path).count() > MAX_DEPTH {
        Err(format!("its path has more than {MAX_PATH_BYTES} bytes or {MAX_DEPTH} levels"))
    } else {
        Ok(())
    }
}

/// Returns whether any of the files is below `path`.
pub(super) fn is_folder(files: &FileMap, path: &[u8]) -> bool {
    let start = Bytes::from([path, b"/"].concat());
    files.range(start.clone()..).next().is_some_and(|(next, _)| next.starts_with(&start))
}

#[cfg(test)]
mod tests {
    use std::path::{Component, Path};

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn an_accepted_path_consists_of_plain_names(text in "[a./\\x00]{0,8}") {
            let plain = Path::new(&text).components().filter_map(|component| match component {
                Component::Normal(name) => name.to_str().filter(|name| !name.contains('\0')),
                _ => None,
            });
            let is_plain = !text.is_empty() && Vec::from_iter(plain).join("/") == text;
            prop_assert_eq!(check_path(text.as_bytes()).is_ok(), is_plain);
        }
    }
}

//! Reads the history in a backup, for `mokv undo`.

use super::history::PartReader;
use super::{Progress, Source, Verified};
use crate::proto::mvccpb::KeyValue;
use crate::server::ServeError;
use crate::storage::SnapshotPart;

impl Verified {
    /// Returns the first revision at which the file has all keys.
    ///
    /// # Errors
    /// When the file has changed since it was verified.
    pub fn compacted(&mut self) -> Result<u64, ServeError> {
        match self.rewound()?.next_part()? {
            Some(SnapshotPart::Header { meta, compacted, .. }) => {
                Ok(compacted.map_or(meta.revision, |start| start.revision).0)
            }
            _ => Err("the file changed while it was read; stop the program that writes it".into()),
        }
    }

    /// Returns all versions in the order of their revisions. Version 0 is a delete.
    ///
    /// # Errors
    /// When the file has changed since it was verified.
    pub fn versions(
        &mut self,
        progress: impl Progress,
    ) -> Result<impl Iterator<Item = Result<KeyValue, ServeError>>, ServeError> {
        let (bytes, file) = (self.summary.bytes, self.rewound()?);
        let parts = std::iter::from_fn(move || {
            progress("reading", file.read_bytes(), bytes);
            file.next_part().transpose()
        });
        Ok(parts.flat_map(|part| match part {
            Ok(SnapshotPart::Items(items)) => items.into_iter().map(Ok).collect(),
            Ok(_) => Vec::new(),
            Err(error) => vec![Err(error)],
        }))
    }

    fn rewound(&mut self) -> Result<&mut dyn PartReader, ServeError> {
        let file: &mut dyn PartReader = match &mut self.source {
            Source::Backup { file, .. } => &mut **file,
            Source::Etcd(import) => &mut **import,
            Source::Replay(replay) => &mut **replay,
        };
        file.rewind()?;
        Ok(file)
    }
}

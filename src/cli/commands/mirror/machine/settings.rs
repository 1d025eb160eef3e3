//! Defines what a mirror copies, and maps the keys of the source to those of the target.

use core::time::Duration;

use bytes::Bytes;
use mokv_client::KeyValue;

use super::messages::{ClusterPosition, RollbackQuery};
use crate::cli::exit::{CliError, failed};

/// The start of the keys of all checkpoints. The rest of each key is a mirror's target prefix.
pub(crate) const CHECKPOINT_PREFIX: &str = "mokv/mirrors/";

/// The facts that stay the same while a mirror runs.
pub(crate) struct MirrorSettings {
    pub(crate) prefixes: MirrorPrefixes,
    pub(crate) source_id: u64,
    pub(crate) choices: ExistingKeyArgs,
    /// The checkpoint that an earlier mirror has left, as read before any key of the target.
    pub(crate) previous: Option<KeyValue>,
    /// A random number that identifies this run.
    pub(crate) run: u64,
    /// The time after which a write has an unknown outcome.
    pub(crate) timeout: Duration,
    /// The command that deletes the target's keys, for the advice of errors.
    pub(crate) delete_command: String,
}

/// The start of the mirrored keys in each cluster.
#[derive(Clone, Debug)]
pub(crate) struct MirrorPrefixes {
    pub(crate) source: String,
    pub(crate) target: String,
}

// The operator's decisions about the keys that already exist in the target when the mirror starts.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(crate) struct ExistingKeyArgs {
    /// The action for keys that exist only in the target at startup
    #[arg(long, value_name = "ACTION", value_enum)]
    pub(crate) further: Option<ExtraKeysAction>,
    /// The action for keys that differ from the source at startup, or were deleted in the target
    #[arg(long, value_name = "ACTION", value_enum)]
    pub(crate) differing: Option<DifferingKeysAction>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ExtraKeysAction {
    Keep,
    Delete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum DifferingKeysAction {
    Keep,
    Overwrite,
}

/// Returns whether `key` is reserved for a checkpoint. Such a key is never data.
pub(super) fn is_checkpoint(key: &[u8]) -> bool {
    key.starts_with(CHECKPOINT_PREFIX.as_bytes())
}

impl MirrorPrefixes {
    /// Returns the key of this mirror's checkpoint in the target.
    pub(crate) fn checkpoint_key(&self) -> String {
        format!("{CHECKPOINT_PREFIX}{}", self.target)
    }

    /// Returns the target's name for a key of the source, or `None` if either name is reserved.
    pub(super) fn to_target(&self, key: Bytes) -> Option<Bytes> {
        if is_checkpoint(&key) {
            return None;
        }
        if self.source == self.target {
            return Some(key);
        }

        let renamed = [self.target.as_bytes(), &key[self.source.len()..]].concat();
        (!is_checkpoint(&renamed)).then(|| renamed.into())
    }

    /// Returns the source's name for a key of the target.
    pub(super) fn to_source(&self, key: &[u8]) -> Bytes {
        [self.source.as_bytes(), &key[self.target.len()..]].concat().into()
    }
}

impl MirrorSettings {
    /// Fails if the source is another cluster than at the start.
    pub(super) fn check_source_id(&self, source: ClusterPosition) -> Result<(), CliError> {
        (source.id == self.source_id).ok_or_else(|| {
            failed!(
                "the source: the cluster was rolled back or replaced, since it has another id; \
                 nothing was deleted in the target"
            )
        })
    }

    /// Fails if the source has lost over half of the `queried_count` keys of a [`RollbackQuery`].
    /// The target may then have the only copy.
    pub(super) fn check_loss(
        &self,
        lost_count: usize,
        queried_count: usize,
    ) -> Result<(), CliError> {
        (2 * lost_count <= queried_count).ok_or_else(|| {
            self.with_delete_advice(failed!(
                "the source: the cluster was rolled back, and lacks {lost_count} of {queried_count} \
                 sampled keys; nothing was deleted in the target"
            ))
        })
    }

    pub(super) fn with_delete_advice(&self, error: CliError) -> CliError {
        error.with_remedy(format_args!(
            "if you do not need the target's keys, run `{}`, and start the mirror again",
            self.delete_command
        ))
    }

    /// Returns a query for `keys`, which have the target's names.
    pub(super) fn rollback_query<'a>(
        &self,
        reached: ClusterPosition,
        keys: impl Iterator<Item = (&'a [u8], u64)>,
    ) -> RollbackQuery {
        let keys = keys.map(|(key, revision)| (self.prefixes.to_source(key), revision)).collect();
        RollbackQuery { cluster_id: reached.id, reached_revision: reached.revision, keys }
    }
}

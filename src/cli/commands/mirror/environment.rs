//! Defines the interface through which `mokv mirror` reaches its two clusters, the clock and the
//! operator, and the errors of those calls. `clusters` implements it over the network, and the
//! tests implement it with a model.
//!
//! The mirror copies keys from the *source* cluster to the *target* cluster. A *listing* is a read
//! of all keys with the prefix, page by page, at one revision.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::LocalBoxStream;
use mokv_client::etcdserverpb::TxnResponse;
use mokv_client::{Error, KeyValue, RangeRequest, TxnRequest};

use super::ledger::MirroredChange;
use crate::cli::exit::{CliError, CliExitCode, failed};

/// A stream that reads from a cluster, and yields either pages of keys or batches of watch events.
/// An error because the cluster is unavailable does not end it: polling it again retries from the
/// same position.
pub(super) type MirrorStream<T> = LocalBoxStream<'static, Result<T, MirrorError>>;

/// The keys of the source at one revision.
pub(super) struct SourceListing {
    pub(super) revision: u64,
    pub(super) key_count: u64,
    pub(super) pages: MirrorStream<Vec<MirroredChange>>,
}

/// The next changes of the source, as whole revisions.
pub(super) struct SourceUpdate {
    /// The changes, each with its revision. This is empty if the update only reports progress.
    pub(super) changes: Vec<(u64, MirroredChange)>,
    /// The source cluster's revision up to which the stream has now delivered all changes. The
    /// mirror's next watch or history read starts after it.
    pub(super) revision: u64,
}

/// The reason why a step of the mirror failed.
#[derive(Debug)]
pub(super) enum MirrorError {
    /// The mirror cannot continue from the source cluster's changes, and must read all its keys
    /// again. Either the source no longer has the needed revision, after a compaction or a restore,
    /// or a lease has expired in the target cluster and its keys must be rewritten.
    NeedsRelist,
    /// The user lacks the permission to read the source cluster's past changes up to its current
    /// revision, so the mirror reads all keys instead. An old etcd reports where its history ends
    /// only to a user who may read all keys.
    NoHistory,
    Source(Error),
    Target(Error),
    Other(CliError),
}

/// All I/O of the mirror: the source, the target, the clock and messages to the operator. Keys that
/// are read from the source are already rewritten to the target's prefix.
pub(super) trait MirrorEnvironment {
    /// Lists the current keys of the source. `copied_keys` are the keys that the mirror has copied
    /// as of `revision`; the call fails if the source was rolled back and has lost them.
    async fn list_source(
        &self,
        revision: u64,
        copied_keys: Vec<Bytes>,
    ) -> Result<SourceListing, MirrorError>;
    /// Returns the source's changes after `revision`. The stream ends at the source's current
    /// revision.
    async fn history(&self, revision: u64) -> Result<MirrorStream<SourceUpdate>, MirrorError>;
    /// Returns the source's changes after `revision`, as an endless stream.
    async fn watch(&self, revision: u64) -> Result<MirrorStream<SourceUpdate>, MirrorError>;
    /// Returns the time to live with which the source granted the lease, or `None` if the lease has
    /// ended there.
    async fn source_ttl(&self, id: i64) -> Result<Option<Duration>, MirrorError>;

    /// Lists the current keys with the prefix in the target.
    fn list_target(&self) -> MirrorStream<Vec<KeyValue>>;
    /// Reads one key from the target.
    async fn get(&self, request: RangeRequest) -> Result<Option<KeyValue>, MirrorError>;
    /// Executes a transaction in the target.
    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, MirrorError>;
    /// Creates a lease in the target, or renews it if it exists. Returns its time to live.
    async fn grant(&self, id: i64, ttl: Duration) -> Result<Duration, MirrorError>;
    /// Renews a lease in the target. Returns its time to live, or `None` if it has ended.
    async fn renew(&self, id: i64) -> Result<Option<Duration>, MirrorError>;

    fn now_ms(&self) -> u64;
    async fn sleep(&self, time: Duration);
    fn note(&self, text: &str);
    fn warn(&self, text: &str);
}

impl MirrorError {
    /// Returns whether a cluster is unavailable, so that a retry of the call may succeed.
    pub(super) fn is_outage(&self) -> bool {
        matches!(self, MirrorError::Source(error) | MirrorError::Target(error) if CliExitCode::from(error) == CliExitCode::Unavailable)
    }
}

impl From<MirrorError> for CliError {
    fn from(failure: MirrorError) -> CliError {
        match failure {
            MirrorError::NeedsRelist | MirrorError::NoHistory => {
                failed!("the history of the source cannot be read")
            }
            MirrorError::Source(error) => {
                // Replace the usual advice, which would name the flags for the target instead of
                // the `--from` flags.
                let exit = CliExitCode::from(&error);
                let advice = match exit {
                    CliExitCode::Unauthenticated => "; give a valid --from-user and its password",
                    CliExitCode::Denied => "; give a --from-user who may read these keys",
                    CliExitCode::Unavailable => {
                        "; check --from, and for TLS --from-cacert, --from-cert and --from-key"
                    }
                    _ if error.is_gone_back() => "; nothing was deleted in the target",
                    _ => "",
                };
                CliError::Advised {
                    exit,
                    cause: format!("the source: {error}"),
                    advice: advice.to_owned(),
                }
            }
            MirrorError::Target(error) => error.into(),
            MirrorError::Other(error) => error,
        }
    }
}

//! The calls that a mirror makes, and their failures. `clusters` makes them over the network, and the tests
//! on a model.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::LocalBoxStream;
use mokv_client::etcdserverpb::TxnResponse;
use mokv_client::{Error, KeyValue, RangeRequest, TxnRequest};

use super::ledger::Change;
use crate::cli::exit::{CliError, Exit, failed};

/// The pages of a list, or the updates of a watch. It can be polled again after an outage.
pub(super) type Feed<T> = LocalBoxStream<'static, Result<T, Fault>>;

/// The keys of the source at one revision.
pub(super) struct Listing {
    pub(super) revision: u64,
    pub(super) keys: u64,
    pub(super) pages: Feed<Vec<Change>>,
}

/// The next changes of the source, as whole revisions.
pub(super) struct Update {
    /// Each change with its revision. There may be none.
    pub(super) changes: Vec<(u64, Change)>,
    /// The source has no further change up to this revision.
    pub(super) revision: u64,
}

/// The reason why a step of the mirror has not ended well.
#[derive(Debug)]
pub(super) enum Fault {
    /// The revision that was being read is compacted, or its cluster has gone back.
    Lost,
    /// An old etcd tells where a history ends only to a user who may read all keys.
    NoHistory,
    Source(Error),
    Target(Error),
    Other(CliError),
}

/// The source, the target, the clock and the operator. All keys have their names in the target.
pub(super) trait Sides {
    /// Lists the present keys of the source. Fails if it has gone back behind a copy of `revision` with the keys `known`.
    async fn list_source(&self, revision: u64, known: Vec<Bytes>) -> Result<Listing, Fault>;
    /// Returns the changes after `revision`, up to the present.
    async fn history(&self, revision: u64) -> Result<Feed<Update>, Fault>;
    /// Returns the changes after `revision`, without an end.
    async fn watch(&self, revision: u64) -> Result<Feed<Update>, Fault>;
    /// Returns the time to live that the source has granted, or `None` if the lease has ended.
    async fn source_ttl(&self, id: i64) -> Result<Option<Duration>, Fault>;

    fn list_target(&self) -> Feed<Vec<KeyValue>>;
    async fn get(&self, request: RangeRequest) -> Result<Option<KeyValue>, Fault>;
    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Fault>;
    /// Creates a lease in the target, or renews it if it exists. Returns its time to live.
    async fn grant(&self, id: i64, ttl: Duration) -> Result<Duration, Fault>;
    /// Renews a lease in the target. Returns its time to live, or `None` if it has ended.
    async fn renew(&self, id: i64) -> Result<Option<Duration>, Fault>;

    fn now_ms(&self) -> u64;
    async fn sleep(&self, time: Duration);
    fn note(&self, text: &str);
    fn warn(&self, text: &str);
}

impl Fault {
    /// Returns whether the call may succeed later.
    pub(super) fn is_outage(&self) -> bool {
        matches!(self, Fault::Source(error) | Fault::Target(error) if Exit::from(error) == Exit::Unavailable)
    }
}

impl From<Fault> for CliError {
    fn from(fault: Fault) -> CliError {
        match fault {
            Fault::Lost | Fault::NoHistory => failed!("the history of the source cannot be read"),
            Fault::Source(error) => {
                // The usual advice names the flags of the target.
                let exit = Exit::from(&error);
                let advice = match exit {
                    Exit::Unauthenticated => "; give a valid --from-user and its password",
                    Exit::Denied => "; give a --from-user who may read these keys",
                    Exit::Unavailable => {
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
            Fault::Target(error) => error.into(),
            Fault::Other(error) => error,
        }
    }
}

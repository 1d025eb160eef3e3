//! Keeps the mirror's *checkpoint*, the one key in the target that fences all its writes.
//!
//! Every transaction of the mirror compares the checkpoint and puts it. The key thus records two
//! facts:
//!
//! - Its **value** names the last transaction. An attempt that a member has held back cannot pass
//!   once the value has changed, and after an unknown outcome the value tells whether that attempt
//!   was applied. The concurrent batches of the first copy all put the same value.
//! - Its **version** counts the transactions. If it is lower than the mirror's own count, the
//!   target has lost writes, even if those were concurrent batches.

use bytes::Bytes;
use mokv_client::etcdserverpb::{RequestOp, TxnResponse};
use mokv_client::{Compare, KeyValue, PutRequest, RangeRequest, TxnRequest};
use serde::{Deserialize, Serialize};

use super::settings::MirrorSettings;
use crate::cli::bulk::txn_limits::chained_txn;
use crate::cli::exit::{CliError, failed};
use crate::cli::quoting::quote;

/// A new mirror raises the checkpoint's version by this much, on the condition that it is still
/// lower. Unlike a compare for equality, that succeeds while the old mirror keeps writing, and it
/// still succeeds only once.
const CLAIM_VERSION_STEP: u64 = 1_000_000_000;

/// The value of a checkpoint, which is stored as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MirrorCheckpoint {
    pub(crate) source_id: u64,
    pub(crate) source_prefix: String,
    /// The source's revision up to which the mirror has written or skipped all changes. It is 0
    /// until the first copy is complete.
    pub(super) source_revision: u64,
    /// Determines the ids of the mirror's leases. It stays the same across restarts.
    pub(super) salt: u64,
    /// Identifies the process that has written this value.
    run: u64,
    /// Distinguishes the values of one run.
    sequence: u64,
    /// True if the mirror was stopped. It then blocks no other mirror.
    pub(crate) ended: bool,
}

/// The checkpoint as the target must have it.
pub(super) struct HeldCheckpoint {
    key: String,
    /// The last value that is known to be applied.
    pub(super) current: MirrorCheckpoint,
    /// The lowest version that the key can have if the target has lost no write.
    pub(super) min_version: u64,
    last_sequence: u64,
}

impl MirrorCheckpoint {
    /// Returns `None` if the value is not a checkpoint.
    pub(crate) fn decode(pair: &KeyValue) -> Option<MirrorCheckpoint> {
        serde_json::from_slice(&pair.value).ok()
    }

    /// Returns the checkpoint of an earlier mirror with the same two prefixes.
    pub(super) fn previous(settings: &MirrorSettings) -> Option<MirrorCheckpoint> {
        let previous = MirrorCheckpoint::decode(settings.previous.as_ref()?)?;
        (previous.source_prefix == settings.prefixes.source).then_some(previous)
    }

    /// Returns whether `found` has this value.
    pub(super) fn is_in(&self, found: Option<&KeyValue>) -> bool {
        found.and_then(MirrorCheckpoint::decode).as_ref() == Some(self)
    }

    fn encode(&self) -> Bytes {
        serde_json::to_vec(self).expect("a checkpoint has only strings and numbers").into()
    }
}

impl HeldCheckpoint {
    /// Prepares the first checkpoint of this run, which [`HeldCheckpoint::claim`] writes.
    pub(super) fn new(settings: &MirrorSettings) -> HeldCheckpoint {
        // The leases of another source get no new life, so they must not count as this mirror's.
        let previous = MirrorCheckpoint::previous(settings)
            .filter(|previous| previous.source_id == settings.source_id);
        let current = MirrorCheckpoint {
            source_id: settings.source_id,
            source_prefix: settings.prefixes.source.clone(),
            source_revision: previous.as_ref().map_or(0, |previous| previous.source_revision),
            salt: previous.map_or(settings.run, |previous| previous.salt),
            run: settings.run,
            sequence: 0,
            ended: false,
        };

        let claimed = |pair: &KeyValue| pair.version.cast_unsigned() + CLAIM_VERSION_STEP;
        let min_version = settings.previous.as_ref().map_or(1, claimed);
        HeldCheckpoint {
            key: settings.prefixes.checkpoint_key(),
            current,
            min_version,
            last_sequence: 0,
        }
    }

    /// Returns the transaction that creates the checkpoint, or takes it over. Its response has the
    /// checkpoint from before, in either branch.
    pub(super) fn claim(&self) -> TxnRequest {
        let put = PutRequest::new(&self.key, self.current.encode()).with_version(self.min_version);
        let mut request = TxnRequest::new();

        // A target that has gone back since the checkpoint was read lacks keys that it records.
        if let Some(older_version) = self.min_version.checked_sub(CLAIM_VERSION_STEP + 1) {
            request = request.when(Compare::version(&self.key).greater_than(older_version));
        }
        request
            .when(Compare::version(&self.key).less_than(self.min_version))
            .then(RangeRequest::new(&self.key))
            .then(put)
            .otherwise(RangeRequest::new(&self.key))
    }

    /// Returns a value that no other transaction of this run has.
    pub(super) fn successor(&mut self, source_revision: u64, ended: bool) -> MirrorCheckpoint {
        self.last_sequence += 1;
        let sequence = self.last_sequence;
        MirrorCheckpoint { source_revision, sequence, ended, ..self.current.clone() }
    }

    /// Returns a transaction that makes `writes` and puts `next`, if the checkpoint is as expected
    /// and all `guards` hold. If the checkpoint is not, the response has it.
    pub(super) fn fenced_txn(
        &self,
        next: &MirrorCheckpoint,
        guards: &[Compare],
        mut writes: Vec<RequestOp>,
    ) -> TxnRequest {
        writes.push(PutRequest::new(&self.key, next.encode()).into());
        TxnRequest::new()
            .when(Compare::value(&self.key).equals(self.current.encode()))
            .when(Compare::version(&self.key).greater_than(self.min_version - 1))
            .then(chained_txn(guards, &writes))
            .otherwise(RangeRequest::new(&self.key))
    }

    /// Counts a transaction that was applied. It has put `next`, or the same value if that is
    /// `None`.
    pub(super) fn record_applied(&mut self, next: Option<MirrorCheckpoint>) {
        self.min_version += 1;
        if let Some(next) = next {
            self.current = next;
        }
    }

    /// Fails unless `found` is the expected checkpoint. No transaction may be in flight.
    pub(super) fn check(&self, found: Option<&KeyValue>) -> Result<(), CliError> {
        let version = found.map_or(0, |pair| pair.version.cast_unsigned());
        (self.current.is_in(found) && version >= self.min_version).ok_or_else(|| self.error(found))
    }

    /// Explains why the target has `found` instead of the expected checkpoint.
    pub(super) fn error(&self, found: Option<&KeyValue>) -> CliError {
        let key = quote(&self.key);
        let is_newer = |pair: &&KeyValue| pair.version.cast_unsigned() >= self.min_version;
        match found.filter(is_newer).and_then(MirrorCheckpoint::decode) {
            Some(other) if other.run != self.current.run => {
                failed!("another mirror has taken over the checkpoint {key}; let only one run")
            }
            _ => failed!(
                "the target has lost data, or another client has changed the checkpoint {key}; \
                 check the target, and start the mirror again"
            ),
        }
    }
}

/// Returns the checkpoint that a transaction has read.
pub(super) fn checkpoint_in(response: &TxnResponse) -> Option<&KeyValue> {
    response.pairs().next()
}

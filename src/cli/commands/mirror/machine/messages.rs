//! Defines the inputs and the actions that connect the mirror's state machine with its driver.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mokv_client::etcdserverpb::TxnResponse;
use mokv_client::{Error, Event, KeyValue, TxnRequest};

use crate::cli::exit::CliError;
use crate::cli::quoting::quote;

/// The maximum number of keys of one kind that are printed.
const MAX_PRINTED_KEYS: usize = 20;

/// An effect that the driver must execute.
#[derive(Debug)]
pub(crate) enum MirrorAction {
    /// Starts a call, concurrently with all others.
    Call(MirrorCall),
    /// Replaces the one open stream, or closes it. The old stream delivers no further input.
    Read(Option<MirrorStream>),
    Note(String),
    Warn(String),
    Exit(Result<(), CliError>),
}

/// A request to one of the clusters. The driver repeats each call during an outage, except a
/// [`MirrorCall::Write`].
#[derive(Debug)]
pub(crate) enum MirrorCall {
    /// Reads the source's id and revision, for [`MirrorInput::SourceProbed`].
    ProbeSource,
    /// Asks whether the source has lost keys in a rollback, for [`MirrorInput::SourceChecked`].
    CheckSource(RollbackQuery),
    /// Fails the command if another mirror conflicts with this one. It has no input of its own.
    CheckOtherMirrors,
    /// Reads the checkpoint, for [`MirrorInput::CheckpointRead`].
    ReadCheckpoint,
    /// Finds those of the target's revisions that have put the checkpoint, as far as its history
    /// has them, for [`MirrorInput::OwnRevisionsFound`].
    FindOwnRevisions(BTreeSet<u64>),
    /// Writes only the checkpoint, for [`MirrorInput::CheckpointWritten`].
    WriteCheckpoint(TxnRequest),
    /// Sends a transaction once, for [`MirrorInput::Written`].
    Write { batch: u64, request: TxnRequest },
    /// Reads `keys` in the target, and the history of the missing ones. Afterwards looks up
    /// `leases` there, for [`MirrorInput::Inspected`].
    Inspect { batch: u64, keys: Vec<Bytes>, with_values: bool, leases: Vec<i64> },
    /// Grants leases in the target with the TTLs that they have in the source, for
    /// [`MirrorInput::Granted`]. It renews a lease that exists already.
    Grant(Vec<MirroredLease>),
    /// Renews leases in the target, for [`MirrorInput::LeasesChecked`].
    Renew(Vec<i64>),
    /// Looks up leases in the target without renewing them, for [`MirrorInput::LeasesChecked`].
    LookUpLeases(Vec<i64>),
}

/// The ids of a lease in the source, and of its copy in the target.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MirroredLease {
    pub(crate) source_id: i64,
    pub(crate) id: i64,
}

/// The facts that the client's rule for a rolled-back cluster needs.
#[derive(Debug)]
pub(crate) struct RollbackQuery {
    /// The id of the cluster that had the keys.
    pub(crate) cluster_id: u64,
    /// A revision that this cluster has reached.
    pub(crate) reached_revision: u64,
    /// Keys of the source without a lease, each with a revision at which it existed.
    pub(crate) keys: Vec<(Bytes, u64)>,
}

/// A read that delivers several inputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MirrorStream {
    /// The pages of the target's current keys.
    TargetKeys { with_values: bool },
    /// The pages of the source's keys at `revision`, or of its current keys if that is 0.
    SourceKeys { revision: u64 },
    /// The source's changes after a revision, up to now.
    History { after: u64 },
    /// The source's changes after a revision, without an end.
    Watch { after: u64 },
}

/// An event for the state machine.
#[derive(Debug)]
pub(crate) enum MirrorInput {
    /// Time has passed.
    Tick,
    /// The operator has asked the mirror to finish.
    Stop,

    /// The next keys of a list, and the number of all its keys.
    Page {
        pairs: Vec<KeyValue>,
        total: u64,
    },
    /// The events of whole revisions. The stream has delivered all changes up to `revision`.
    Changes {
        events: Vec<Event>,
        revision: u64,
    },
    /// A list or a history is complete at this revision.
    StreamEnded(u64),
    /// The stream cannot continue, because its cluster was compacted or rolled back.
    StreamLost,
    /// The source denies the history. An old etcd gives it only to a user who may read all keys.
    HistoryDenied,

    SourceProbed(ClusterPosition),
    /// The number of the queried keys that the source has lost in a rollback.
    SourceChecked {
        position: ClusterPosition,
        lost_count: usize,
    },
    CheckpointRead(Option<KeyValue>),
    OwnRevisionsFound(BTreeSet<u64>),
    CheckpointWritten(TxnResponse),
    Written {
        batch: u64,
        result: Result<TxnResponse, Error>,
    },
    /// The inspected keys, and the inspected leases that do not exist.
    Inspected {
        batch: u64,
        keys: BTreeMap<Bytes, InspectedKey>,
        ended_leases: Vec<i64>,
    },
    /// Lease ids, each with its TTL in milliseconds.
    Granted(Vec<(i64, u64)>),
    /// Lease ids, each with its TTL in milliseconds, or `None` if it has ended.
    LeasesChecked(Vec<(i64, Option<u64>)>),
}

/// The state of a key in the target.
#[derive(Debug)]
pub(crate) enum InspectedKey {
    Present(KeyValue),
    /// The key's last version had a lease that has ended.
    Expired,
    /// The key's last version had this lease, which still exists, or 0.
    Deleted {
        lease: i64,
    },
    /// The history has no version of the key.
    Missing,
}

/// The id and the current revision of a cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClusterPosition {
    pub(crate) id: u64,
    pub(crate) revision: u64,
}

/// The time of the current input, and the actions that it has caused so far.
pub(super) struct MirrorOutbox {
    pub(super) now_ms: u64,
    pub(super) actions: Vec<MirrorAction>,
}

/// The number of some keys, and the quoted names of the first ones.
#[derive(Default)]
pub(super) struct PrintedKeys {
    pub(super) count: usize,
    names: Vec<String>,
}

impl InspectedKey {
    /// Combines a read of the key, the lease that it had before its last delete, and a later lookup
    /// of that lease.
    pub(crate) fn new(
        pair: Option<KeyValue>,
        last_lease: Option<i64>,
        ended_leases: &[i64],
    ) -> InspectedKey {
        match (pair, last_lease) {
            (Some(pair), _) => InspectedKey::Present(pair),
            (None, Some(lease)) if ended_leases.contains(&lease) => InspectedKey::Expired,
            (None, Some(lease)) => InspectedKey::Deleted { lease },
            (None, None) => InspectedKey::Missing,
        }
    }
}

impl PrintedKeys {
    pub(super) fn of<'a>(keys: impl IntoIterator<Item = &'a [u8]>) -> PrintedKeys {
        let mut printed = PrintedKeys::default();
        keys.into_iter().for_each(|key| printed.add(key));
        printed
    }

    pub(super) fn add(&mut self, key: &[u8]) {
        self.count += 1;
        if self.count <= MAX_PRINTED_KEYS {
            self.names.push(quote(key));
        }
    }
}

impl MirrorOutbox {
    pub(super) fn call(&mut self, call: MirrorCall) {
        self.actions.push(MirrorAction::Call(call));
    }

    pub(super) fn read(&mut self, stream: Option<MirrorStream>) {
        self.actions.push(MirrorAction::Read(stream));
    }

    pub(super) fn note(&mut self, text: impl Into<String>) {
        self.actions.push(MirrorAction::Note(text.into()));
    }

    /// Prints the first of `keys`, each on a line that starts with `label`.
    pub(super) fn name_keys(&mut self, label: &str, keys: &PrintedKeys) {
        keys.names.iter().for_each(|name| self.note(format!("{label}: {name}")));
        if keys.count > keys.names.len() {
            self.note(format!("{label}: {} more keys", keys.count - keys.names.len()));
        }
    }

    pub(super) fn warn(&mut self, text: String) {
        self.actions.push(MirrorAction::Warn(text));
    }
}

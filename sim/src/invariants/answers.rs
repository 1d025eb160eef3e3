//! Each request is answered at most once, only by the server that received it, and truthfully: a
//! write with the result that a [model](crate::model) of the store has for its command, and a read
//! from a store with all that was committed before.
//!
//! This finds false answers that no client would notice, because no other request shows them.

use std::collections::BTreeMap;

use prost::Message;

use crate::history::Return;
use crate::model::Model;
use crate::workload::RequestId;
use mokv::proto::etcdserverpb::{RangeRequest, RangeResponse};
use mokv::store::{Applied, StoreError};
use mokv::types::{Command, Entry, Index, NodeId, Revision};

/// Unanswered requests, by server, and the results of all committed commands.
#[derive(Debug, Default)]
pub(super) struct Answers {
    open: BTreeMap<NodeId, BTreeMap<RequestId, Asked>>,
    model: Model,
    /// The commands that changed single keys, by revision.
    changes: BTreeMap<Revision, Command>,
    /// The revision of the upgrade, which no client sent.
    upgrade: Option<Revision>,
    /// The results of transactions, by their encoding. Each is sent once.
    txns: BTreeMap<Vec<u8>, Applied>,
}

/// A request, when a server received it.
#[derive(Debug)]
struct Asked {
    /// `None` for a read.
    command: Option<Command>,
    /// The last entry that any server had applied, and the revision of the store after it.
    committed: (Index, Revision),
}

impl Answers {
    /// Returns the revision after all committed commands.
    pub(super) fn revision(&self) -> Revision {
        self.model.revision()
    }

    /// Applies the commands of an entry to the model, when a server is the first to apply it.
    pub(super) fn commits(&mut self, entry: &Entry) -> Result<(), String> {
        for command in entry.commands().map_while(Result::ok) {
            let before = self.model.revision();
            let applied = self.model.apply(&command);
            match command {
                Command::Txn(request)
                    if self.txns.insert(request.encode_to_vec(), applied.clone()).is_some() =>
                {
                    return Err(format!("a transaction is applied twice: {request:?}"));
                }
                Command::Set { .. } | Command::Delete { .. } if applied.revision > before => {
                    self.changes.insert(applied.revision, command);
                }
                Command::Upgrade(_) if applied.revision > before => {
                    self.upgrade = Some(applied.revision);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns the revision of the cluster's upgrade.
    pub(super) fn upgrade(&self) -> Option<Revision> {
        self.upgrade
    }

    pub(super) fn asks(
        &mut self,
        id: NodeId,
        request: RequestId,
        command: Option<Command>,
        committed: Index,
    ) {
        let committed = (committed, self.model.revision());
        self.open.entry(id).or_default().insert(request, Asked { command, committed });
    }

    /// Checks the result of a write.
    pub(super) fn writes(
        &self,
        id: NodeId,
        request: RequestId,
        applied: &Applied,
    ) -> Result<(), String> {
        let asked = self.open.get(&id).and_then(|open| open.get(&request));
        if let Some(Asked { command: Some(Command::Txn(txn)), .. }) = asked {
            let expected = self.txns.get(&txn.encode_to_vec());
            if expected != Some(applied) {
                return Err(format!("{id} answers {txn:?} with {applied:?}, not {expected:?}"));
            }
        }
        Ok(())
    }

    /// Checks the response to a range read of a server whose store has this revision.
    pub(super) fn reads_range(
        &self,
        id: NodeId,
        request: RequestId,
        range: &RangeRequest,
        response: &Result<RangeResponse, StoreError>,
        revision: Revision,
    ) -> Result<(), String> {
        let header = response.as_ref().ok().and_then(|response| response.header);
        let at = header.map_or(revision.0.cast_signed(), |header| header.revision);
        let asked = self.open.get(&id).and_then(|open| open.get(&request));
        if asked.is_some_and(|asked| at < asked.committed.1.0.cast_signed()) {
            return Err(format!("{id} reads a range at revision {at}, which is too old"));
        }
        self.model.check_range(range, response, at).map_err(|what| format!("{id}: {what}"))
    }

    /// Checks an answer of `id`, whose store has all entries up to `applied`.
    pub(super) fn answers(
        &mut self,
        id: NodeId,
        request: RequestId,
        answer: &Return,
        applied: Index,
    ) -> Result<(), String> {
        let number = request.0;
        let Some(asked) = self.open.get_mut(&id).and_then(|open| open.remove(&request)) else {
            return Err(format!("{id} answers request {number} twice, or never received it"));
        };
        let is_single = matches!(asked.command, Some(Command::Set { .. } | Command::Delete { .. }));
        match answer {
            Return::Written(revision) if is_single => {
                let committed = self.changes.get(revision);
                if committed.is_none() || committed != asked.command.as_ref() {
                    let detail = "which is the revision of another write, or of none";
                    return Err(format!("{id} answers write {number} with {revision}, {detail}"));
                }
            }
            // The leader answers the deletes of a member whose log is full.
            Return::Read(_) | Return::Listed(_)
                if asked.command.is_none() && applied < asked.committed.0 =>
            {
                let committed = asked.committed.0;
                return Err(format!(
                    "{id} answers read {number} from entry {applied}; {committed} was committed before"
                ));
            }
            _ => {}
        }
        Ok(())
    }

    /// Drops the open requests of a process that ended.
    pub(super) fn forget(&mut self, id: NodeId) {
        self.open.remove(&id);
    }
}

//! Tracks the configurations in each server's log. A configuration is in force once it is appended,
//! and until it is truncated (Raft §6).

use std::collections::BTreeMap;

use super::overlap;
use mokv::types::{Configuration, Entry, EntryKind, Index, NodeId, SnapshotMeta};

/// For each server, the configurations in its log by index. The first may come from a snapshot.
#[derive(Clone, Debug, Default)]
pub(super) struct LoggedConfigurations {
    logs: BTreeMap<NodeId, BTreeMap<Index, Configuration>>,
}

impl LoggedConfigurations {
    /// Replaces the log of `id` by `snapshot` and `entries`.
    pub(super) fn reset(&mut self, id: NodeId, snapshot: &SnapshotMeta, entries: &[Entry]) {
        let mut log = BTreeMap::from([(snapshot.index, snapshot.configuration.clone())]);
        for entry in entries.iter().filter(|entry| entry.kind() == EntryKind::Configuration) {
            log.insert(entry.index(), decode(entry));
        }
        self.logs.insert(id, log);
    }

    /// Removes the log of `id`.
    pub(super) fn forget(&mut self, id: NodeId) {
        self.logs.remove(&id);
    }

    /// Removes the configurations of `id` at and after `from`.
    pub(super) fn truncate(&mut self, id: NodeId, from: Index) {
        self.logs.entry(id).or_default().retain(|index, _| *index < from);
    }

    /// Appends a configuration to the log of `id`. Fails if one of its majorities can be disjoint
    /// from a majority of the previous configuration.
    pub(super) fn append(&mut self, id: NodeId, entry: &Entry) -> Result<(), String> {
        let log = self.logs.entry(id).or_default();
        let next = decode(entry);
        let before = log.last_key_value().map(|(_, before)| before.clone());
        log.insert(entry.index(), next.clone());
        before.map_or(Ok(()), |before| overlap::check(&before, &next))
    }

    /// Checks that server `id`, which uses the configuration at `index`, uses the last one in its
    /// log, committed or not.
    pub(super) fn check_in_force(&self, id: NodeId, index: Index) -> Result<(), String> {
        let last = self.logs.get(&id).and_then(|log| log.last_key_value());
        match last {
            Some((last, _)) if *last != index => {
                Err(format!("{id} uses the configuration at {index}; its log has one at {last}"))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the number of configurations in the log of `id` after `commit`.
    pub(super) fn uncommitted_count(&self, id: NodeId, commit: Index) -> usize {
        self.logs.get(&id).map_or(0, |log| log.range(commit.next()..).count())
    }

    /// Returns the distinct configurations at or after `index` in any server's log.
    pub(super) fn since(&self, index: Index) -> Vec<Configuration> {
        let mut found: Vec<Configuration> = Vec::new();
        for configuration in
            self.logs.values().flat_map(|log| log.range(index..)).map(|(_, logged)| logged)
        {
            if !found.contains(configuration) && !configuration.voters.is_empty() {
                found.push(configuration.clone());
            }
        }
        found
    }

    /// Returns `configuration`, and each configuration that directly precedes or follows it in any
    /// server's log.
    pub(super) fn around(&self, configuration: &Configuration) -> Vec<Configuration> {
        let mut found = vec![configuration.clone()];
        for log in self.logs.values() {
            let list: Vec<&Configuration> = log.values().collect();
            for pair in list.windows(2) {
                let [before, after] = [pair[0], pair[1]];
                if before == configuration && !found.contains(after) {
                    found.push(after.clone());
                } else if after == configuration && !found.contains(before) {
                    found.push(before.clone());
                }
            }
        }
        found
    }
}

fn decode(entry: &Entry) -> Configuration {
    Configuration::decode(entry.body()).expect("what a server writes passed its checks")
}

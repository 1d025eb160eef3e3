//! There is only one cluster. A server that lost its disk never creates a second one while the
//! first can be reached, even if it may bootstrap. A data directory that has belonged to a cluster
//! never founds another, alone or with others, whatever can be reached.

use std::collections::{BTreeMap, BTreeSet};

use mokv::types::{ClusterId, Configuration, Entry, NodeId};

/// The cluster, and the data directories that have belonged to it.
#[derive(Debug, Default)]
pub(super) struct OneCluster {
    /// The first server that joined a cluster, and this cluster.
    first: Option<(NodeId, ClusterId)>,
    /// The data directory of each server.
    directories: BTreeMap<NodeId, Directory>,
    /// The directories of all servers that joined a cluster.
    used: BTreeSet<Directory>,
}

/// A data directory: the number of its machine, and how many disks that machine lost before.
pub(crate) type Directory = (usize, u32);

impl OneCluster {
    pub(super) fn exists(&self) -> bool {
        self.first.is_some()
    }

    pub(super) fn uses(&mut self, id: NodeId, directory: Directory) {
        self.directories.insert(id, directory);
    }

    /// Checks the founders that the first entry of a new cluster names.
    pub(super) fn founds(&self, first: &Entry) -> Result<(), String> {
        let founders = Configuration::decode(first.body()).expect("it is a configuration").voters;
        let is_used =
            |id: &&NodeId| self.directories.get(id).is_some_and(|it| self.used.contains(it));
        match founders.iter().find(is_used) {
            Some(id) => Err(format!("{id} founds a cluster in a directory that has had one")),
            None => Ok(()),
        }
    }

    pub(super) fn enters(&mut self, id: NodeId, cluster: ClusterId) -> Result<(), String> {
        self.used.extend(self.directories.get(&id));
        let (first, known) = *self.first.get_or_insert((id, cluster));
        if known == cluster {
            Ok(())
        } else {
            Err(format!("{id} joined {cluster}, but {first} joined {known}"))
        }
    }
}

//! Makes one cluster of the servers that were restored from one backup.
//!
//! Each has a whole cluster of one member on its disk, and the file `restored`. While that exists, the
//! server does not start: it chooses with the others whose copy counts (`replica/membership/founding.rs`). That one
//! removes the file. The others discard their data, and join it.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::disk::StdDisk;
use super::inquiry::{Inquirer, Inquiry};
use super::{ServeError, cannot_open, decommission, fail_stop, marks};
use crate::replica::{Choice, Electorate, Founding, Seeds};
use crate::storage::remains;
use crate::types::{NodeId, Pledge, Standing};

/// The bytes of a backup that a slow server loads in a millisecond. It does not answer meanwhile.
const LOADED_BYTES_PER_MS: u64 = 20 << 10;
/// The interval between two reports that the server waits.
const REPORT_INTERVAL_MS: u64 = 15_000;

/// The contents of the file. Its keys are a format on disk.
#[derive(Default, Deserialize, Serialize)]
pub(super) struct Restored {
    /// The server whose data it describes.
    pub(super) node: u64,
    /// A hash of what was restored.
    pub(super) origin: u64,
    /// The size of the backup.
    pub(super) bytes: u64,
    /// The number of members that the restore has named, or 0.
    pub(super) listed: usize,
    /// The peer addresses of the others of these.
    pub(super) others: Vec<String>,
    pub(super) pledge: Option<(u64, u64)>,
}

impl Restored {
    pub(super) fn write(&self, dir: &Path) -> io::Result<()> {
        marks::replace(dir, marks::RESTORED, |file| Ok(serde_json::to_writer(file, self)?))
    }
}

/// Blocks until a restored server knows its cluster. If that is another server's, discards the data and
/// returns the address of that server.
pub(super) fn settle(inquirer: &Inquirer<'_>) -> Result<Option<String>, ServeError> {
    let (settings, dir) = (inquirer.settings, &inquirer.settings.data_dir);
    let path = dir.join(marks::RESTORED);
    let restored: Restored = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        bytes => serde_json::from_slice(&bytes.map_err(cannot_open)?).map_err(|error| {
            format!(
                "{} is damaged: {error}; restore the backup again, in an empty directory",
                path.display()
            )
        })?,
    };
    let (node, mut home) = (NodeId(restored.node), None);
    if remains(&StdDisk::new(dir))?.node == Some(node) {
        let (name, peer_addr) = (settings.node_name.clone(), settings.bind_addr.clone());
        let own = Standing {
            node: node.0,
            name,
            peer_addr,
            origin: restored.origin,
            may_create: true,
            ..Standing::default()
        };
        let wait_ms = Founding::WAIT_MS + restored.bytes / LOADED_BYTES_PER_MS;
        let pledge = restored.pledge.map(|(node, name)| Pledge { node: NodeId(node), name });
        let founding = Founding::new(own, Electorate { listed: restored.listed, wait_ms }, pledge);
        let choosing = Choosing {
            founding,
            restored,
            dir: dir.as_path().into(),
            report_at_ms: wait_ms + 1_000,
        };
        if let Choice::Join(cluster, addr) = inquirer.run(node, choosing)? {
            tracing::info!(%cluster, addr, "another server has restored the same backup; joining it");
            decommission::set_aside(dir, node).and_then(fs::remove_dir_all).map_err(cannot_open)?;
            home = Some(addr);
        }
    }
    marks::remove(dir, marks::RESTORED).map_err(cannot_open)?;
    Ok(home)
}

struct Choosing {
    founding: Founding,
    restored: Restored,
    dir: Box<Path>,
    report_at_ms: u64,
}

impl Inquiry for Choosing {
    type Outcome = Choice;

    const INTERVAL_MS: u64 = 20;

    fn names(&self) -> Vec<String> {
        [self.restored.others.clone(), self.founding.learned()].concat()
    }

    fn requests(&mut self, found: &Seeds, now_ms: u64) -> Vec<(String, Bytes)> {
        self.founding.questions(found, now_ms)
    }

    fn replied(&mut self, from: &str, reply: Option<Bytes>, now_ms: u64) {
        self.founding.answered(from, reply.and_then(|reply| Standing::from_bytes(&reply)), now_ms);
    }

    fn outcome(&mut self, now_ms: u64) -> Option<Choice> {
        if now_ms >= self.report_at_ms {
            self.report_at_ms = now_ms + REPORT_INTERVAL_MS;
            match self.founding.stranger() {
                Some(name) => tracing::error!(
                    name,
                    "waiting: another server has the data of another backup; restore the same one on \
                     all, or stop that server"
                ),
                None => tracing::warn!(
                    others = ?self.names(),
                    "waiting for a majority of the members that this backup was restored for"
                ),
            }
        }
        self.founding.choose(now_ms)
    }

    fn asked(&mut self, request: &[u8], now_ms: u64) -> Option<Bytes> {
        let (answer, pledge) = self.founding.answer(&Standing::from_bytes(request)?, true, now_ms);
        if let Some(Pledge { node, name }) = pledge {
            self.restored.pledge = Some((node.0, name));
            self.restored.write(&self.dir).unwrap_or_else(|error| fail_stop::disk_failed(&error));
            self.founding.stored();
        }
        Some(answer)
    }
}

//! `force-new-cluster`: makes the data of this member that of a new cluster, without the other members.
//!
//! ```text
//!   ask the others ──> save `forced.mokv` ──> set the files aside ──> restore ──> remove `forced.mokv`
//! ```
//!
//! A start that finds that file repeats the last three steps. The new cluster has a new id, so the former
//! members cannot join it with their logs.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::disk::StdDisk;
use super::inquiry::{Inquirer, Inquiry};
use super::{ServeError, Settings, backup, decommission, marks};
use crate::replica::Seeds;
use crate::storage::{Remains, remains};
use crate::types::Standing;

const BACKUP: &str = "forced.mokv";
/// The time for which the other members are watched, if some answer. They may be electing a leader.
const WATCH_MS: u64 = 3_000;

/// Acts on the setting, once until a start without it.
pub(super) fn apply(inquirer: &Inquirer<'_>) -> Result<(), ServeError> {
    let (settings, dir) = (inquirer.settings, &inquirer.settings.data_dir);
    if !dir.join(BACKUP).exists() && settings.force_new_cluster {
        if dir.join(marks::FORCED).exists() {
            tracing::warn!(
                "force-new-cluster has acted at an earlier start, and is ignored; remove it"
            );
            return Ok(());
        }
        save(inquirer)?;
    }
    if dir.join(BACKUP).exists() {
        replace(settings)
            .map_err(|error| format!("force-new-cluster: {error}; the data is in {BACKUP}"))?;
    }
    if settings.force_new_cluster {
        marks::set(dir, marks::FORCED)?
    } else {
        marks::remove(dir, marks::FORCED)?
    }
    Ok(marks::remove(dir, BACKUP)?)
}

/// Saves the data, unless there is none or its cluster still works.
fn save(inquirer: &Inquirer<'_>) -> Result<(), ServeError> {
    let dir = &inquirer.settings.data_dir;
    let Remains { node: Some(node), cluster: Some(Some(cluster)), configuration, .. } =
        remains(&StdDisk::new(dir))?
    else {
        return Ok(());
    };
    let others = configuration.members.into_iter().filter(|(id, _)| *id != node);
    let watching = Watching {
        own: Standing { node: node.0, cluster: cluster.0, ..Standing::default() },
        members: others.map(|(_, member)| member.peer_addr).collect(),
        answers: BTreeMap::new(),
    };
    if let Some(name) = inquirer.run(node, watching)? {
        return Err(format!(
            "force-new-cluster: the member {name:?} has a leader, so the cluster works without this \
             server; remove the setting, or stop the other members"
        )
        .into());
    }
    marks::replace(dir, BACKUP, |file| backup::copy_locked(dir, file))
        .map_err(|error| format!("force-new-cluster: {error}; nothing was changed").into())
}

fn replace(settings: &Settings) -> Result<(), ServeError> {
    let dir = &settings.data_dir;
    let (saved, old) =
        (backup::verify(&dir.join(BACKUP), false, &|_, _, _| {})?, remains(&StdDisk::new(dir))?);
    if let (Some(node), Some(Some(cluster))) = (old.node, old.cluster)
        && cluster.to_string() == saved.summary.cluster
    {
        let archive = decommission::set_aside(dir, node)?;
        tracing::info!(archive = %archive.display(), "set the files of the former cluster aside");
    }
    let revision = saved.summary.revision;
    backup::restore_alone(settings, saved)?;
    tracing::warn!(
        revision,
        "forced a new cluster; add the other members again, with empty data directories"
    );
    Ok(())
}

/// Asks the other members whether they have a leader.
struct Watching {
    own: Standing,
    members: Vec<String>,
    /// By address: `None` until the first exchange has ended, then the last answer of a member.
    answers: BTreeMap<String, Option<Option<Standing>>>,
}

impl Inquiry for Watching {
    /// The name of a member that has a leader.
    type Outcome = Option<String>;

    const INTERVAL_MS: u64 = 250;

    fn names(&self) -> Vec<String> {
        self.members.clone()
    }

    fn requests(&mut self, found: &Seeds, _: u64) -> Vec<(String, Bytes)> {
        found
            .addrs()
            .into_iter()
            .for_each(|addr| _ = self.answers.entry(addr.clone()).or_default());
        self.answers.keys().map(|addr| (addr.clone(), self.own.to_bytes())).collect()
    }

    fn replied(&mut self, from: &str, reply: Option<Bytes>, _: u64) {
        let answer = reply.and_then(|reply| Standing::from_bytes(&reply));
        let is_member = |it: &Standing| it.cluster == self.own.cluster;
        self.answers.insert(from.to_owned(), Some(answer.filter(is_member)));
    }

    fn outcome(&mut self, now_ms: u64) -> Option<Option<String>> {
        let are_gone = self.answers.values().all(|answer| *answer == Some(None));
        let led = self.answers.values().flatten().flatten().find(|answer| answer.has_leader);
        (are_gone || now_ms >= WATCH_MS).then(|| led.map(|answer| answer.name.clone()))
    }
}

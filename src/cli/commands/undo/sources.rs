//! Reads the data from which `mokv undo` plans its writes: the old versions of the keys, from the
//! cluster's history, a backup or an archive, and their current versions.
//!
//! The *undo range* is the revisions to revert. It begins after the *base* revision, to which the
//! keys return. The *scan* collects three things for each key: its version at the base, its later
//! changes, and its current version. An *archive* holds backups and a log of changes, and a
//! *timeline* is the history of one cluster in it.
//!
//! etcd sends each revision as one message, which needs memory in addition to the old values: about
//! 70 MB for a delete of 600,000 small keys.

use std::collections::BTreeSet;

use mokv_client::{Client, Event, KeyValue, Keys, Past, RangeRequest, WatchCreateRequest};

use super::args::UndoArgs;
use crate::backup::archive::ResolvedPoint;
use crate::backup::undo::{self, UndoRange, UndoScan, UndoTooLarge};
use crate::cli::archive::{ArchiveHandle, ArchiveListing, for_client};
use crate::cli::exit::{CliError, failed, warning};
use crate::cli::history_source::{
    ArchiveHistoryItem, HistorySource, OpenedBackup, PointInTimeSourceArgs, for_each_archived,
    max_held_bytes, revision_of,
};
use crate::cli::output::key_progress_bar;

impl From<UndoTooLarge> for CliError {
    fn from(error: UndoTooLarge) -> CliError {
        CliError::Failed(error.to_string())
    }
}

/// Collects what `mokv undo` needs to compute its writes, for the keys with the prefix: their
/// versions before the revisions to undo, and their current versions. The old versions come from
/// the cluster's history, or from the backup or archive in `--from`.
pub(super) async fn scan_keys(client: &Client, args: &UndoArgs) -> Result<UndoScan, CliError> {
    let prefix = args.prefix();
    // Call the cluster first, so that a wrong endpoint or user fails before a large file is read.
    let present = client.range(RangeRequest::new(Keys::prefix(prefix)).count_only()).await?;
    let current_revision = present.revision();
    let cluster_id = present.header.unwrap_or_default().cluster_id;

    let (mut scan, scanned_until) = match args.state.source.open()? {
        HistorySource::Cluster => return scan_history(client, args, current_revision).await,
        HistorySource::Backup(mut opened) => scan_backup(&mut opened, args, current_revision)?,
        HistorySource::Archive(archive) => scan_archive(&archive, args, cluster_id)?,
    };

    // Read the keys' current versions from the cluster. If the backup or archive has shown which
    // keys the undone revisions changed, read only from the first to the last of those. Otherwise
    // read the whole prefix.
    let keys = match scan.bounds() {
        Some((first, last)) => Keys::between(first, [&last[..], &[0]].concat()),
        None if scan.is_empty() => return Ok(scan),
        None => Keys::prefix(prefix),
    };
    let mut pages = client.pages(RangeRequest::new(keys.clone()));
    let bar = key_progress_bar(Some(0));
    while let Some(page) = pages.next().await? {
        bar.set_length(pages.total());
        bar.inc(page.len() as u64);
        page.iter().try_for_each(|pair| scan.add_present(change_of(pair)))?;
    }
    bar.finish_and_clear();

    if let Some(until) = scan.range.until {
        // A key that is missing now may have been deleted on purpose after `until`, the last
        // revision to undo. Read the later deletes from the cluster's history, so that the undo
        // does not bring such a key back.
        let request = WatchCreateRequest::new(keys).deletes_only();
        let mut history =
            client.history(request.start_revision(scanned_until.max(until) + 1)).await?;
        while let Some(step) = history.next_kept().await? {
            if let Past::Events(events) = step {
                let mut deletes = events.iter().filter_map(|event| event.kv.as_ref());
                deletes.try_for_each(|delete| scan.add_change(change_of(delete)))?;
            }
        }
    }
    Ok(scan)
}

/// Collects the old and the current versions of the changed keys from the cluster's own history,
/// starting at the first revision to undo. One watch with `prev_kv` yields both: a key's first
/// event has the version to restore, and its last event has the current one.
async fn scan_history(
    client: &Client,
    args: &UndoArgs,
    current_revision: u64,
) -> Result<UndoScan, CliError> {
    let range = args.undo_range(None, revision_of)?;
    check_revision_exists(range.until.unwrap_or(range.base), current_revision)?;
    let mut scan = UndoScan::new(range, true, max_held_bytes());
    let bar = key_progress_bar(None);
    let compacted_error = |first: Option<u64>| {
        let nearest =
            first.map_or_default(|oldest| format!(", and its history begins at {oldest}"));
        failed!(
            "the cluster has compacted revision {}{nearest}; give an archive or a backup in --from",
            range.base
        )
    };
    // An event that modifies an existing key but has no `prev_kv` normally means that the old
    // version was compacted, so the undo must fail. The exception is a key that one transaction
    // creates and then deletes. To recognize that, `created` holds the keys that were created in
    // `revision`, the revision being read.
    let mut revision = 0;
    let mut created = BTreeSet::new();
    let mut add = |Event { kv, prev_kv, .. }| {
        let change = kv.unwrap_or_default();
        if revision != change.revision() {
            revision = change.revision();
            created.clear();
        }

        scan.add_change(change_of(&change))?;
        match prev_kv {
            Some(previous) if previous.revision() <= range.base => {
                scan.add_before(change_of(&previous))?
            }
            None if change.create_revision == change.mod_revision => {
                _ = created.insert(change.key.clone())
            }
            None if !created.contains(&change.key) => {
                return Err(compacted_error(Some(change.revision())));
            }
            _ => {}
        }
        bar.inc(1);
        Ok(scan.add_present(change_of(&change))?)
    };

    let keys = Keys::prefix(args.prefix());
    let request = WatchCreateRequest::new(keys.clone()).start_revision(range.base + 1);
    let mut history = client.history(request.with_previous()).await?;
    while let Some(step) = history.next_kept().await? {
        match step {
            Past::Events(events) => events.into_iter().try_for_each(&mut add)?,
            Past::Compacted { base } => return Err(compacted_error(Some(base))),
        }
    }
    bar.finish_and_clear();

    // Check that `range.base`, the revision that the keys return to, is not compacted. The watch
    // above started one revision later. If exactly that one was the compacted revision, the watch
    // succeeded but silently missed its deletes.
    match client.range(RangeRequest::new(keys).at_revision(range.base).count_only()).await {
        Err(error) if error.is_compacted() => Err(compacted_error(None)),
        checked => Ok(checked.map(|_| scan)?),
    }
}

/// Reads from a backup the versions that the keys had before the revisions to undo. If the backup
/// also covers those revisions, reads all its later changes too. Returns the collected versions, to
/// which the caller adds the current ones, and the last revision whose changes were read, or 0 if
/// none were.
fn scan_backup(
    opened: &mut OpenedBackup,
    args: &UndoArgs,
    current_revision: u64,
) -> Result<(UndoScan, u64), CliError> {
    let last = opened.revision();
    let range = args.undo_range(Some(last), revision_of)?;
    opened.check_has_revision(range.base)?;
    if let Some(revision) = args.revision {
        opened.check_has_revision(revision)?;
    }

    let has_changes = range.until.is_some_and(|until| until <= last);
    if !has_changes {
        check_revision_exists(range.until.unwrap_or(0), current_revision)?;
    }

    let mut scan = UndoScan::new(range, has_changes, max_held_bytes());
    if has_changes {
        opened.for_each_version(range.base + 1..=last, |version| {
            add_change(&mut scan, &version, args)
        })?;
    }
    add_old_versions(&mut scan, opened, args)?;
    Ok((scan, if has_changes { last } else { 0 }))
}

/// Reads from a backup archive the versions that the keys had before the revisions to undo. If
/// `--until` or `--revision` ends those revisions, reads the archived changes from there on too.
/// Returns the collected versions, to which the caller adds the current ones, and the last revision
/// whose changes were read, or 0 if none were.
fn scan_archive(
    archive: &ArchiveHandle,
    args: &UndoArgs,
    cluster_id: u64,
) -> Result<(UndoScan, u64), CliError> {
    // Convert the start and the end of the revisions to undo, which may be given as times, into
    // revisions. `undo_range` calls the closure for the start first. An archive can hold the
    // histories of several clusters, so `located` remembers the one that has the start, and the end
    // is looked up in the same one.
    let mut located = None::<(ArchiveListing<'_>, ResolvedPoint)>;
    let range = args.undo_range(None, |point| {
        if let Some((listing, base)) = &located {
            let until = listing.locate(Some(point))?;
            // Between the start and the end of the revisions to undo, the archiving process
            // reconnected, and could not prove that the cluster still had the same history. Rebuild
            // the store at the end revision only as a test: that fails if the later changes do not
            // fit the earlier data.
            if until.replay_path.is_some() && until.replay_path != base.replay_path {
                OpenedBackup::from_archive(listing, &until)?;
            }
            return Ok(until.revision);
        }

        let PointInTimeSourceArgs { source, cross_seams: cross_reconnects } = &args.state;
        let mut listing =
            archive.list_for_state(source.timeline, Some(point), *cross_reconnects)?;
        let base = listing.locate(Some(point))?;
        listing.reader.catalogs.retain(|candidate| candidate.timeline.number == base.timeline);
        let (_, base) = located.insert((listing, base));
        Ok(base.revision)
    })?;

    let (listing, base) = located.expect("a mistake has a base");
    let range = UndoRange { timeline: Some(base.timeline), ..range };
    let catalog = listing.catalog(&base);
    if base.cluster != cluster_id {
        warning!("that moment is of another cluster, or of this one before a restore");
    }

    let mut scan = UndoScan::new(range, range.until.is_some(), max_held_bytes());
    let mut scanned_until = 0;
    if let Some(until) = range.until {
        let mut scan_log = |first, last: u64| {
            let bar = key_progress_bar(Some((last + 1).saturating_sub(first)));
            for_each_archived(&listing, catalog, first..=last, |archived| match archived {
                ArchiveHistoryItem::Logged(change) => {
                    bar.inc(1);
                    change
                        .events()
                        .try_for_each(|event| add_change(&mut scan, &for_client(event), args))
                }
                ArchiveHistoryItem::InBase(version) => add_change(&mut scan, &version, args),
                ArchiveHistoryItem::Missing(revisions) => {
                    let (first, last) = revisions.into_inner();
                    Err(archive
                        .failed(format!("the changes of revisions {first} to {last} are missing")))
                }
                ArchiveHistoryItem::Unreadable(error) => Err(error),
            })
            .map(|()| scanned_until = last)
        };
        scan_log(base.revision + 1, until)?;

        // The changes after the last revision to undo are needed only to find keys that were later
        // deleted on purpose. If they cannot be read, continue with a warning. The undo may then
        // bring such keys back, but it overwrites no newer value, because it also checks each key's
        // current version.
        if let Err(error) = scan_log(until + 1, catalog.revisions().1) {
            warning!("keys that were deleted again later may return: {error}");
        }
    }
    add_old_versions(&mut scan, &mut OpenedBackup::from_archive(&listing, &base)?, args)?;
    Ok((scan, scanned_until))
}

/// Records in `scan` a put or delete from the revisions to undo or a later one, unless its key is
/// outside `--prefix`. These changes show which keys to revert, and which were written again
/// afterwards.
fn add_change(scan: &mut UndoScan, change: &KeyValue, args: &UndoArgs) -> Result<(), CliError> {
    if change.key.starts_with(args.prefix()) {
        scan.add_change(change_of(change))?;
    }
    Ok(())
}

/// Records in `scan` the values that the undo restores: the versions that the keys under `--prefix`
/// had in the backup just before the first revision to undo.
fn add_old_versions(
    scan: &mut UndoScan,
    opened: &mut OpenedBackup,
    args: &UndoArgs,
) -> Result<(), CliError> {
    opened.for_each_version(0..=scan.range.base, |version| {
        if version.key.starts_with(args.prefix()) {
            scan.add_before(change_of(&version))?;
        }
        Ok(())
    })
}

fn check_revision_exists(revision: u64, current_revision: u64) -> Result<(), CliError> {
    if revision > current_revision {
        return Err(failed!(
            "revision {revision} does not exist yet; the latest is {current_revision}"
        ));
    }
    Ok(())
}

fn change_of(pair: &KeyValue) -> undo::KeyChange<'_> {
    let value = (pair.version != 0).then_some(&pair.value[..]);
    undo::KeyChange { key: &pair.key, value, revision: pair.revision(), lease: pair.lease }
}

//! Reads the data from which `mokv undo` plans its writes: the old versions of the keys, from the cluster's history, a backup or an archive, and their current versions.
//!
//! etcd sends each revision as one message, which needs memory in addition to the old values: about 70 MB for a delete of 600,000 small keys.

use std::collections::BTreeSet;

use mokv_client::{Client, Event, KeyValue, Keys, Past, RangeRequest, WatchCreateRequest};

use super::args::UndoArgs;
use crate::backup::archive::Point;
use crate::backup::undo::{self, Mistake, Survey, TooLarge};
use crate::cli::archive::{Archive, Listing, for_client};
use crate::cli::commands::export::progress;
use crate::cli::commands::past::{
    Archived, Saved, Source, StateArgs, each_archived, max_held_bytes, revision_of,
};
use crate::cli::exit::{CliError, failed, warning};

impl From<TooLarge> for CliError {
    fn from(error: TooLarge) -> CliError {
        CliError::Failed(error.to_string())
    }
}

/// Scans the old and the current versions of all keys with the prefix.
pub(super) async fn survey(client: &Client, args: &UndoArgs) -> Result<Survey, CliError> {
    let prefix = args.prefix();
    // Call the cluster first, so that a wrong endpoint or user fails before a large file is read.
    let present = client.range(RangeRequest::new(Keys::prefix(prefix)).count_only()).await?;
    let now = present.revision();
    let cluster = present.header.unwrap_or_default().cluster_id;

    let (mut survey, known) = match args.state.source.open()? {
        Source::Cluster => return of_history(client, args, now).await,
        Source::Backup(mut saved) => of_backup(&mut saved, args, now)?,
        Source::Archive(archive) => of_archive(&archive, args, cluster)?,
    };

    // Read the current versions. If the source shows which keys changed, their range is enough.
    let keys = match survey.bounds() {
        Some((first, last)) => Keys::between(first, [&last[..], &[0]].concat()),
        None if survey.is_empty() => return Ok(survey),
        None => Keys::prefix(prefix),
    };
    let mut pages = client.pages(RangeRequest::new(keys.clone()));
    let bar = progress(Some(0));
    while let Some(page) = pages.next().await? {
        bar.set_length(pages.total());
        bar.inc(page.len() as u64);
        page.iter().try_for_each(|pair| survey.add_present(change_of(pair)))?;
    }
    bar.finish_and_clear();

    if let Some(until) = survey.mistake.until {
        // A key that is missing now may have been deleted again after the undo range, on purpose. Read the later deletes from the cluster's history, so that such a key is not restored.
        let request = WatchCreateRequest::new(keys).deletes_only();
        let mut history = client.history(request.start_revision(known.max(until) + 1)).await?;
        while let Some(past) = history.next_kept().await? {
            if let Past::Events(events) = past {
                let mut deletes = events.iter().filter_map(|event| event.kv.as_ref());
                deletes.try_for_each(|delete| survey.add_change(change_of(delete)))?;
            }
        }
    }
    Ok(survey)
}

/// Scans the cluster's history from the start of the undo range. Each event carries the previous version of its key, so one watch yields both the old and the current versions.
async fn of_history(client: &Client, args: &UndoArgs, now: u64) -> Result<Survey, CliError> {
    let mistake = args.mistake(None, revision_of)?;
    check_past(mistake.until.unwrap_or(mistake.base), now)?;
    let mut survey = Survey::new(mistake, true, max_held_bytes());
    let bar = progress(None);
    let gone = |first: Option<u64>| {
        let nearest = first.map_or_default(|it| format!(", and its history begins at {it}"));
        failed!(
            "the cluster has compacted revision {}{nearest}; give an archive or a backup in --from",
            mistake.base
        )
    };
    // `created` has the keys that the current revision has created. If the same revision deletes one again, that event has no previous version. For any other key, a missing previous version means that it was compacted.
    let mut revision = 0;
    let mut created = BTreeSet::new();
    let mut add = |Event { kv, prev_kv, .. }| {
        let change = kv.unwrap_or_default();
        if revision != change.revision() {
            revision = change.revision();
            created.clear();
        }

        survey.add_change(change_of(&change))?;
        match prev_kv {
            Some(previous) if previous.revision() <= mistake.base => {
                survey.add_before(change_of(&previous))?
            }
            None if change.version == 1 => _ = created.insert(change.key.clone()),
            None if !created.contains(&change.key) => return Err(gone(Some(change.revision()))),
            _ => {}
        }
        bar.inc(1);
        Ok(survey.add_present(change_of(&change))?)
    };

    let keys = Keys::prefix(args.prefix());
    let request = WatchCreateRequest::new(keys.clone()).start_revision(mistake.base + 1);
    let mut history = client.history(request.with_previous()).await?;
    while let Some(past) = history.next_kept().await? {
        match past {
            Past::Events(events) => events.into_iter().try_for_each(&mut add)?,
            Past::Compacted { base } => return Err(gone(Some(base))),
        }
    }
    bar.finish_and_clear();

    // Check that the base revision still exists. A watch that starts exactly at the compacted revision succeeds, but silently misses the deletes of that revision.
    match client.range(RangeRequest::new(keys).at_revision(mistake.base).count_only()).await {
        Err(error) if error.is_compacted() => Err(gone(None)),
        checked => Ok(checked.map(|_| survey)?),
    }
}

/// Scans a backup. Returns the scan, which still lacks the current versions, and the last revision whose changes it includes, or 0 if it includes none.
fn of_backup(saved: &mut Saved, args: &UndoArgs, now: u64) -> Result<(Survey, u64), CliError> {
    let last = saved.revision();
    let mistake = args.mistake(Some(last), revision_of)?;
    [mistake.base].into_iter().chain(args.revision).try_for_each(|it| saved.check_has(it))?;
    let has_changes = mistake.until.is_some_and(|until| until <= last);
    if !has_changes {
        check_past(mistake.until.unwrap_or(0), now)?;
    }

    let mut survey = Survey::new(mistake, has_changes, max_held_bytes());
    if has_changes {
        saved.each_version(mistake.base + 1..=last, |it| add_change(&mut survey, &it, args))?;
    }
    add_old_versions(&mut survey, saved, args)?;
    Ok((survey, if has_changes { last } else { 0 }))
}

/// Scans an archive. Returns the scan, which still lacks the current versions, and the last revision whose changes it includes, or 0 if it includes none.
fn of_archive(archive: &Archive, args: &UndoArgs, cluster: u64) -> Result<(Survey, u64), CliError> {
    // The closure runs first for the start of the range, which selects the timeline, and then for its end.
    let mut found = None::<(Listing<'_>, Point)>;
    let mistake = args.mistake(None, |moment| {
        if let Some((listing, base)) = &found {
            let until = listing.locate(Some(moment))?;
            // The end lies behind a reconnect point of the archiver. Assemble its state, which fails unless its changes continue the same history as the old values.
            if until.crossing.is_some() && until.crossing != base.crossing {
                Saved::at(listing, &until)?;
            }
            return Ok(until.revision);
        }

        let StateArgs { source, cross_seams } = &args.state;
        let mut listing = archive.list_for_state(source.timeline, Some(moment), *cross_seams)?;
        let base = listing.locate(Some(moment))?;
        listing.reader.catalogs.retain(|it| it.timeline.number == base.timeline);
        Ok(found.insert((listing, base)).1.revision)
    })?;

    let (listing, base) = found.expect("a mistake has a base");
    let mistake = Mistake { timeline: Some(base.timeline), ..mistake };
    let catalog = listing.catalog(&base);
    if base.cluster != cluster {
        warning!("that moment is of another cluster, or of this one before a restore");
    }

    let mut survey = Survey::new(mistake, mistake.until.is_some(), max_held_bytes());
    let mut known = 0;
    if let Some(until) = mistake.until {
        let mut read = |first, last: u64| {
            let bar = progress(Some((last + 1).saturating_sub(first)));
            each_archived(&listing, catalog, first..=last, |archived| match archived {
                Archived::Logged(change) => {
                    bar.inc(1);
                    change
                        .events()
                        .try_for_each(|it| add_change(&mut survey, &for_client(it), args))
                }
                Archived::InBase(version) => add_change(&mut survey, &version, args),
                Archived::Missing(revisions) => {
                    let (first, last) = revisions.into_inner();
                    Err(archive
                        .failed(format!("the changes of revisions {first} to {last} are missing")))
                }
                Archived::Unreadable(error) => Err(error),
            })
            .map(|()| known = last)
        };
        read(base.revision + 1, until)?;

        // Changes after the range only reveal keys that were deleted again. If they cannot be read, continue: the comparison with the current versions still protects every later value.
        if let Err(error) = read(until + 1, catalog.revisions().1) {
            warning!("keys that were deleted again later may return: {error}");
        }
    }
    add_old_versions(&mut survey, &mut Saved::at(&listing, &base)?, args)?;
    Ok((survey, known))
}

/// Adds a change after the base revision to the scan, if its key has the prefix.
fn add_change(survey: &mut Survey, change: &KeyValue, args: &UndoArgs) -> Result<(), CliError> {
    if change.key.starts_with(args.prefix()) {
        survey.add_change(change_of(change))?;
    }
    Ok(())
}

/// Adds the versions up to the base revision to the scan, for the keys with the prefix.
fn add_old_versions(
    survey: &mut Survey,
    saved: &mut Saved,
    args: &UndoArgs,
) -> Result<(), CliError> {
    saved.each_version(0..=survey.mistake.base, |version| {
        if version.key.starts_with(args.prefix()) {
            survey.add_before(change_of(&version))?;
        }
        Ok(())
    })
}

fn check_past(revision: u64, now: u64) -> Result<(), CliError> {
    if revision > now {
        return Err(failed!("revision {revision} does not exist yet; the latest is {now}"));
    }
    Ok(())
}

fn change_of(pair: &KeyValue) -> undo::Change<'_> {
    let value = (pair.version != 0).then_some(&pair.value[..]);
    undo::Change { key: &pair.key, value, revision: pair.revision(), lease: pair.lease }
}

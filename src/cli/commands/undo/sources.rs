//! Reads what the keys were before a mistake: from the cluster's history, a backup or an archive.
//!
//! etcd sends each revision as one message, which needs memory beside the old values: about 70 MB
//! for a delete of 600,000 small keys.

use std::ops::RangeInclusive;
use std::path::Path;

use mokv_client::{Client, Event, KeyValue, Keys, RangeRequest, WatchCreateRequest};

use super::args::{Source, UndoArgs};
use crate::backup::Backup;
use crate::backup::archive::Point;
use crate::backup::undo::{self, Mistake, Survey, TooLarge};
use crate::cli::archive::{Archive, Listing, for_client, is_archive};
use crate::cli::commands::export::progress;
use crate::cli::commands::history::each_event;
use crate::cli::commands::snapshot::Input;
use crate::cli::exit::{CliError, tell};
use crate::cli::file::about;
use crate::cli::input::moment::Moment;
use crate::cli::output;
use crate::server::memory_limit_bytes;

impl From<TooLarge> for CliError {
    fn from(error: TooLarge) -> CliError {
        CliError::Failed(error.to_string())
    }
}

/// Returns the survey of all keys with the prefix.
pub(super) async fn survey(client: &Client, args: &UndoArgs) -> Result<Survey, CliError> {
    let prefix = args.prefix();
    // A wrong endpoint or user shows before a large file is read.
    let present = client.range(RangeRequest::new(Keys::prefix(prefix)).count_only()).await?;
    let (now, cluster) = (present.revision(), present.header.unwrap_or_default().cluster_id);
    let (mut survey, known) = match &args.source {
        Source { from: None, .. } => return of_history(client, args, now).await,
        Source { from: Some(from), .. } if is_archive(from) => of_archive(from, args, cluster)?,
        Source { from: Some(from), timeline: None, skip_hash_check, .. } => {
            of_backup(&Input { file: from.clone(), skip_hash_check: *skip_hash_check }, args, now)?
        }
        Source { from: Some(from), .. } => {
            return Err(about(from, "this is no archive, so it has no --timeline"));
        }
    };
    let keys = match survey.bounds() {
        Some((first, last)) => Keys::between(first, [&last[..], &[0]].concat()),
        None if survey.is_empty() => return Ok(survey),
        None => Keys::prefix(prefix),
    };
    let (mut pages, bar) = (client.pages(RangeRequest::new(keys.clone())), progress(Some(0)));
    while let Some(page) = pages.next().await? {
        bar.set_length(pages.total());
        bar.inc(page.len() as u64);
        page.iter().try_for_each(|pair| survey.add_present(change_of(pair)))?;
    }
    bar.finish_and_clear();
    if let Some(until) = survey.mistake.until {
        // A key without a value may have been deleted again, on purpose.
        let request = WatchCreateRequest::new(keys).deletes_only();
        let add = |event: Event| Ok(survey.add_change(change_of(&event.kv.unwrap_or_default()))?);
        each_kept_event(client, request.start_revision(known.max(until) + 1), add).await?;
    }
    Ok(survey)
}

/// Passes on the past events of a request, without those that were compacted.
async fn each_kept_event(
    client: &Client,
    mut request: WatchCreateRequest,
    mut each: impl FnMut(Event) -> Result<(), CliError>,
) -> Result<(), CliError> {
    // The compacted revision itself may lack its deletes.
    while let Some(compacted) = each_event(client, request.clone(), &mut each).await? {
        request = request.start_revision(compacted + 1);
    }
    Ok(())
}

async fn of_history(client: &Client, args: &UndoArgs, now: u64) -> Result<Survey, CliError> {
    let mistake = args.mistake(None, revision_of)?;
    check_past(mistake.until.unwrap_or(mistake.base), now)?;
    let (mut survey, bar) = (new_survey(mistake, true), progress(None));
    let gone = |first: Option<u64>| {
        let nearest =
            first.map(|it| format!(", and its history begins at {it}")).unwrap_or_default();
        CliError::Failed(format!(
            "the cluster has compacted revision {}{nearest}; give an archive or a backup in --from",
            mistake.base
        ))
    };
    let add = |Event { kv, prev_kv, .. }| {
        let change = kv.unwrap_or_default();
        survey.add_change(change_of(&change))?;
        match prev_kv {
            Some(previous) if previous.revision() <= mistake.base => {
                survey.add_before(change_of(&previous))?
            }
            // Only a creation replaces nothing.
            None if change.version != 1 => return Err(gone(Some(change.revision()))),
            _ => {}
        }
        bar.inc(1);
        Ok(survey.add_present(change_of(&change))?)
    };
    let keys = Keys::prefix(args.prefix());
    let request = WatchCreateRequest::new(keys.clone()).start_revision(mistake.base + 1);
    let compacted = each_event(client, request.with_previous(), add).await;
    bar.finish_and_clear();
    if let Some(first) = compacted? {
        return Err(gone(Some(first)));
    }
    // A watch may start at the compacted revision, and silently lack its deletes.
    match client.range(RangeRequest::new(keys).at_revision(mistake.base).count_only()).await {
        Err(error) if error.is_compacted() => Err(gone(None)),
        checked => Ok(checked.map(|_| survey)?),
    }
}

/// Returns the survey without the present keys, and the last revision whose changes it has.
fn of_backup(input: &Input, args: &UndoArgs, now: u64) -> Result<(Survey, u64), CliError> {
    let (mut backup, _copy) = input.verify()?;
    let last = backup.summary.revision;
    let mistake = args.mistake(Some(last), revision_of)?;
    let first = backup.compacted();
    for revision in [mistake.base].into_iter().chain(args.revision) {
        if !(first..=last).contains(&revision) {
            let problem =
                format!("this backup has the revisions {first} to {last}, not {revision}");
            return Err(about(&input.file, problem));
        }
    }
    let has_changes = mistake.until.is_some_and(|until| until <= last);
    if !has_changes {
        check_past(mistake.until.unwrap_or(0), now)?;
    }
    let mut survey = new_survey(mistake, has_changes);
    if has_changes {
        each_version(&mut backup, &input.file, args, mistake.base + 1..=last, |it| {
            survey.add_change(change_of(it))
        })?;
    }
    each_version(&mut backup, &input.file, args, 0..=mistake.base, |it| {
        survey.add_before(change_of(it))
    })?;
    Ok((survey, if has_changes { last } else { 0 }))
}

/// Passes on the versions in a backup that have the prefix and one of the revisions.
fn each_version(
    backup: &mut Backup,
    name: &Path,
    args: &UndoArgs,
    revisions: RangeInclusive<u64>,
    mut each: impl FnMut(&KeyValue) -> Result<(), TooLarge>,
) -> Result<(), CliError> {
    for version in backup.versions(output::progress()).map_err(|error| about(name, error))? {
        let version = for_client(version.map_err(|error| about(name, error))?);
        if version.key.starts_with(args.prefix()) && revisions.contains(&version.revision()) {
            each(&version)?;
        }
    }
    Ok(())
}

/// Does the same for an archive.
fn of_archive(location: &Path, args: &UndoArgs, cluster: u64) -> Result<(Survey, u64), CliError> {
    let archive = Archive::open(location)?;
    let mut found = None::<(Listing<'_>, Point)>;
    let mistake = args.mistake(None, |moment| {
        if let Some((listing, base)) = &found {
            let until = listing.locate(Some(moment))?;
            // The changes of the mistake must belong to the history of the old values.
            if until.crossing.is_some() && until.crossing != base.crossing {
                warn_of(&listing.backup(&until)?);
            }
            return Ok(until.revision);
        }
        let listing = archive.list(args.source.timeline, Some(moment))?;
        let mut listing = listing.trusting_seams(args.source.cross_seams);
        let base = listing.locate(Some(moment))?;
        listing.reader.catalogs.retain(|it| it.timeline.number == base.timeline);
        Ok(found.insert((listing, base)).1.revision)
    })?;
    let (listing, base) = found.expect("a mistake has a base");
    let (mistake, catalog) =
        (Mistake { timeline: Some(base.timeline), ..mistake }, listing.catalog(&base));
    if base.cluster != cluster {
        tell("mokv: warning: that moment is of another cluster, or of this one before a restore");
    }
    let (mut survey, mut known) = (new_survey(mistake, mistake.until.is_some()), 0);
    if let Some(until) = mistake.until {
        let mut read = |first, last: u64| {
            let bar = progress(Some((last + 1).saturating_sub(first)));
            for part in catalog.changes(first, last) {
                let part =
                    part.map_err(|why| listing.refused(Some(Moment::Revision(last)), why))?;
                let events = part.changes.iter().flat_map(|change| change.events());
                let mut wanted = events.filter(|it| it.key.starts_with(args.prefix()));
                wanted.try_for_each(|change| survey.add_change(change_of(&for_client(change))))?;
                known = part.segment.head.extent.last().min(last);
                bar.inc(part.changes.len() as u64);
            }
            Ok::<(), CliError>(())
        };
        read(base.revision + 1, until)?;
        // The comparison with the present keys still protects every later value.
        if let Err(error) = read(until + 1, catalog.revisions().1) {
            tell(&format!("mokv: warning: keys that were deleted again later may return: {error}"));
        }
    }
    let mut backup = listing.backup(&base)?;
    warn_of(&backup);
    each_version(&mut backup, location, args, 0..=base.revision, |it| {
        survey.add_before(change_of(it))
    })?;
    Ok((survey, known))
}

fn warn_of(backup: &Backup) {
    backup.warnings.iter().for_each(|warning| tell(&format!("mokv: warning: {warning}")));
}

fn new_survey(mistake: Mistake, has_changes: bool) -> Survey {
    Survey::new(mistake, has_changes, memory_limit_bytes(0) / 2)
}

fn revision_of(moment: Moment) -> Result<u64, CliError> {
    match moment {
        Moment::Revision(revision) => Ok(revision),
        Moment::Time(_) => Err(CliError::Usage(
            "only an archive has times; give one in --from, or a revision from `mokv undo --list`"
                .to_owned(),
        )),
    }
}

fn check_past(revision: u64, now: u64) -> Result<(), CliError> {
    if revision > now {
        return Err(CliError::Failed(format!(
            "revision {revision} does not exist yet; the latest is {now}"
        )));
    }
    Ok(())
}

fn change_of(pair: &KeyValue) -> undo::Change<'_> {
    let value = (pair.version != 0).then_some(&pair.value[..]);
    undo::Change { key: &pair.key, value, revision: pair.revision(), lease: pair.lease }
}

//! Reports the state of a data directory, and what the next start does with it.
//!
//! A server starts in *steps*: it scans the directory, and [`next_step`] chooses a [`StartStep`]
//! from the scan and the settings. The checks here call the same function, but only describe the
//! step and do not execute it.
//!
//! The step `Fail` rejects the start with a [`StartError`]. Its `fix` is the advice that the
//! operator reads. Its `remedy` is the kind of action that is needed, as an enum for code to match
//! on. Two remedies matter here:
//!
//! - `Import`: the directory has etcd's files, which cannot be imported as they are.
//! - `KeepOne`: the directory has two conflicting sets of files, and one must be moved away.

use super::data_format::check_formats;
use super::{CheckResult, PreflightCheck, ServerSettings};
use crate::replica::lifecycle::startup::{
    DataDirScan, ForeignData, MemberDir, StartError, StartRemedy, StartStep, next_step,
};
use crate::server::data_dir::{self, StdFiles};

const NAME: &str = "life cycle";

/// Returns a failed check if the data directory has etcd data that the server can neither import
/// nor ignore. The check runs before the server locks the directory, so that a rejected start
/// leaves no lock file among etcd's files.
pub(super) fn check_for_etcd(settings: &ServerSettings) -> Option<PreflightCheck> {
    let start_options = settings.effective().start_options();
    match next_step(
        &DataDirScan::read(&StdFiles::new(settings), start_options.preferred_member_dir()).ok()?,
        &start_options,
    ) {
        StartStep::Fail(StartError {
            cause,
            fix: Some(fix),
            remedy: StartRemedy::Import | StartRemedy::KeepOne,
        }) => Some(PreflightCheck::fail("data directory", cause, fix)),
        _ => None,
    }
}

/// Warns if the data directory has keys that this server does not read, such as etcd's data in a
/// subdirectory `data`. An existing member gets the warning too, because it may have started empty
/// by mistake when the operator expected it to serve those keys.
pub(super) fn check_for_other_data(settings: &ServerSettings) -> Option<PreflightCheck> {
    let foreign = ForeignData::find(&StdFiles::new(settings))?;
    let finding = foreign.describe(&settings.data_dir.to_string_lossy());
    let page = if foreign == ForeignData::GoProgram { "go-program" } else { "migrate" };

    Some(PreflightCheck::warn(
        "other data",
        format!("{finding}; this server does not read those keys"),
        format!("to keep them, follow docs/{page}.md; otherwise move that directory away"),
    ))
}

/// Verifies the member's files for `mokv doctor`, and reports what the data directory holds and
/// what the next start will do with it. `known` is a scan of the directory that the caller has
/// already made; without it, the directory is scanned here. Changes nothing.
pub(super) fn check_data(
    settings: &ServerSettings,
    known: Option<DataDirScan>,
) -> Vec<PreflightCheck> {
    let formats = check_formats(&settings.data_dir);
    let start_options = settings.effective().start_options();
    let state = match known.map_or_else(
        || DataDirScan::read(&StdFiles::new(settings), start_options.preferred_member_dir()),
        Ok,
    ) {
        Ok(state) => state,
        Err(error) => {
            return vec![formats, PreflightCheck::fail(NAME, error.to_string(), "check the disk")];
        }
    };

    let member_path = StdFiles::new(settings).path(state.member_dir.relative_path());
    let describe =
        |what: &str| format!("{state}, in {}; the next start {what}", member_path.display());
    let check = match next_step(&state, &start_options) {
        StartStep::Fail(StartError { cause, fix, remedy }) => {
            // `check_for_etcd` already reports a failure if etcd's data cannot be imported, or
            // conflicts with other files. Only warn about these two causes here, so that one fault
            // does not count as two failures.
            let is_reported = matches!(remedy, StartRemedy::Import | StartRemedy::KeepOne);
            let outcome = if is_reported { CheckResult::Warn } else { CheckResult::Fail };
            PreflightCheck {
                outcome,
                fix,
                ..PreflightCheck::ok(NAME, describe(&format!("is refused: {cause}")))
            }
        }
        // The start succeeds only if the other members have migrated from etcd. This check does not
        // ask them, so it reports the error with which the start would otherwise fail.
        ref step @ StartStep::AskToJoinMigrated(StartError { fix: Some(ref fix), .. }) => {
            PreflightCheck::fail(NAME, describe(&step.to_string()), fix.clone())
        }
        // `Open` runs the member from its files, but they have failed verification. To heal is to
        // replace corrupt data with that of the other members, which a timeout of 0 turns off.
        StartStep::Open if formats.outcome == CheckResult::Fail => PreflightCheck::warn(
            NAME,
            describe(match start_options.settings.heal_timeout_ms {
                0 => "is refused",
                _ => {
                    "heals if the files are damaged and the other members serve, or else is refused"
                }
            }),
            "keep the directory until the data is safe elsewhere",
        ),
        // `Force` makes a new cluster of this member's data (`force-new-cluster`), so it needs
        // files that pass verification.
        StartStep::Force if formats.outcome == CheckResult::Fail => PreflightCheck::warn(
            NAME,
            describe("is refused"),
            "force another member, or salvage: `mokv snapshot save FILE --salvage --data-dir DIR`",
        ),
        StartStep::Open => {
            PreflightCheck::ok(NAME, describe(state.describe_open_step(&start_options)))
        }
        // Any other step does more than a normal start, such as an import or the completion of an
        // interrupted move of files, so warn about it.
        step => PreflightCheck {
            outcome: CheckResult::Warn,
            ..PreflightCheck::ok(NAME, describe(&step.to_string()))
        },
    };

    // The settings call for `member/mokv`, but the member's files are directly in the data
    // directory.
    let is_outside_etcd_subdir = start_options.preferred_member_dir() == MemberDir::EtcdSubdir
        && state.member_dir == MemberDir::DataDir
        && state.has_data;
    // A quarantine directory holds data that an earlier start has set aside instead of deleting it.
    let quarantine_summary =
        data_dir::describe_quarantine(&StdFiles::new(settings), state.member_dir);
    let layout = is_outside_etcd_subdir.then(|| check_layout(&start_options.data_dir));
    [formats, check]
        .into_iter()
        .chain(quarantine_summary.map(|text| PreflightCheck::ok("quarantine", text)))
        .chain(layout)
        .collect()
}

/// Returns the warning for a member whose files are directly in the data directory `dir`, although
/// its settings call for `dir/member/mokv`. etcd's tools delete, copy and restore only
/// `dir/member`, so they would miss these files.
fn check_layout(dir: &str) -> PreflightCheck {
    PreflightCheck::warn(
        "layout",
        format!(
            "the member is not in {dir}/member, which the tools of etcd delete, copy and restore"
        ),
        "once the upgrade is finished, stop the server, move any `member` out of the directory, \
         create `member/mokv`, and move all but `fixtures`, `auto-tls` and `lost+found` into it",
    )
}

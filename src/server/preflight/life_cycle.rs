//! Reports the state of a data directory, and what the next start does with it.

use super::data_format::check_formats;
use super::{Check, Outcome, Settings};
use crate::replica::startup::{Directory, Foreign, Home, Refusal, Remedy, Step, next};
use crate::server::data_dir::{self, StdFiles};

const NAME: &str = "life cycle";

/// Fails if the directory has etcd data that the server cannot start with. This check runs before the directory is locked, so no lock file is left in it.
pub(super) fn check_for_etcd(settings: &Settings) -> Option<Check> {
    let intent = settings.effective().intent();
    match next(&Directory::read(&StdFiles::new(settings), intent.home()).ok()?, &intent) {
        Step::Refuse(Refusal {
            cause,
            fix: Some(fix),
            remedy: Remedy::Import | Remedy::KeepOne,
        }) => Some(Check::fail("data directory", cause, fix)),
        _ => None,
    }
}

/// Warns if the directory has another program's data, which the server does not read. An existing member gets the warning too, because it may have started empty by mistake.
pub(super) fn check_for_other_data(settings: &Settings) -> Option<Check> {
    let foreign = Foreign::find(&StdFiles::new(settings))?;
    let finding = foreign.describe(&settings.data_dir.to_string_lossy());
    let page = if foreign == Foreign::GoProgram { "go-program" } else { "migrate" };

    Some(Check::warn(
        "other data",
        format!("{finding}; this server does not read those keys"),
        format!("to keep them, follow docs/{page}.md; otherwise move that directory away"),
    ))
}

/// Verifies the member's files, and reports the state of the directory and what the next start will do. The state is read from the disk unless it is passed as `known`. Changes nothing.
pub(super) fn check_data(settings: &Settings, known: Option<Directory>) -> Vec<Check> {
    let formats = check_formats(&settings.data_dir);
    let intent = settings.effective().intent();
    let state = match known
        .map_or_else(|| Directory::read(&StdFiles::new(settings), intent.home()), Ok)
    {
        Ok(state) => state,
        Err(error) => return vec![formats, Check::fail(NAME, error.to_string(), "check the disk")],
    };

    let home = StdFiles::new(settings).path(state.home.dir());
    let say = |what: &str| format!("{state}, in {}; the next start {what}", home.display());
    let check = match next(&state, &intent) {
        Step::Refuse(Refusal { cause, fix, remedy }) => {
            // Only warn about these remedies, because `check_for_etcd` has already failed for the same cause.
            let is_known = matches!(remedy, Remedy::Import | Remedy::KeepOne);
            let outcome = if is_known { Outcome::Warn } else { Outcome::Fail };
            Check { outcome, fix, ..Check::ok(NAME, say(&format!("is refused: {cause}"))) }
        }
        ref step @ Step::AskForSeat(Refusal { fix: Some(ref fix), .. }) => {
            Check::fail(NAME, say(&step.to_string()), fix.clone())
        }
        Step::Open if formats.outcome == Outcome::Fail => Check::warn(
            NAME,
            say(match intent.settings.heal_timeout_ms {
                0 => "is refused",
                _ => {
                    "heals if the files are damaged and the other members serve, or else is refused"
                }
            }),
            "keep the directory until the data is safe elsewhere",
        ),
        Step::Force if formats.outcome == Outcome::Fail => Check::warn(
            NAME,
            say("is refused"),
            "force another member, or salvage: `mokv snapshot save FILE --salvage --data-dir DIR`",
        ),
        Step::Open => Check::ok(NAME, say(state.outlook(&intent))),
        step => Check { outcome: Outcome::Warn, ..Check::ok(NAME, say(&step.to_string())) },
    };

    let is_outside = intent.home() == Home::Member && state.home == Home::Top && state.has_data;
    let copies = data_dir::describe_quarantine(&StdFiles::new(settings), state.home);
    let layout = is_outside.then(|| check_layout(&intent.data_dir));
    [formats, check]
        .into_iter()
        .chain(copies.map(|text| Check::ok("quarantine", text)))
        .chain(layout)
        .collect()
}

fn check_layout(dir: &str) -> Check {
    Check::warn(
        "layout",
        format!(
            "the member is not in {dir}/member, which the tools of etcd delete, copy and restore"
        ),
        "once the upgrade is finished, stop the server, move any `member` out of the directory, \
         create `member/mokv`, and move all but `fixtures`, `auto-tls` and `lost+found` into it",
    )
}

//! Translates etcd's flags, `ETCD_*` variables and config file into the settings of a mökv server.
//!
//! ```text
//!   words, ETCD_* variables, file ──sources──> flags ──translate, tls, url──> settings
//! ```
//!
//! The names on the arrows are submodules, and `table` lists how each flag is treated. The result
//! is called a *plan*.
//!
//! A security flag either takes effect or is an error, never silently ignored. The exception is a
//! data directory that comes from etcd: there a security flag without effect is only a warning,
//! because an error would interrupt the migration.

mod sources;
mod table;
#[cfg(test)]
mod tests;
mod tls;
mod translate;
mod url;

use std::ffi::OsString;
use std::io;
use std::path::Path;

pub(crate) use sources::EtcdFlags;
pub(crate) use translate::TranslatedFlags;

use crate::server::ServerSettings;
use crate::server::data_dir::{has_member_list, is_from_etcd};
use crate::server::preflight::{CheckResult, PreflightCheck};
use translate::translate;

/// The width to which the help is wrapped.
const HELP_COLUMNS: usize = 110;

/// Translates a command line, variables and the text of a config file, and starts nothing. This is
/// for the fuzzer.
///
/// # Errors
/// When they are invalid.
#[cfg(feature = "fuzz")]
pub fn check(words: &[OsString], env: &[(OsString, OsString)], file: &[u8]) -> Result<(), String> {
    let Some(flags) = EtcdFlags::from_words(words)? else { return Ok(()) };
    plan(flags, env, |_| Ok(file.to_vec())).map(drop)
}

/// Translates `flags`, the variables `env` and any config file, which `read` loads, into a server's
/// settings.
pub(crate) fn plan(
    mut flags: EtcdFlags,
    env: &[(OsString, OsString)],
    read: impl FnOnce(&Path) -> io::Result<Vec<u8>>,
) -> Result<TranslatedFlags, String> {
    flags.add_variables(env)?;
    let config_file = flags.get("config-file").map(|given| given.text.clone());
    if let Some(path) = &config_file {
        let yaml = read(Path::new(path)).map_err(|error| {
            format!("{path}: {error}; give --config-file a file that can be read")
        })?;
        flags = flags.replaced_by_file(path, &yaml)?;
    }

    // `--initial-cluster` and `--initial-cluster-state` matter only at a member's first start, so a
    // mistake in them must not prevent a restart. If etcd's flags cannot be translated into
    // settings, retry as for a restart, which ignores those two. The first error is still returned
    // below, unless the data directory already knows the cluster's members.
    let mut first_start_errors = Vec::from_iter(flags.unsupported().map(|(_, error)| error));
    let mut plan = translate(&flags, env).or_else(|error| {
        first_start_errors.push(error.clone());
        translate(&flags.for_restart(), env).map_err(|_| error)
    })?;
    plan.config_file = config_file;

    let unenforced = std::mem::take(&mut plan.unenforced);
    downgrade_to_warnings(
        &mut plan,
        unenforced,
        is_from_etcd,
        "a flag for security protects nothing, as in etcd",
    )?;
    downgrade_to_warnings(
        &mut plan,
        first_start_errors,
        has_member_list,
        "ignored after the first start",
    )?;
    if let Some(given) = flags.enabled("enable-v2")
        && is_from_etcd(&plan.settings)
    {
        plan.warnings.push(PreflightCheck {
            name: "flags",
            outcome: CheckResult::Warn,
            detail: format!("{}: mokv has no v2 API, and imports no v2 keys", given.origin),
            fix: Some("move their clients to the v3 API, and remove the flag".to_owned()),
        });
    }
    Ok(plan)
}

/// Handles flag errors that are fatal only for some data directories. If `is_tolerated` returns
/// true for the server's settings, for example because the directory comes from etcd, adds `errors`
/// to the warnings of `plan`, each prefixed with `reason`. Otherwise returns the first error.
fn downgrade_to_warnings(
    plan: &mut TranslatedFlags,
    errors: Vec<String>,
    is_tolerated: fn(&ServerSettings) -> bool,
    reason: &str,
) -> Result<(), String> {
    if let Some(error) = errors.first()
        && !is_tolerated(&plan.settings)
    {
        return Err(error.clone());
    }
    plan.warnings.extend(errors.iter().map(|error| PreflightCheck {
        name: "flags",
        outcome: CheckResult::Warn,
        detail: format!("{reason}: {error}"),
        fix: None,
    }));
    Ok(())
}

/// Returns the settings with which `mokv etcd` would start, given the arguments `words` and the
/// variables `env`.
pub(crate) fn plan_from_args(
    words: &[OsString],
    env: &[(OsString, OsString)],
) -> Result<TranslatedFlags, String> {
    let flags =
        EtcdFlags::from_words(words)?.ok_or("`mokv etcd --help` lists the flags of etcd")?;
    plan(flags, env, crate::text::read)
}

/// Returns the names of the variables in `env` that set a flag of etcd.
pub(crate) fn variables(env: &[(OsString, OsString)]) -> Vec<&str> {
    let is_flag = |name: &str| table::find(&name.to_ascii_lowercase().replace('_', "-")).is_some();
    let names =
        env.iter().filter(|(_, value)| !value.is_empty()).filter_map(|(name, _)| name.to_str());
    let mut names: Vec<_> = names
        .filter(|variable| {
            *variable != "ETCD_VERSION" && variable.strip_prefix("ETCD_").is_some_and(is_flag)
        })
        .collect();
    names.sort_unstable();
    names
}

/// Returns a warning if variables of etcd's flags are set, for a command that does not read them.
pub(crate) fn unread_variables_warning() -> Option<String> {
    let env = Vec::from_iter(std::env::vars_os());
    let names = variables(&env).join(", ");
    let advice = "only `mokv etcd` and the image for etcd's place read these";
    (!names.is_empty()).then(|| format!("ignored: {names}; {advice}"))
}

/// Returns the text of `mokv etcd --help`.
pub(crate) fn help() -> String {
    let wrapped = |names| {
        let mut lines = vec![String::new()];
        for name in table::dashed_names(names) {
            match lines.last_mut().filter(|line| line.len() + name.len() < HELP_COLUMNS) {
                Some(line) => *line += &format!(" {name}"),
                None => lines.push(format!(" {name}")),
            }
        }
        lines.iter().map(|line| format!(" {line}\n")).collect::<String>()
    };

    let rows = |rows: &[(&'static str, &str)]| {
        rows.iter().map(|(names, text)| format!("{}      {text}\n", wrapped(names))).collect()
    };

    let [mapped, security, refused]: [String; 3] =
        [table::MAPPED, table::SECURITY, table::UNSUPPORTED].map(rows);
    format!(
        "Start a server with etcd's flags. Each flag has an environment variable, such as ETCD_DATA_DIR.\n\n\
         Usage: mokv etcd [FLAGS]\n\nMapped:\n{mapped}\nSecurity:\n{security}\n\
         Rejected at first startup:\n{refused}\n\
         Ignored, with a warning:\n{}",
        wrapped(table::IGNORED)
    )
}

/// Returns the reference part of docs/reference/etcd-flags.md.
#[cfg(test)]
pub(crate) fn manual() -> String {
    let names = |names| {
        Vec::from_iter(table::dashed_names(names).map(|flag_name| format!("`{flag_name}`")))
            .join(", ")
    };
    let section = |title, column, rows: &[(&'static str, &str)]| {
        let rows: String =
            rows.iter().map(|row| format!("| {} | {} |\n", names(row.0), row.1)).collect();
        format!("\n## {title}\n\n| flag | {column} |\n|---|---|\n{rows}")
    };
    section("Mapped", "meaning", table::MAPPED)
        + &section("Mapped, for security", "meaning", table::SECURITY)
        + &section("Rejected at first startup", "instead", table::UNSUPPORTED)
        + &format!("\n## Ignored, with a warning\n\n{}.\n", names(table::IGNORED))
}

//! The `MOKV_*` environment variables of clients. Detects unknown variables, so that a typo is not
//! silently ignored, and turns options into variables for a child process.

use std::ffi::OsString;
use std::path::Path;

use super::values;
use crate::cli::quoting::display_name;

pub(crate) const ENDPOINTS_ENV: &str = "MOKV_ENDPOINTS";
pub(crate) const CACERT_ENV: &str = "MOKV_CACERT";
pub(crate) const CERT_ENV: &str = "MOKV_CERT";
pub(crate) const KEY_ENV: &str = "MOKV_KEY";
pub(crate) const SERVER_NAME_ENV: &str = "MOKV_TLS_SERVER_NAME";
pub(crate) const USER_ENV: &str = "MOKV_USER";
pub(crate) const PASSWORD_ENV: &str = "MOKV_PASSWORD";
pub(crate) const PASSWORD_FILE_ENV: &str = "MOKV_PASSWORD_FILE";
/// Passes the lock's key to the command of `mokv lock` or `mokv elect`.
pub(crate) const LOCK_KEY_ENV: &str = "MOKV_LOCK_KEY";
/// Passes the lock's fencing revision to the command of `mokv lock` or `mokv elect`.
pub(crate) const LOCK_REVISION_ENV: &str = "MOKV_LOCK_REVISION";
/// Marks the processes of a command that runs under a lock. If `mokv lock` is killed, its helper
/// process `mokv guard` finds them by this variable, and kills them.
pub(crate) const LOCK_JOB_ENV: &str = "MOKV_LOCK_JOB";
/// The variables that describe an event to the command that `mokv watch` runs.
pub(crate) const WATCH_ENVS: [&str; 5] = [
    "MOKV_WATCH_EVENT_TYPE",
    "MOKV_WATCH_REVISION",
    "MOKV_WATCH_KEY",
    "MOKV_WATCH_KEY_ENCODING",
    "MOKV_WATCH_INITIAL",
];
/// The variable in which `mokv dev` passes its process id to its servers.
pub(crate) const PARENT_PID_ENV: &str = "MOKV_DEV_PARENT_PID";
/// Turns off the check that rejects a flag name after a typographic dash, for when such an argument
/// is intended.
pub(crate) const VERBATIM_ENV: &str = "MOKV_VERBATIM";

/// The known variables that are not settings of a server.
const OTHER_NAMES: [&str; 13] = [
    ENDPOINTS_ENV,
    CACERT_ENV,
    CERT_ENV,
    KEY_ENV,
    SERVER_NAME_ENV,
    USER_ENV,
    PASSWORD_ENV,
    PASSWORD_FILE_ENV,
    LOCK_KEY_ENV,
    LOCK_REVISION_ENV,
    LOCK_JOB_ENV,
    PARENT_PID_ENV,
    VERBATIM_ENV,
];

/// The value of an option that can be passed to a child process in a variable.
pub(crate) enum EnvValue<'a> {
    Text(&'a str),
    File(&'a Path),
}

/// Returns the environment variables that pass this command's connection `options`, given by
/// variable name, on to a child process. Variables that the child inherits with the right value are
/// left out.
///
/// Returns `None` if an inherited variable differs from its option. The user has then overridden it
/// with a flag for this command only, and meant the variable's value for the child.
pub(crate) fn variables_for_child(
    options: &[(&'static str, Option<EnvValue<'_>>)],
) -> Option<Vec<(&'static str, OsString)>> {
    let mut added = Vec::new();
    for (name, value) in options {
        match (std::env::var_os(name).filter(|current| !current.is_empty()), value) {
            (None, None) => {}
            (None, Some(EnvValue::Text(text))) => added.push((*name, text.into())),
            (None, Some(EnvValue::File(path))) => {
                // Pass an absolute path, because the child may change its working directory.
                let path = values::expand_home(path.to_path_buf()).ok()?;
                // Pass only regular files. If the path is a pipe, this process has already consumed
                // its contents, so the child would block on it.
                if path.is_file() {
                    added.push((*name, std::path::absolute(path).ok()?.into()));
                }
            }
            (Some(set), Some(EnvValue::Text(text))) if set == **text => {}
            (Some(set), Some(EnvValue::File(path))) if set == path.as_os_str() => {}
            (Some(_), _) => return None,
        }
    }

    Some(added)
}

/// An environment variable that begins with `MOKV_`, but that mökv does not read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UnknownVariable {
    pub(crate) name: String,
    /// The known variable with the closest name, if one is close enough to suggest.
    pub(crate) similar: Option<String>,
}

/// Returns the `MOKV_*` variables in this process's environment that mökv does not read, which are
/// probably typos. `settings` yields the names of the variables that a server reads. Those of the
/// client commands are known here.
pub(crate) fn unknown_variables(settings: impl Iterator<Item = String>) -> Vec<UnknownVariable> {
    let text = |text: OsString| text.to_string_lossy().into_owned();
    unknown_among(settings, std::env::vars_os().map(|(name, value)| (text(name), text(value))))
}

/// Returns a warning for each unknown variable that resembles a known one. Other unknown variables
/// may belong to the user's own scripts.
pub(crate) fn misspelled(settings: impl Iterator<Item = String>) -> impl Iterator<Item = String> {
    unknown_variables(settings).into_iter().filter_map(|UnknownVariable { name, similar }| {
        Some(format!("unknown variable {name} is ignored; did you mean {}?", similar?))
    })
}

fn unknown_among(
    settings: impl Iterator<Item = String>,
    variables: impl Iterator<Item = (String, String)>,
) -> Vec<UnknownVariable> {
    let others = OTHER_NAMES.into_iter().chain(WATCH_ENVS);
    let known: Vec<String> = settings.chain(others.map(str::to_owned)).collect();
    variables
        .filter(|(name, _)| name.to_ascii_uppercase().starts_with("MOKV_") && !known.contains(name))
        .filter(|(name, value)| !value.is_empty() && !is_service_link(name, value))
        .map(|(name, _)| UnknownVariable {
            similar: closest_name(&name.to_ascii_uppercase(), known.iter().map(String::as_str), 2)
                .map(str::to_owned),
            name: display_name(&name),
        })
        .collect()
}

/// Returns whether the variable is a Kubernetes service link. For a service `mokv-rpc`, Kubernetes
/// sets `MOKV_RPC_PORT=tcp://10.0.0.1:8400`, `MOKV_RPC_SERVICE_HOST`, `MOKV_RPC_PORT_8400_TCP_ADDR`
/// and others in all pods of the namespace.
pub(crate) fn is_service_link(name: &str, value: &str) -> bool {
    ["tcp://", "udp://"].iter().any(|scheme| value.starts_with(scheme))
        || ["_SERVICE_HOST", "_SERVICE_PORT", "_PORT_"].iter().any(|part| name.contains(part))
}

/// Returns the closest of the known names, if it is within `max_edits` of `name`.
pub(crate) fn closest_name<'a>(
    name: &str,
    known: impl Iterator<Item = &'a str>,
    max_edits: usize,
) -> Option<&'a str> {
    let (edits, closest) =
        known.map(|known| (strsim::damerau_levenshtein(name, known), known)).min()?;
    (edits <= max_edits).then_some(closest)
}

#[cfg(test)]
mod tests {
    use clap::Args;

    use super::*;
    use crate::cli::client::ClientArgs;

    #[test]
    fn every_variable_of_a_client_is_known() {
        let client = ClientArgs::augment_args(clap::Command::new("client"));
        for name in client.get_arguments().filter_map(|arg| arg.get_env()?.to_str()) {
            assert!(OTHER_NAMES.contains(&name), "{name}");
        }
    }

    #[test]
    fn mistyped_variables_are_found_and_those_of_kubernetes_are_not() {
        let variables = [
            ("MOKV_DATADIR", "/d"),
            ("MOKV_ENDPOINT", "a:1"),
            ("mokv_shards", "2"),
            ("MOKV_COLOUR", "red"),
            ("MOKV_DATA_DIR", "/d"),
            ("MOKV_ENDPOINTS", "a:1"),
            ("MOKV_WATCH_KEY", "k"),
            ("MOKV_EMPTY", ""),
            ("MOKV_PORT", "tcp://10.0.0.1:8400"),
            ("MOKV_PORT_8400_TCP_PROTO", "tcp"),
            ("MOKV_SERVICE_PORT_RPC", "8400"),
            ("PATH", "/bin"),
        ];
        let found = unknown_among(
            crate::cli::config::env_names(),
            variables.into_iter().map(|(name, value)| (name.into(), value.into())),
        );
        let found: Vec<_> = found.iter().map(|it| (&*it.name, it.similar.as_deref())).collect();
        let expected = [
            ("MOKV_DATADIR", Some("MOKV_DATA_DIR")),
            ("MOKV_ENDPOINT", Some("MOKV_ENDPOINTS")),
            ("mokv_shards", Some("MOKV_SHARDS")),
            ("MOKV_COLOUR", None),
        ];
        assert_eq!(found, expected);
    }
}

//! Finds `MOKV_*` variables that mökv does not read, so that a typing error is not ignored. Turns
//! options into variables for a child process.

use std::ffi::OsString;
use std::path::Path;

use clap::Args;

use super::client::ClientArgs;
use super::{config, lock, marks, parent, values};

/// The value of an option that a variable can also set.
pub(super) enum Value<'a> {
    Text(&'a str),
    File(&'a Path),
}

/// Returns the variables that a child needs in addition to this environment to have `options`.
/// Returns `None` if the environment has another value for one of them: it is meant for the child.
pub(super) fn additions(
    options: &[(&'static str, Option<Value<'_>>)],
) -> Option<Vec<(&'static str, OsString)>> {
    let mut added = Vec::new();
    for (name, value) in options {
        match (std::env::var_os(name).filter(|it| !it.is_empty()), value) {
            (None, None) => {}
            (None, Some(Value::Text(text))) => added.push((*name, text.into())),
            (None, Some(Value::File(path))) => {
                // The child may change its directory.
                let path = values::expand_home(path.to_path_buf()).ok()?;
                // This process has emptied a pipe, and the child would wait for another writer.
                if path.is_file() {
                    added.push((*name, std::path::absolute(path).ok()?.into()));
                }
            }
            (Some(set), Some(Value::Text(text))) if set == **text => {}
            (Some(set), Some(Value::File(path))) if set == path.as_os_str() => {}
            (Some(_), _) => return None,
        }
    }
    Some(added)
}

/// A variable that begins with `MOKV_` and has no meaning.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Unknown {
    pub(super) name: String,
    /// The known variable with almost this name.
    pub(super) similar: Option<String>,
}

/// Returns the unknown variables of this process.
pub(super) fn unknown() -> Vec<Unknown> {
    let text = |text: OsString| text.to_string_lossy().into_owned();
    unknown_among(std::env::vars_os().map(|(name, value)| (text(name), text(value))))
}

fn unknown_among(variables: impl Iterator<Item = (String, String)>) -> Vec<Unknown> {
    let client = ClientArgs::augment_args(clap::Command::new("client"));
    let of_clients = client.get_arguments().filter_map(|arg| arg.get_env()?.to_str());
    let others = of_clients
        .chain([parent::PARENT_PID_ENV, lock::KEY_ENV, lock::REVISION_ENV, marks::VERBATIM_ENV])
        .map(str::to_owned);
    let known: Vec<String> = config::env_names().chain(others).collect();
    variables
        .filter(|(name, _)| name.to_ascii_uppercase().starts_with("MOKV_") && !known.contains(name))
        .filter(|(name, value)| !value.is_empty() && !is_service_link(name, value))
        .map(|(name, _)| Unknown {
            similar: similar(&name.to_ascii_uppercase(), known.iter().map(String::as_str), 2)
                .map(str::to_owned),
            name: name.escape_debug().to_string(),
        })
        .collect()
}

/// Returns whether Kubernetes set the variable. For a service `mokv-rpc`, it sets
/// `MOKV_RPC_PORT=tcp://10.0.0.1:8400`, `MOKV_RPC_SERVICE_HOST`, `MOKV_RPC_PORT_8400_TCP_ADDR` and
/// others in the pods of the namespace.
pub(super) fn is_service_link(name: &str, value: &str) -> bool {
    ["tcp://", "udp://"].iter().any(|scheme| value.starts_with(scheme))
        || ["_SERVICE_HOST", "_SERVICE_PORT", "_PORT_"].iter().any(|part| name.contains(part))
}

/// Returns the closest of the known names, if it is within `max_edits` of `name`.
pub(super) fn similar<'a>(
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
    use super::*;

    #[test]
    fn mistyped_variables_are_found_and_those_of_kubernetes_are_not() {
        let variables = [
            ("MOKV_DATADIR", "/d"),
            ("MOKV_ENDPOINT", "a:1"),
            ("mokv_shards", "2"),
            ("MOKV_COLOUR", "red"),
            ("MOKV_DATA_DIR", "/d"),
            ("MOKV_ENDPOINTS", "a:1"),
            ("MOKV_EMPTY", ""),
            ("MOKV_PORT", "tcp://10.0.0.1:8400"),
            ("MOKV_PORT_8400_TCP_PROTO", "tcp"),
            ("MOKV_SERVICE_PORT_RPC", "8400"),
            ("PATH", "/bin"),
        ];
        let found =
            unknown_among(variables.into_iter().map(|(name, value)| (name.into(), value.into())));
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

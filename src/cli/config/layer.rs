//! The values that one source has for the settings, and the errors in them.

use std::collections::BTreeMap;
use std::io;

use crate::cli::exit::CliError;

/// The value that a source has for a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Given {
    /// The value. Commas separate the items of a list.
    pub(super) text: String,
    /// The place to correct: `--rpc-port`, `MOKV_RPC_PORT`, `mokv.yaml: rpc-port`.
    pub(super) origin: String,
}

impl Given {
    pub(super) fn new(text: String, origin: String) -> Given {
        Given { text, origin }
    }
}

pub(super) type Layer = BTreeMap<&'static str, Given>;

/// The reason why the settings are invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    /// The file cannot be read.
    #[error("{path}: {source}; give --config-file a file that can be read")]
    Unreadable {
        path: String,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The file is not YAML, or not a list of keys and values.
    #[error("{path}: {problem}")]
    Malformed {
        path: String,
        /// The error and its position.
        problem: String,
    },
    /// The file has an unknown key.
    #[error("{path}: unknown key {key}; {hint}")]
    UnknownKey {
        path: String,
        /// The key as written.
        key: String,
        /// The closest known key, or where to find all.
        hint: String,
    },
    /// No source gives the data directory. The text has the remedy.
    #[error("{0}")]
    NoDataDir(String),
    /// A value is invalid.
    #[error("{origin}: {problem}")]
    BadValue {
        /// The place to correct.
        origin: String,
        /// The error and the valid values.
        problem: String,
    },
}

impl From<ConfigError> for CliError {
    fn from(error: ConfigError) -> CliError {
        CliError::Usage(error.to_string())
    }
}

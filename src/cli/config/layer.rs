//! The unparsed setting values from one source (flags, environment or config file), and the errors
//! that settings can have.

use std::collections::BTreeMap;
use std::io;

use crate::cli::exit::CliError;

/// The unparsed value of one setting, and where it was set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SettingValue {
    /// The setting's value as it would be written after its flag. A list has commas between its
    /// items.
    pub(super) text: String,
    /// Where the value was set, for messages: `--rpc-port`, `MOKV_RPC_PORT` or
    /// `mokv.yaml: rpc-port`.
    pub(super) origin: String,
}

impl SettingValue {
    pub(super) fn new(text: String, origin: String) -> SettingValue {
        SettingValue { text, origin }
    }
}

/// The values that one source provides, by setting name.
pub(super) type SettingsLayer = BTreeMap<&'static str, SettingValue>;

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
        /// What is wrong with the file's YAML, with the line number if it is known.
        problem: String,
    },
    /// The file has an unknown key.
    #[error("{path}: unknown key {key}; {hint}")]
    UnknownKey {
        path: String,
        /// The unknown key from the config file, escaped and shortened for the message.
        key: String,
        /// A suggestion of the most similar known key, or else the command that lists all keys.
        hint: String,
    },
    /// No source sets the data directory. The text says how to set it.
    #[error("{0}")]
    NoDataDir(String),
    /// A value is invalid.
    #[error("{origin}: {problem}")]
    BadValue {
        /// Where the value was set: the flag, the variable or the file's key.
        origin: String,
        /// Why the value was rejected, and what to give instead.
        problem: String,
    },
}

impl From<ConfigError> for CliError {
    fn from(error: ConfigError) -> CliError {
        CliError::Usage(error.to_string())
    }
}

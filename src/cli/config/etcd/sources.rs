//! Reads etcd's flags from the command line, the `ETCD_*` variables, or a file.
//!
//! As in etcd, a config file replaces both other sources, and setting both a flag and its variable
//! is a conflict.

use std::collections::BTreeMap;
use std::ffi::OsString;

use super::table::{self, EtcdFlag, EtcdFlagEffect};
use crate::cli::config::layer::SettingValue;
use crate::cli::config::yaml::{self, YamlMapping, YamlNode, YamlScalar, YamlScalarType};
use crate::cli::input::environment::{closest_name, is_service_link};
use crate::cli::input::values;
use crate::cli::quoting::{display_name, quote};

/// The maximum edit distance between an unknown flag and the flag that is suggested for it.
const MAX_TYPO_EDITS: usize = 3;
/// The duration flags for which a plain number in a config file means nanoseconds.
const NANOSECOND_FLAGS: [&str; 6] = [
    "grpc-keepalive-interval",
    "grpc-keepalive-timeout",
    "watch-progress-notify-interval",
    "corrupt-check-time",
    "warning-unary-request-duration",
    "warning-apply-duration",
];
/// The supported flags whose value in a config file is a number, which may be written in any YAML
/// notation.
const NUMERIC_FLAGS: [&str; 9] = [
    "heartbeat-interval",
    "election-timeout",
    "auto-compaction-retention",
    "auth-token-ttl",
    "bcrypt-cost",
    "self-signed-cert-validity",
    "max-txn-ops",
    "max-request-bytes",
    "quota-backend-bytes",
];

/// The etcd flags that were set, each with its value and its origin.
#[derive(Clone, Debug, Default)]
pub(crate) struct EtcdFlags {
    values: BTreeMap<&'static str, SettingValue>,
    /// For the "ignored" warning: unknown variables and keys, and flags that a config file has
    /// overridden.
    pub(super) unused: Vec<String>,
    /// An error message for each security option that is set but has no effect, here as in etcd,
    /// such as a TLS flag that a config file overrides. These errors stop the start, unless the
    /// data directory comes from etcd.
    pub(super) unenforced: Vec<String>,
}

impl EtcdFlags {
    /// Parses a command line with the syntax of Go's package `flag`. Returns `None` if it asks for
    /// help.
    pub(crate) fn from_words(words: &[OsString]) -> Result<Option<EtcdFlags>, String> {
        let mut flags = EtcdFlags::default();
        let mut words = words.iter().map(|word| word.to_str().ok_or_else(|| not_utf8(word)));
        while let Some(word) = words.next().transpose()? {
            let word = match word {
                "--" => match words.next().transpose()? {
                    Some(word) => return Err(not_a_flag(word)),
                    None => break,
                },
                word => word,
            };

            let rest = word.strip_prefix("--").or(word.strip_prefix('-'));
            let rest = rest.ok_or_else(|| not_a_flag(word))?;
            let (name, value) =
                rest.split_once('=').map_or((rest, None), |(name, value)| (name, Some(value)));
            if matches!(name, "h" | "help") {
                return Ok(None);
            }

            let flag = table::find(name).ok_or_else(|| unknown_flag(name))?;
            let value = match value {
                Some(value) => value,
                None if flag.is_switch => "true",
                None => words.next().ok_or_else(|| format!("--{name} needs a value"))??,
            };
            flags.set(flag, SettingValue::new(value.to_owned(), format!("--{name}")))?;
        }
        Ok(Some(flags))
    }

    /// Adds the `ETCD_*` variables. An empty one counts as not set.
    pub(super) fn add_variables(&mut self, env: &[(OsString, OsString)]) -> Result<(), String> {
        let has_file = self.get("config-file").is_some()
            || env.iter().any(|(name, value)| name == "ETCD_CONFIG_FILE" && !value.is_empty());
        for (variable, value) in env.iter().filter(|(_, value)| !value.is_empty()) {
            let variable = variable.to_string_lossy();
            let Some(name) = variable.strip_prefix("ETCD_") else { continue };
            if name == "ROOT_PASSWORD" {
                // The start script of some etcd container images enables authentication if
                // ETCD_ROOT_PASSWORD is set. mökv does not, so warn that the variable is ignored.
                self.unused.push(format!("{variable} (access control needs `mokv auth enable`)"));
                continue;
            }

            // Container images put their version in ETCD_VERSION, so it must not act as
            // `--version`.
            let flag = table::find(&name.to_ascii_lowercase().replace('_', "-"));
            let Some(flag) = flag.filter(|flag| flag.name != "version") else {
                if !is_service_link(&variable, &value.to_string_lossy()) {
                    self.unused.push(display_name(variable));
                }
                continue;
            };

            let value = value.to_str().ok_or_else(|| format!("{variable}: {}", not_utf8(value)))?;
            if let Some(earlier) =
                self.set(flag, SettingValue::new(value.to_owned(), variable.to_string()))?
                && earlier.text != self.values[flag.name].text
            {
                // A command-line flag and its `ETCD_*` variable have different values, which is an
                // error. With a config file, neither value is used. The conflict is then an error
                // only if the variable asks for a security feature, which must not be dropped
                // silently.
                if !has_file || flag.requests_protection(&self.values[flag.name].text) {
                    let other = earlier.origin;
                    return Err(format!("{other} and {variable} differ; remove one of them"));
                }
                self.values.insert(flag.name, earlier);
            }
        }
        Ok(())
    }

    /// Returns the flags of the config file `yaml`, which replace those in `self`. `path` names the
    /// file in messages.
    pub(super) fn replaced_by_file(mut self, path: &str, yaml: &[u8]) -> Result<EtcdFlags, String> {
        let documents = yaml::documents(yaml).map_err(|problem| format!("{path}: {problem}"))?;
        let mut file =
            EtcdFlags { unused: std::mem::take(&mut self.unused), ..EtcdFlags::default() };
        // etcd reads only the first document of a YAML file, and ignores the command line and the
        // variables if there is a file. `self` holds those ignored values, so add the later
        // documents to it. The second loop below reports everything in `self` as having no effect.
        for (number, document) in (1..).zip(&documents) {
            match number {
                1 => file.add_section(&format!("{path}: "), None, document)?,
                _ => self.add_section(&format!("{path}, document {number}: "), None, document)?,
            }
        }
        file.unused.append(&mut self.unused);
        file.unenforced.append(&mut self.unenforced);
        for (flag, given) in self.iter().filter(|(flag, _)| flag.name != "config-file") {
            let remedy = format!("has no effect beside {path}; move it into the file");
            file.drop_value(flag, given, &remedy);
        }
        Ok(file)
    }

    /// Records that `dropped`, a value of `flag` that another value has overridden, has no effect.
    /// That is a warning, or an error with `remedy` if the value asks for a security feature. Does
    /// nothing if both values are equal.
    fn drop_value(&mut self, flag: EtcdFlag, dropped: &SettingValue, remedy: &str) {
        if self.get(flag.name).is_some_and(|given| given.text == dropped.text) {
            return;
        }
        match flag.requests_protection(&dropped.text) {
            true => self.unenforced.push(format!("{} {remedy}", dropped.origin)),
            false => self.unused.push(dropped.origin.clone()),
        }
    }

    /// Adds the keys of a config file, or of one of its sections, whose flag names begin with
    /// `prefix`. `location` prefixes the origin in messages. As in etcd, keys are case-insensitive,
    /// and the last value of a repeated key wins.
    fn add_section(
        &mut self,
        location: &str,
        prefix: Option<&str>,
        keys: &YamlMapping,
    ) -> Result<(), String> {
        for (key, value) in keys {
            let written = key.name().map_or_else(|| key.to_string(), display_name);
            let origin = format!("{location}{written}");
            let key = &*written.to_ascii_lowercase();
            let section = match key {
                "client-transport-security" | "discovery-config" => Some(""),
                "peer-transport-security" => Some("peer-"),
                _ => None,
            };

            let is_off = matches!(value, YamlNode::Scalar(scalar) if matches!(&*scalar.typed(), "false" | ""));
            let name = match (prefix.unwrap_or_default(), key) {
                ("", "allowed-hostname") => "client-cert-allowed-hostname".to_owned(),
                ("peer-", "allowed-cn" | "allowed-hostname") => format!("peer-cert-{key}"),
                // In the section `peer-transport-security`, keys have no `peer-` prefix, and etcd
                // silently ignores one such as `peer-cert-file`. Apply it anyway, because its
                // author clearly wanted that TLS option.
                ("peer-", _) if key.starts_with("peer-") && !is_off => key.to_owned(),
                (prefix, key) => format!("{prefix}{key}"),
            };

            match (section, table::find(&name), value) {
                (_, _, YamlNode::Scalar(YamlScalar { kind: YamlScalarType::Null, .. })) => {}
                (_, _, YamlNode::List(items)) if items.is_empty() => {}
                (Some(_), _, YamlNode::Mapping(keys)) => {
                    self.add_section(&format!("{origin}."), section, keys)?;
                }
                (Some(_), _, _) => return Err(format!("{origin}: expected keys of its own")),
                (None, Some(flag), _) => {
                    let text =
                        text_of(flag, value).map_err(|problem| format!("{origin}: {problem}"))?;
                    let earlier = self.set(flag, SettingValue { text, origin })?;
                    if let Some(mut earlier) =
                        earlier.filter(|previous| !matches!(&*previous.text, "false" | ""))
                    {
                        earlier.origin += " (an earlier value)";
                        self.drop_value(
                            flag,
                            &earlier,
                            "differs from the last one; remove one of them",
                        );
                    }
                }
                (None, None, _) if prefix.is_none() || is_off => self.unused.push(origin),
                (None, None, _) => {
                    self.unenforced.push(format!("{origin}: unknown key; remove or correct it"));
                }
            }
        }
        Ok(())
    }

    /// Sets a flag, and returns its earlier value.
    fn set(&mut self, flag: EtcdFlag, given: SettingValue) -> Result<Option<SettingValue>, String> {
        let SettingValue { text, origin } = given;
        let text = match text.trim() {
            text if !flag.is_switch => text,
            text => match text.to_ascii_lowercase().as_str() {
                "true" | "t" | "1" | "yes" | "on" => "true",
                "false" | "f" | "0" | "no" | "off" => "false",
                _ => return Err(format!("{origin}: {} is neither true nor false", quote(text))),
            },
        };
        Ok(self.values.insert(flag.name, SettingValue { text: text.to_owned(), origin }))
    }

    /// Returns a copy of the flags without `--initial-cluster`, and with
    /// `--initial-cluster-state=existing`. A member that has data needs neither flag, so it can
    /// restart with this copy even if their values are invalid.
    pub(super) fn for_restart(&self) -> EtcdFlags {
        let mut flags = self.clone();
        flags.values.remove("initial-cluster");
        let existing =
            SettingValue::new("existing".to_owned(), self.origin("initial-cluster-state"));
        flags.values.insert("initial-cluster-state", existing);
        flags
    }

    /// Returns the flags that ask for a feature that mökv lacks, each with its error.
    pub(super) fn unsupported(&self) -> impl Iterator<Item = (EtcdFlag, String)> {
        self.iter().filter_map(|(flag, SettingValue { text, origin })| {
            Some((flag, format!("{origin} is not supported: {}", flag.remedy(text)?)))
        })
    }

    /// Returns the flags that have a value.
    pub(super) fn iter(&self) -> impl Iterator<Item = (EtcdFlag, &SettingValue)> {
        table::flags().filter_map(|flag| Some((flag, self.get(flag.name)?)))
    }

    /// Returns the value of a flag, unless it is missing or empty.
    pub(super) fn get(&self, name: &str) -> Option<&SettingValue> {
        debug_assert!(table::find(name).is_some(), "{name} is a flag");
        self.values.get(name).filter(|given| !given.text.is_empty())
    }

    /// Returns the value of a flag, unless it is missing, empty or `false`.
    pub(crate) fn enabled(&self, name: &str) -> Option<&SettingValue> {
        self.get(name).filter(|given| given.text != "false")
    }

    /// Returns the items of a list.
    pub(super) fn list(&self, name: &str) -> Vec<String> {
        self.get(name).map_or_default(|given| values::list(&given.text))
    }

    /// Formats an error about the flag `name`, prefixed with where the flag was set.
    pub(super) fn error_for(&self, name: &str, problem: impl std::fmt::Display) -> String {
        format!("{}: {problem}", self.origin(name))
    }

    /// Returns where the flag was set (option, variable or file key), or `--name` if it is not set.
    pub(super) fn origin(&self, name: &str) -> String {
        self.get(name).map_or_else(|| format!("--{name}"), |given| given.origin.clone())
    }
}

/// Converts a value of a config file to the text that the flag would have on the command line.
fn text_of(flag: EtcdFlag, value: &YamlNode) -> Result<String, String> {
    match flag.name {
        "data-dir" => value.check_directory("")?,
        "name" => value.check_directory(".etcd")?,
        _ => {}
    }

    let is_typed = flag.is_switch
        || matches!(flag.effect, EtcdFlagEffect::Unsupported(_))
        || NUMERIC_FLAGS.contains(&flag.name);
    match value {
        YamlNode::Scalar(scalar)
            if scalar.kind == YamlScalarType::Number && NANOSECOND_FLAGS.contains(&flag.name) =>
        {
            Ok(format!("{}ns", scalar.normalized()))
        }
        YamlNode::Scalar(scalar) if is_typed => Ok(scalar.normalized()),
        _ => value.list_text(),
    }
}

fn not_utf8(text: &OsString) -> String {
    format!("{} is not UTF-8", quote(text))
}

fn not_a_flag(word: &str) -> String {
    format!("{} is not a flag; write the value of a switch as --flag=true", quote(word))
}

fn unknown_flag(name: &str) -> String {
    let hint = match closest_name(name, table::flags().map(|flag| flag.name), MAX_TYPO_EDITS) {
        Some(known) => format!("did you mean --{known}?"),
        None => "--help lists the flags".to_owned(),
    };
    format!("unknown flag --{}; {hint}", display_name(name))
}

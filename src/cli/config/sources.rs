//! Collects the unparsed values of a server's settings from flags, `MOKV_*` variables and a YAML
//! file. The values from one source form a *layer*. Flags override variables, which override the
//! file.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::{Arg, ArgAction, ArgMatches};

use super::layer::{ConfigError, SettingValue, SettingsLayer};
use super::table::{SETTINGS, SettingShape, SettingSpec, SettingTag, has_tag};
use super::yaml::{self, YamlNode, YamlScalarType};
use crate::cli::input::environment::{closest_name, is_service_link};
use crate::cli::input::values;
use crate::cli::quoting::{display_name, quote};

/// The maximum edit distance between an unknown key and the key that is suggested for it.
const MAX_TYPO_EDITS: usize = 3;
const CONFIG_FILE: &str = "config-file";
pub(super) const CONFIG_FILE_ENV: &str = "MOKV_CONFIG_FILE";
/// The heading under which `--help` lists the server's flags.
pub(crate) const HEADING: &str = "Server options";

/// The flags of a server. All are optional, because another source may have the value.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServeArgs {
    pub(super) config_file: Option<PathBuf>,
    pub(super) flags: SettingsLayer,
}

impl clap::Args for ServeArgs {
    fn augment_args(command: clap::Command) -> clap::Command {
        let help = format!(
            "Read options from this YAML file; its keys are the flag names [env: {CONFIG_FILE_ENV}]"
        );
        let file = Arg::new(CONFIG_FILE)
            .long(CONFIG_FILE)
            .value_name("FILE")
            .value_parser(clap::value_parser!(PathBuf))
            .help(help);
        command.next_help_heading(HEADING).arg(file).args(SETTINGS.iter().map(flag))
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for ServeArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<ServeArgs, clap::Error> {
        let given = |&SettingSpec { name, .. }| {
            let texts: Vec<String> = matches.try_get_many(name).ok()??.cloned().collect();
            Some((name, SettingValue::new(texts.join(","), format!("--{name}"))))
        };
        let flags = SETTINGS.iter().filter_map(given).collect();
        Ok(ServeArgs { config_file: matches.get_one(CONFIG_FILE).cloned(), flags })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|args| *self = args)
    }
}

fn flag(setting: &SettingSpec) -> Arg {
    let mut help = format!("{} [env: {}]", setting.help, setting.variable());
    let default = setting.default_text();
    if !default.is_empty() {
        help += &format!(" [default: {default}]");
    }
    let flag = Arg::new(setting.name).long(setting.name).value_name(setting.value_name).help(help);
    match setting.shape {
        SettingShape::One | SettingShape::Text => flag,
        SettingShape::Switch => {
            flag.num_args(0..=1).require_equals(true).default_missing_value("true")
        }
        SettingShape::List => flag.action(ArgAction::Append),
    }
}

/// Returns the names of all environment variables that a server reads.
pub(crate) fn env_names() -> impl Iterator<Item = String> {
    SETTINGS.iter().map(SettingSpec::variable).chain([CONFIG_FILE_ENV.to_owned()])
}

impl ServeArgs {
    /// Returns the flag, variable or config file key that sets a server's data directory, name,
    /// addresses or TLS in the style of `mokv serve`, if there is one.
    ///
    /// `mokv doctor` uses this to tell whether a server is configured that way or with etcd's
    /// flags. Tuning settings, such as memory limits, say nothing about that, because they apply in
    /// both cases.
    pub(crate) fn server_identifying_origin(
        &self,
        env: &dyn Fn(&str) -> Option<OsString>,
    ) -> Result<Option<String>, ConfigError> {
        let identifies_server = |name: &str| has_tag(name, SettingTag::Server);
        Ok(merge(self, env)?
            .into_iter()
            .find(|(name, _)| identifies_server(name))
            .map(|(_, given)| given.origin))
    }

    /// Returns the config file that the flag or the variable names.
    pub(crate) fn config_path(
        &self,
        env: &dyn Fn(&str) -> Option<OsString>,
    ) -> Result<Option<PathBuf>, ConfigError> {
        let from_env = || env(CONFIG_FILE_ENV).filter(|text| !text.is_empty()).map(PathBuf::from);
        let path = self.config_file.clone().or_else(from_env).map(values::expand_home);
        path.transpose()
            .map_err(|problem| ConfigError::BadValue { origin: CONFIG_FILE.to_owned(), problem })
    }

    /// Returns the environment variables that are equivalent to these flags.
    pub(crate) fn to_variables(&self) -> Vec<(OsString, OsString)> {
        let file = self.config_file.iter().map(|path| (CONFIG_FILE_ENV.into(), path.into()));
        let variable = |setting: &SettingSpec| {
            Some((setting.variable().into(), (&self.flags.get(setting.name)?.text).into()))
        };
        SETTINGS.iter().filter_map(variable).chain(file).collect()
    }
}

/// Returns the text of each given setting, from the source with the highest precedence.
pub(super) fn merge(
    args: &ServeArgs,
    env: &dyn Fn(&str) -> Option<OsString>,
) -> Result<SettingsLayer, ConfigError> {
    let env = |name: &str| env(name).filter(|text| !text.is_empty());
    let mut merged = match args.config_path(&env)? {
        Some(path) => file_layer(&path)?,
        None => SettingsLayer::new(),
    };
    merged.extend(env_layer(&env)?);
    merged.extend(args.flags.clone());
    Ok(merged)
}

fn env_layer(env: &dyn Fn(&str) -> Option<OsString>) -> Result<SettingsLayer, ConfigError> {
    let mut layer = SettingsLayer::new();
    for key in SETTINGS {
        let origin = key.variable();
        match env(&origin).map(OsString::into_string) {
            None => {}
            Some(Ok(text)) if is_service_link(&origin, &text) => {}
            Some(Ok(text)) => drop(layer.insert(key.name, SettingValue::new(text, origin))),
            Some(Err(bytes)) => {
                let problem = format!("{} is not UTF-8", quote(bytes));
                return Err(ConfigError::BadValue { origin, problem });
            }
        }
    }
    Ok(layer)
}

fn file_layer(path: &Path) -> Result<SettingsLayer, ConfigError> {
    let file = display_name(path);
    let text = crate::text::read(path)
        .map_err(|source| ConfigError::Unreadable { path: file.clone(), source })?;
    let malformed = |problem: String| ConfigError::Malformed { path: file.clone(), problem };
    let documents = yaml::documents(&text).map_err(malformed)?;
    if documents.len() > 1 {
        return Err(malformed("it has more than one document; remove the line `---`".to_owned()));
    }

    let mut layer = SettingsLayer::new();
    let mut keys = BTreeSet::new();
    for (key, value) in documents.iter().flatten() {
        let Some(key) = key.name() else {
            return Err(malformed(format!("a key is {key}, not a name")));
        };
        if !keys.insert(key) {
            return Err(malformed(format!("duplicate entry with key {}", quote(key))));
        }
        let Some(known) = SETTINGS.iter().find(|known| known.name == key) else {
            return Err(ConfigError::UnknownKey {
                path: file.clone(),
                key: display_name(key),
                hint: unknown_key_hint(key),
            });
        };
        let origin = format!("{file}: {key}");
        match text_of(known, value) {
            Ok(Some(text)) => drop(layer.insert(known.name, SettingValue { text, origin })),
            Ok(None) => {} // `key:` without a value has no effect
            Err(problem) => return Err(ConfigError::BadValue { origin, problem }),
        }
    }
    Ok(layer)
}

/// Returns a YAML value as the text that a flag would have, or `None` if it is empty.
fn text_of(setting: &SettingSpec, value: &YamlNode) -> Result<Option<String>, String> {
    if setting.name == "data-dir" {
        value.check_directory("")?;
    }
    match (value, setting.shape) {
        (YamlNode::Scalar(scalar), _) if scalar.kind == YamlScalarType::Null => Ok(None),
        (YamlNode::Scalar(scalar), SettingShape::One | SettingShape::Switch) => {
            Ok(Some(scalar.normalized()))
        }
        (YamlNode::Scalar(_), _) | (_, SettingShape::List) => value.list_text().map(Some),
        _ => Err(format!("expected one value, found {value}")),
    }
}

fn unknown_key_hint(key: &str) -> String {
    let names = SETTINGS.iter().map(|setting| setting.name);
    match closest_name(&key.to_lowercase().replace('_', "-"), names, MAX_TYPO_EDITS) {
        Some(known) => format!("did you mean {known}?"),
        None => "`mokv config` lists the keys".to_owned(),
    }
}

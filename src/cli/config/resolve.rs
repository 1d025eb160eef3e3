//! Parses and validates a server's settings, after their texts from flags, variables and the config
//! file were merged. Also warns about values that are probably mistakes.

use std::ffi::OsString;
use std::path::PathBuf;

use super::layer::{ConfigError, SettingValue, SettingsLayer};
use super::ports::{ListenerFlags, ServeOptions};
use super::sources::{ServeArgs, env_names, merge};
use super::table::SETTINGS;
use crate::cli::input::environment::{self, UnknownVariable};
use crate::server::preflight::{CheckResult, PreflightCheck, check_data_dir_is_set};
use crate::server::{ServerSettings, SettingsError};

/// Validated settings, with warnings about probable mistakes.
#[derive(Debug)]
pub(crate) struct ResolvedSettings {
    pub(crate) settings: ServerSettings,
    /// The flags of `mokv serve` from which `settings.network` was derived.
    pub(crate) ports: ListenerFlags,
    pub(crate) warnings: Vec<PreflightCheck>,
}

/// Returns the settings from the flags, the environment, and the config file if one is given.
/// Fails unless they have a data directory.
pub(crate) fn resolve(args: &ServeArgs) -> Result<ResolvedSettings, ConfigError> {
    let resolved = resolve_with(args, &|name| std::env::var_os(name))?;
    match check_data_dir_is_set(&resolved.settings) {
        Some(unset) => Err(ConfigError::NoDataDir(unset.to_string())),
        None => Ok(resolved),
    }
}

/// Returns a server's settings from its flags, the environment variables that `env` looks up, and
/// the config file. Unlike `resolve`, it succeeds even if none of them sets the data directory.
pub(crate) fn resolve_with(
    args: &ServeArgs,
    env: &dyn Fn(&str) -> Option<OsString>,
) -> Result<ResolvedSettings, ConfigError> {
    apply(ServerSettings::default(), merge(args, env)?, ServeOptions::derive_network)
}

/// Returns the data directory, if any source sets it. The other settings are not validated, because
/// they may be incomplete: a command run in the server's container inherits the server's variables,
/// but not its flags.
pub(crate) fn given_data_dir(args: &ServeArgs) -> Result<Option<PathBuf>, ConfigError> {
    let mut merged = merge(args, &|name| std::env::var_os(name))?;
    merged.retain(|name, _| *name == "data-dir");
    if merged.is_empty() {
        return Ok(None);
    }
    Ok(Some(
        apply(ServerSettings::default(), merged, ServeOptions::derive_network)?.settings.data_dir,
    ))
}

/// Returns the settings for `mokv etcd`. `flags`, translated from etcd's flags, override the
/// `MOKV_*` sources, which override `defaults`.
pub(super) fn resolve_for_etcd(
    defaults: ServerSettings,
    flags: SettingsLayer,
    env: &dyn Fn(&str) -> Option<OsString>,
) -> Result<ResolvedSettings, ConfigError> {
    let merged = merge(&ServeArgs { config_file: None, flags }, env)?;
    if let Some((_, given)) = merged.iter().find(|(name, _)| name.starts_with("tls-")) {
        let problem = "it has no effect with etcd's flags, which decide TLS; remove it".to_owned();
        return Err(ConfigError::BadValue { origin: given.origin.clone(), problem });
    }
    apply(defaults, merged, |_| Ok(()))
}

/// Parses the values in `merged`, applies them to `defaults`, and validates the result. `complete`
/// then fills in derived settings.
pub(super) fn apply(
    defaults: ServerSettings,
    merged: SettingsLayer,
    complete: fn(&mut ServeOptions) -> Result<(), SettingsError>,
) -> Result<ResolvedSettings, ConfigError> {
    let mut options = ServeOptions { server: defaults, ports: ListenerFlags::default() };
    for setting in SETTINGS {
        if let Some(SettingValue { text, origin }) = merged.get(setting.name) {
            (setting.set)(&mut options, text.trim())
                .map_err(|problem| ConfigError::BadValue { origin: origin.clone(), problem })?;
        }
    }

    options.server.validate().and_then(|()| complete(&mut options)).map_err(|error| {
        let by_default = || format!("--{} (not given, this is its default)", error.key);
        let origin = merged.get(error.key).map_or_else(by_default, |given| given.origin.clone());
        ConfigError::BadValue { origin, problem: error.problem }
    })?;
    let ServeOptions { server: settings, ports } = options;
    Ok(ResolvedSettings { warnings: warnings(&settings), settings, ports })
}

/// Returns warnings about unknown variables, and about a data directory with an odd name.
fn warnings(settings: &ServerSettings) -> Vec<PreflightCheck> {
    let mut checks = Vec::new();
    let mut warn = |detail: String, fix: &str| {
        checks.push(PreflightCheck {
            name: "settings",
            outcome: CheckResult::Warn,
            detail,
            fix: Some(fix.to_owned()),
        });
    };
    for UnknownVariable { name, similar } in environment::unknown_variables(env_names()) {
        let fix = similar.map(|similar| format!("did you mean {similar}?"));
        warn(
            format!("unknown variable {name} is ignored"),
            fix.as_deref().unwrap_or("`mokv --help` lists the variables"),
        );
    }

    let dir = settings.data_dir.to_string_lossy();
    if dir.starts_with(['~', '$']) {
        warn(
            format!("the data directory is ./{dir}, below the working directory"),
            "if that is not meant, stop the server, move the directory and give its full path",
        );
    }
    checks
}

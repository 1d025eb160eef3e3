//! Selects the settings that `mokv dev`, which runs a local cluster, passes to its servers.
//!
//! All settings apply, except those that identify a particular server: `mokv dev` chooses these
//! itself, and rejects their flags. If such a setting is in an environment variable or a config
//! file, it is probably meant for another server, as in the container image. It is then skipped
//! with a warning. The other settings still apply, so a dev cluster can run with production's
//! limits.

use std::ffi::OsString;

use clap::{ArgMatches, Args, Command, FromArgMatches};

use super::layer::{ConfigError, SettingValue};
use super::resolve::apply;
use super::sources::{CONFIG_FILE_ENV, HEADING, ServeArgs, merge};
use super::table::{SETTINGS, SettingTag, has_tag};
use crate::server::ServerSettings;

/// The flags of a server, without `--data-dir`. Flags that `mokv dev` rejects are hidden from its
/// help.
#[derive(Clone, Debug, Default)]
pub(crate) struct DevTuningArgs(ServeArgs);

/// The settings that all servers of a dev cluster share.
#[derive(Debug)]
pub(crate) struct DevTuning {
    /// The default server settings with the user's shared settings applied. `mokv dev` derives each
    /// server's settings from them.
    pub(crate) settings: ServerSettings,
    /// The same settings as command-line flags.
    pub(crate) flags: Vec<String>,
    /// The variables and config file keys that `mokv dev` ignores because they are probably meant
    /// for another server, such as `MOKV_DATA_DIR`. A warning lists them.
    pub(crate) left_out: Vec<String>,
}

impl Args for DevTuningArgs {
    fn augment_args(command: Command) -> Command {
        let all = ServeArgs::augment_args(Command::new("serve"));
        let flags = all.get_arguments().filter(|flag| flag.get_id() != "data-dir");
        let flags = flags.map(|flag| {
            let is_hidden = flag.is_hide_set() || remedy(flag.get_id().as_str()).is_some();
            flag.clone().hide(is_hidden).hide_short_help(true).display_order(None)
        });
        command.next_help_heading(HEADING).args(flags)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for DevTuningArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<DevTuningArgs, clap::Error> {
        ServeArgs::from_arg_matches(matches).map(DevTuningArgs)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.update_from_arg_matches(matches)
    }
}

impl DevTuningArgs {
    /// Returns the settings from the flags, the variables of `env`, and the config file.
    pub(crate) fn resolve(
        &self,
        env: &dyn Fn(&str) -> Option<OsString>,
    ) -> Result<DevTuning, ConfigError> {
        let DevTuningArgs(args) = self;
        for (name, given) in &args.flags {
            if let Some(remedy) = remedy(name) {
                let problem = format!("`mokv dev` sets this itself; {remedy}");
                return Err(ConfigError::BadValue { origin: given.origin.clone(), problem });
            }
        }

        let mut merged = merge(args, env)?;
        let mut left_out = Vec::new();
        merged.retain(|name, given| {
            let applies = args.flags.contains_key(name) || !is_server_specific(name);
            if !applies {
                left_out.push(given.origin.clone());
            }
            applies
        });

        // The `shards` setting is the number of threads that serve requests. Default to one per
        // server, because all servers of the dev cluster share this machine's cores.
        merged
            .entry("shards")
            .or_insert_with(|| SettingValue::new("1".to_owned(), "--shards".to_owned()));

        let flags = merged.iter().map(|(name, given)| format!("--{name}={}", given.text)).collect();
        let settings = apply(ServerSettings::default(), merged, |_| Ok(()))?.settings;
        Ok(DevTuning { settings, flags, left_out })
    }
}

impl DevTuning {
    /// Returns the names of the variables that configure one particular server, such as
    /// `MOKV_DATA_DIR`. `mokv dev` removes them from the environment of the command that it runs,
    /// which could otherwise act on the files or addresses of a real server.
    pub(crate) fn server_specific_variables() -> impl Iterator<Item = String> {
        let settings = SETTINGS.iter().filter(|setting| is_server_specific(setting.name));
        settings.map(|setting| setting.variable()).chain([CONFIG_FILE_ENV.to_owned()])
    }
}

fn is_server_specific(name: &str) -> bool {
    remedy(name).is_some() || has_tag(name, SettingTag::File)
}

/// Returns what to do instead if `mokv dev` does not accept the setting `name`, or `None` if it
/// does.
fn remedy(name: &str) -> Option<&'static str> {
    match name {
        "rpc-port" | "bind-addr" => Some("give --base-port"),
        "metrics-port" => Some("give --metrics-base-port"),
        _ if name.starts_with("tls-") => Some("give --tls, or start a server with `mokv serve`"),
        _ if has_tag(name, SettingTag::Server) || has_tag(name, SettingTag::Bootstrap) => {
            Some("remove it, or start a server with `mokv serve`")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn resolve(line: &str, env: &[(&str, &str)]) -> Result<DevTuning, String> {
        let words = ["dev"].into_iter().chain(line.split_whitespace());
        let matches = DevTuningArgs::augment_args(Command::new("dev")).try_get_matches_from(words);
        let args = DevTuningArgs::from_arg_matches(&matches.expect(line)).expect(line);
        let lookup = |name: &str| env.iter().find(|it| it.0 == name).map(|it| it.1.into());
        args.resolve(&lookup).map_err(|error| error.to_string())
    }

    #[test]
    fn limits_apply_from_each_source_and_what_belongs_to_another_server_is_named() {
        let mut file = tempfile::NamedTempFile::new().expect("a temporary file");
        let text = "quota-bytes: 1Mi\nmax-txn-ops: 1\nbind-addr: db:1\naudit-log: /audit\n";
        file.write_all(text.as_bytes()).expect("it can be written");
        let path = file.path().to_str().expect("it is text");
        let env = [
            ("MOKV_CONFIG_FILE", path),
            ("MOKV_MAX_TXN_OPS", "1000"),
            ("MOKV_DATA_DIR", "/var/lib/mokv"),
            ("MOKV_TLS_CERT_FILE", "/tls.crt"),
        ];

        let tuning = resolve("--console=false", &env).expect("valid");
        let flags = ["--console=false", "--max-txn-ops=1000", "--quota-bytes=1Mi", "--shards=1"];
        assert_eq!(tuning.flags, flags);
        assert_eq!((tuning.settings.max_txn_ops, tuning.settings.console), (1000, false));
        let left_out = tuning.left_out.join(",").replace(path, "FILE");
        assert_eq!(left_out, "FILE: audit-log,FILE: bind-addr,MOKV_DATA_DIR,MOKV_TLS_CERT_FILE");

        let flags = resolve("--audit-log=a --shards=2", &env[..0]).expect("valid").flags;
        assert_eq!(flags, ["--audit-log=a", "--shards=2"]);
    }

    #[test]
    fn a_flag_that_cannot_apply_and_a_wrong_value_are_rejected_by_name() {
        for (line, expected) in [
            ("--rpc-port=1", "--rpc-port: `mokv dev` sets this itself; give --base-port"),
            ("--tls-key-file=k", "--tls-key-file: `mokv dev` sets this itself; give --tls"),
            ("--non-voter", "--non-voter: `mokv dev` sets this itself; remove it"),
            ("--max-txn-ops=many", "--max-txn-ops: \"many\" is not"),
        ] {
            let error = resolve(line, &[]).expect_err(line);
            assert!(error.starts_with(expected), "{error}");
        }
    }
}

//! Parses and formats the value of the setting `auth-token`, which has etcd's syntax: `simple`, or
//! `jwt` with options, as in `jwt,sign-method=RS256,priv-key=FILE`.

use crate::cli::input::values;
use crate::cli::quoting::quote;
use crate::server::JwtConfig;

const DEFAULT_TTL_S: u64 = 300;

/// Parses the setting. Returns `None` for simple tokens.
pub(super) fn parse(text: &str) -> Result<Option<JwtConfig>, String> {
    let mut options = text.split(',').map(str::trim).filter(|option| !option.is_empty());
    match options.next() {
        None | Some("simple") => return Ok(None),
        Some("jwt") => {}
        Some(kind) => return Err(format!("{} is not simple or jwt", quote(kind))),
    }

    let mut config = JwtConfig { ttl_s: DEFAULT_TTL_S, ..JwtConfig::default() };
    for option in options {
        let (name, value) =
            option.split_once('=').ok_or_else(|| format!("{} is not NAME=VALUE", quote(option)))?;
        let path = || {
            Some(value)
                .filter(|text| !text.is_empty())
                .map(|text| values::expand_home(text.into()))
                .transpose()
        };
        match name {
            "sign-method" => config.method = value.to_owned(),
            "priv-key" => config.private_key = path()?,
            "pub-key" => config.public_key = path()?,
            "ttl" if value.is_empty() => {}
            "ttl" => config.ttl_s = values::time_limit(value)?.as_secs(),
            _ => config.unknown.push(name.to_owned()),
        }
    }
    Ok(Some(config))
}

#[allow(clippy::ref_option, reason = "the table passes each setting by reference")]
pub(super) fn show(config: &Option<JwtConfig>) -> String {
    let Some(JwtConfig { method, private_key, public_key, ttl_s, .. }) = config else {
        return "simple".to_owned();
    };
    let keys = [("priv-key", private_key), ("pub-key", public_key)].into_iter();
    let keys: String = keys
        .filter_map(|(name, path)| Some(format!(",{name}={}", path.as_ref()?.to_string_lossy())))
        .collect();
    format!("jwt,sign-method={method}{keys},ttl={ttl_s}s")
}

//! The `--from*` flags, which name a second cluster from which a command reads.
//!
//! They have no environment variables and inherit nothing from the main cluster's flags, so that
//! one cluster's password is never sent to the other.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use mokv_client::{Credentials, Options};

use super::connector::{ClientConnector, reject_userinfo};
use super::files::TlsFiles;
use super::user;
use crate::cli::exit::{CliError, usage};
use crate::cli::input::password::{self, SecretText};
use crate::cli::input::values;
use crate::cli::quoting::{display_name, quote};

// The address of the source cluster, and the caller's identity there.
#[derive(Debug, clap::Args)]
pub(crate) struct SourceClusterArgs {
    /// Comma-separated member addresses of the source cluster
    #[arg(long, value_name = "HOST:PORT", required = true, value_parser = reject_source_userinfo)]
    from: Vec<String>,
    /// Use TLS for the source, and verify its certificates against this CA
    #[arg(long, value_name = "FILE")]
    from_cacert: Option<PathBuf>,
    /// The client certificate for the source
    #[arg(long, value_name = "FILE", requires_all = ["from_cacert", "from_key"])]
    from_cert: Option<PathBuf>,
    /// The private key of the client certificate for the source
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    from_key: Option<PathBuf>,
    /// Verify the source's certificates against this name instead of the host name
    #[arg(long, value_name = "NAME", requires = "from_cacert")]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    from_tls_server_name: Option<String>,
    /// Authenticate to the source as this user; prompts for the password if none is specified
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    from_user: Option<SecretText>,
    /// Read the source user's password from this one-line file
    #[arg(long, value_name = "FILE", requires = "from_user")]
    from_password_file: Option<PathBuf>,
}

/// Rejects source endpoints that contain a user. The advice names `--from-user`, because `--user`
/// applies to the target.
fn reject_source_userinfo(endpoints: &str) -> Result<String, &'static str> {
    reject_userinfo(endpoints)
        .map_err(|_| "an endpoint has an @; write HOST:PORT, and give the user with --from-user")
}

impl SourceClusterArgs {
    pub(crate) fn connector(&self, timeout: Duration) -> Result<ClientConnector, CliError> {
        let endpoints = values::list(&self.from.join(","));
        if endpoints.is_empty() {
            return Err(usage!("--from is empty; give HOST:PORT"));
        }
        if self.from_cacert.is_none()
            && endpoints.iter().any(|endpoint| endpoint.starts_with("https://"))
        {
            return Err(usage!("--from has an https:// URL; give its CA in --from-cacert"));
        }

        let pair = self.from_cert.as_deref().zip(self.from_key.as_deref()).map(<[_; 2]>::from);
        let load = |cacert| TlsFiles::load(cacert, pair, self.from_tls_server_name.clone());
        Ok(ClientConnector {
            options: Options { timeout, ..Options::default() },
            tls: self.from_cacert.as_deref().map(load).transpose()?,
            credentials: self.credentials(&endpoints.join(","))?,
            endpoints,
        })
    }

    fn credentials(&self, endpoints: &str) -> Result<Option<Credentials>, CliError> {
        let Some(SecretText(user)) = &self.from_user else { return Ok(None) };
        if user.is_empty() || user.starts_with(':') {
            return Err(usage!("the name in --from-user is empty; write NAME or NAME:PASSWORD"));
        }
        if let Some(path) = &self.from_password_file {
            return user::credentials_from_file(user, path).map(Some);
        }
        if let Some((name, password)) = user.split_once(':') {
            return Ok(Some(Credentials::new(name, password)));
        }

        let prompt = format!("Password of {} at {}: ", display_name(user), display_name(endpoints));
        match password::prompt_terminal(&prompt).map_err(CliError::Usage)? {
            Some(password) => Ok(Some(Credentials::new(user, password))),
            None => Err(usage!(
                "the user {} needs a password, and there is no terminal to ask at; give --from-password-file",
                quote(user)
            )),
        }
    }
}

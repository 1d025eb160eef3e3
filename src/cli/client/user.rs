//! Determines a client's user name and password from flags, environment variables, a file or a
//! prompt.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use mokv_client::Credentials;

use super::files::ReloadingValue;
use crate::cli::exit::{CliError, usage};
use crate::cli::input::environment::{self, EnvValue, PASSWORD_ENV, PASSWORD_FILE_ENV, USER_ENV};
use crate::cli::input::password::{self, SecretText, parse_password};
use crate::cli::quoting::{display_name, quote};

// The user as which a command makes its calls.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct UserArgs {
    /// Authenticate as this user; prompts for the password if none is specified
    #[arg(long, value_name = "NAME[:PASSWORD]", env = USER_ENV, hide_env_values = true)]
    user: Option<SecretText>,
    /// The user's password; NAME may then contain a colon. Flags are visible to other users of this
    /// machine
    #[arg(long, value_name = "PASSWORD", env = PASSWORD_ENV, hide_env_values = true)]
    #[arg(allow_hyphen_values = true)]
    password: Option<SecretText>,
    /// Read the user's password from this one-line file
    #[arg(long, value_name = "FILE", env = PASSWORD_FILE_ENV)]
    password_file: Option<PathBuf>,
}

/// The origin of a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PasswordSource<'a> {
    Given(&'a str),
    File(&'a Path),
    Prompt,
}

impl UserArgs {
    /// Returns the credentials for the cluster at `endpoints`, or `None` without a user.
    pub(super) fn credentials(&self, endpoints: &str) -> Result<Option<Credentials>, CliError> {
        let chosen =
            self.select_credentials(is_from_env).map_err(|why| CliError::Usage(why.to_owned()))?;
        let Some((name, password)) = chosen else { return Ok(None) };
        let password = match password {
            PasswordSource::Given(password) => Ok(password.to_owned()),
            PasswordSource::File(path) => return credentials_from_file(name, path).map(Some),
            PasswordSource::Prompt => prompt_for_password(name, endpoints),
        };
        Ok(Some(Credentials::new(name, password.map_err(CliError::Usage)?)))
    }

    /// Sets the user and the password, unless a user, password or password file is already set.
    /// Returns whether it set them.
    pub(super) fn set_if_missing(&mut self, user: String, password: Option<String>) -> bool {
        let is_missing =
            self.user.is_none() && self.password.is_none() && self.password_file.is_none();
        if is_missing {
            self.user = Some(SecretText(user));
            self.password = password.map(SecretText);
        }
        is_missing
    }

    /// Returns the environment variables that pass this user to a child process. A password typed
    /// at the prompt is omitted, so the variables reveal no more than this process's command line.
    pub(super) fn variables_for_command(&self) -> Option<Vec<(&'static str, OsString)>> {
        let (name, password) = self.select_credentials(is_from_env).ok()??;
        let (text, file) = match password {
            PasswordSource::Given(text) => (Some(EnvValue::Text(text)), None),
            PasswordSource::File(path) => (None, Some(EnvValue::File(path))),
            PasswordSource::Prompt => (None, None),
        };
        let name = Some(EnvValue::Text(name));
        environment::variables_for_child(&[
            (USER_ENV, name),
            (PASSWORD_ENV, text),
            (PASSWORD_FILE_ENV, file),
        ])
    }

    /// Returns the user name and the password file to put into a suggested command, which must
    /// never contain a password.
    pub(super) fn for_advice(&self) -> (Option<&str>, Option<&Path>) {
        // `plain_name` omits a name with a colon, because it may have been meant as NAME:PASSWORD.
        match self.select_credentials(is_from_env) {
            Ok(Some((_, PasswordSource::File(path)))) => (self.plain_name(), Some(path)),
            // If the user comes from MOKV_USER, do not suggest `--user`: it would override the
            // variable, and a password in it.
            Ok(Some(_)) if !self.is_user_from_env() => (self.plain_name(), None),
            _ => (None, None),
        }
    }

    /// Returns the user name, unless it contains a colon and so may include a password.
    pub(super) fn plain_name(&self) -> Option<&str> {
        let (name, _) = self.select_credentials(is_from_env).ok()??;
        (!name.contains(':')).then_some(name)
    }

    /// Returns a hint for a failed login if `MOKV_USER` looks like NAME:PASSWORD but was taken
    /// whole as the name, because a password was also set elsewhere.
    pub(super) fn login_failure_hint(&self) -> Option<String> {
        let (name, _) = self.select_credentials(is_from_env).ok()??;
        (name.contains(':') && self.is_user_from_env()).then(|| {
            format!(
                "; all of {USER_ENV} counts as the name, because a password is given too. For \
                 NAME:PASSWORD, unset {PASSWORD_ENV} and {PASSWORD_FILE_ENV}"
            )
        })
    }

    fn is_user_from_env(&self) -> bool {
        self.user.as_ref().is_some_and(|SecretText(user)| is_from_env(USER_ENV, user.as_ref()))
    }

    /// Returns the user's name, and the origin of the password. The first of these sources that has
    /// a password wins:
    ///
    /// | source of the password | the name is |
    /// |---|---|
    /// | `--password` or `--password-file` | the whole value of `--user` or `MOKV_USER`, even with a colon |
    /// | `--user NAME:PASSWORD` | the part before the colon |
    /// | `MOKV_PASSWORD` or `MOKV_PASSWORD_FILE` | the whole value of `--user` or `MOKV_USER` |
    /// | `MOKV_USER=NAME:PASSWORD` | the part before the colon |
    /// | a prompt at the terminal | the whole value of `--user` or `MOKV_USER` |
    fn select_credentials(
        &self,
        is_from_env: impl Fn(&str, &OsStr) -> bool,
    ) -> Result<Option<(&str, PasswordSource<'_>)>, &'static str> {
        let text = self.password.as_ref().map(|SecretText(password)| {
            (is_from_env(PASSWORD_ENV, password.as_ref()), PasswordSource::Given(password))
        });
        let file = self.password_file.as_deref().map(|path| {
            (is_from_env(PASSWORD_FILE_ENV, path.as_ref()), PasswordSource::File(path))
        });
        let (from_env, from_flags): (Vec<_>, Vec<_>) =
            [text, file].into_iter().flatten().partition(|(is_from_env, _)| *is_from_env);

        let Some(SecretText(user)) = &self.user else {
            let problem = "a password needs its user; give --user";
            return if from_flags.is_empty() { Ok(None) } else { Err(problem) };
        };
        let inline =
            user.split_once(':').map(|(name, password)| (name, PasswordSource::Given(password)));
        let inline_flag = if is_from_env(USER_ENV, user.as_ref()) { None } else { inline };

        let (name, password) = match (&from_flags[..], inline_flag, &from_env[..]) {
            ([(_, password)], ..) => (user.as_str(), *password),
            ([_, _, ..], ..) => {
                return Err("--password and --password-file exclude each other; give one");
            }
            ([], Some(both), _) => both,
            ([], None, [(_, password)]) => (user.as_str(), *password),
            ([], None, [_, _, ..]) => {
                return Err("MOKV_PASSWORD and MOKV_PASSWORD_FILE exclude each other; unset one");
            }
            ([], None, []) => inline.unwrap_or((user, PasswordSource::Prompt)),
        };
        if name.is_empty() {
            return Err("the name of the user is empty; write --user NAME or NAME:PASSWORD");
        }
        Ok(Some((name, password)))
    }
}

/// Returns whether the environment variable `name` has `value`. An option with that value is
/// assumed to come from the variable rather than from a flag.
fn is_from_env(name: &str, value: &OsStr) -> bool {
    std::env::var_os(name).is_some_and(|env_value| env_value == value)
}

/// Returns credentials whose password is read from `path` again at each login, so that it can be
/// rotated.
pub(super) fn credentials_from_file(name: &str, path: &Path) -> Result<Credentials, CliError> {
    let password = ReloadingValue::load(&[path], crate::text::read, |files| {
        let (path, text) = &files[0];
        parse_password(text).map_err(|problem| usage!("{}: {problem}", display_name(path)))
    })?;
    Ok(Credentials::with_password_source(name, move || password.current()))
}

fn prompt_for_password(name: &str, endpoints: &str) -> Result<String, String> {
    let prompt = format!("Password of {} at {}: ", display_name(name), display_name(endpoints));
    password::prompt_terminal(&prompt)?.ok_or_else(|| {
        format!(
            "the user {} needs a password, and there is no terminal to ask at; give \
             --password-file or {PASSWORD_ENV}",
            quote(name)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the choice among these values of user, password and file. `$` marks a variable's.
    fn choice([user, password, file]: [&str; 3]) -> String {
        let value =
            |text: &str| (!text.is_empty()).then(|| text.trim_start_matches('$').to_owned());
        let args = UserArgs {
            user: value(user).map(SecretText),
            password: value(password).map(SecretText),
            password_file: value(file).map(PathBuf::from),
        };
        let is_from_env = |name: &str, _: &OsStr| {
            let all = [(USER_ENV, user), (PASSWORD_ENV, password), (PASSWORD_FILE_ENV, file)];
            all.iter().any(|(variable, value)| *variable == name && value.starts_with('$'))
        };
        match args.select_credentials(is_from_env) {
            Ok(Some((name, password))) => format!("{name} {password:?}"),
            Ok(None) => "nobody".to_owned(),
            Err(problem) => problem.to_owned(),
        }
    }

    #[test]
    fn a_password_in_a_flag_wins_over_those_in_variables() {
        for (values, expected) in [
            (["", "", ""], "nobody"),
            (["", "$p", ""], "nobody"),
            (["", "p", ""], "a password needs its user"),
            (["ann", "", ""], "ann Prompt"),
            (["ann:p:q", "", ""], r#"ann Given("p:q")"#),
            (["$ann:p", "", ""], r#"ann Given("p")"#),
            (["system:ann", "p", ""], r#"system:ann Given("p")"#),
            (["$system:ann", "", "$f"], r#"system:ann File("f")"#),
            (["ann:p", "$q", "$f"], r#"ann Given("p")"#),
            (["$ann", "$p", "f"], r#"ann File("f")"#),
            (["ann", "p", "$f"], r#"ann Given("p")"#),
            (["ann", "p", "f"], "--password and --password-file exclude"),
            (["ann", "$p", "$f"], "MOKV_PASSWORD and MOKV_PASSWORD_FILE exclude"),
            ([":p", "", ""], "the name of the user is empty"),
        ] {
            assert!(choice(values).starts_with(expected), "{values:?}: {}", choice(values));
        }
    }

    #[test]
    fn debug_shows_no_password() {
        let secret = || Some(SecretText("ann:hidden".to_owned()));
        let args = UserArgs { user: secret(), password: secret(), password_file: None };
        assert!(!format!("{args:?}").contains("hidden"));
    }
}

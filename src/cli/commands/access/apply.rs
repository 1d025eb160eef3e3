//! Makes the users, roles and quotas of a cluster match a file: `mokv auth apply`.
//!
//! The command is idempotent: a second run changes nothing and revokes no token. Setting a password revokes the user's tokens, so the command first logs in with each password to test whether it is already set. While access control is off, every login succeeds and cannot test a password. Each run then deletes the users that have a `password-file`, and adds them again.

use std::collections::BTreeMap;
use std::path::PathBuf;

use aws_lc_rs::rand::{SystemRandom, generate};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use mokv_client::{Client, Credentials, Error};
use serde_json::json;

use super::change::{self, Change};
use super::permission::Permission;
use super::place::Mistake;
use super::plan::{self, Present};
use super::policy::{self, Policy};
use crate::cli::client::ClientArgs;
use crate::cli::commands::flight::Calls;
use crate::cli::commands::quota;
use crate::cli::exit::{CliError, tell, warning};
use crate::cli::file::directory_of;
use crate::cli::input::password::{self, Secret};
use crate::cli::input::values;
use crate::cli::output::{Printer, print};
use crate::cli::quoting::shown;
use crate::server::ROOT;

const HELP: &str = "\
Example:
  enabled: true
  roles:
    app:
      - {access: readwrite, prefix: app/}
  users:
    root: {password-file: root.password}
    alice: {password-file: alice.password, roles: [app]}
  quotas:
    app/: 500Mi

While access control is off, the file must have `enabled`: true turns it on, and false leaves all keys open. \
A file with only quotas needs none.

Checks the whole file first, grants before it revokes, and removes no user, role or quota. An interrupted run can \
be repeated. Without an administrator's --user or certificate, it logs in as one from the file. \
docs/security.md lists all fields.

Output:
  plain  a line for each change, or `nothing to change` (the default)
  json   a line {\"change\"} for each change";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct ApplyArgs {
    /// The users, roles and quotas, in YAML
    file: PathBuf,
    /// Print the changes, and make none
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) fn run(args: &ApplyArgs) -> Result<(), CliError> {
    let is_json = args.client.streams_json()?;
    let invalid = |problem: String| CliError::Usage(format!("{}: {problem}", shown(&args.file)));
    let text = crate::text::read(&args.file).map_err(|error| invalid(error.to_string()))?;
    let located = |mistake: Mistake| invalid(mistake.describe(&text));
    let read = |name: &str| {
        password::from_file(&directory_of(&args.file).join(values::expand_home(name.into())?))
    };
    let policy = &policy::parse(&text, &read).map_err(located)?;

    args.client.run(|given| async move {
        let mut logins = Logins { policy, current: given };
        let present = read_cluster(logins.administrator().await?, policy).await?;
        let changes = plan::plan(policy, &present).map_err(located)?;
        if !policy.has_only_quotas() {
            tell_remaining_access(policy, &present, &args.client);
        }

        if changes.is_empty() {
            return if is_json { Ok(()) } else { print(b"nothing to change\n") };
        }
        if args.dry_run {
            changes.iter().try_for_each(|change| report(change, is_json))?;
            tell("mokv: this was a dry run; nothing was changed");
            return Ok(());
        }
        execute_all(changes, &mut logins, &present, is_json).await
    })
}

/// Reports the access that remains although the file does not grant it: users and roles that the file does not list, and an `enabled: false` that leaves access control as it is.
///
/// Without this report, the operator would read `nothing to change` as proof that the cluster equals the file. These differences are not errors, because several files may share a cluster.
fn tell_remaining_access(policy: &Policy, present: &Present, client: &ClientArgs) {
    match (policy.enabled, present.is_enabled) {
        (Some(false), true) => {
            let disable = client.advice("auth disable");
            tell(&format!("mokv: access control stays on; only `{disable}` turns it off"))
        }
        (Some(false), false) => {
            tell("mokv: access control is off, and stays off, as the file says")
        }
        _ => {}
    }

    let users = Vec::from_iter(&present.unlisted_users);
    let roles =
        present.roles.keys().filter(|role| *role != ROOT && !policy.roles.contains_key(*role));
    for (kind, delete, names) in
        [("user", "user delete", users), ("role", "role delete", roles.collect())]
    {
        if !names.is_empty() {
            let names = Vec::from_iter(names.iter().map(shown)).join(", ");
            warning!(
                "{kind}s that are not in the file keep their access: {names}; \
                 `{}` removes one",
                client.advice(delete).operand("NAME")
            );
        }
    }
}

/// Executes and prints `changes` in order, and stops at the first one that fails.
async fn execute_all(
    changes: Vec<Change>,
    logins: &mut Logins<'_>,
    present: &Present,
    is_json: bool,
) -> Result<(), CliError> {
    let last_permit = changes
        .iter()
        .rposition(|change| matches!(change, Change::Permit { .. } | Change::Revoke { .. }));
    let mut printed = Ok(());

    let mut make = async |change: Change, logins: &mut Logins<'_>| {
        let made = logins.attempt(async |client| execute(change.clone(), client, present).await);
        made.await.inspect_err(|_| {
            tell(&format!(
                "mokv: stopped at `{change}`; earlier changes stay, and the command can be repeated"
            ))
        })?;

        // If stdout is closed, keep applying the changes, and return the output error at the end.
        if printed.is_ok() {
            printed = report(&change, is_json);
        }
        Ok::<(), CliError>(())
    };

    for (number, change) in changes.into_iter().enumerate() {
        make(change, logins).await?;

        // If two ranges begin at the same key, etcd may add a permission instead of replacing the old one. So read the roles again after the last permission change, and revoke and grant again only those ranges that still have too much access.
        if Some(number) == last_permit {
            let policy = logins.policy;
            let roles = read_roles(logins.administrator().await?, policy).await?;
            let (_, revocations) = plan::for_roles(policy, &roles);
            for change in revocations {
                make(change, logins).await?;
            }
        }
    }
    printed
}

/// Executes one change, with two special cases that avoid users with `no_password`. The server silently ignores a password that is later set for such a user.
async fn execute(change: Change, client: &Client, present: &Present) -> Result<(), CliError> {
    match change {
        // A random password is unusable too, but a later run can replace it.
        Change::AddUser { user, password: None } => {
            let random =
                generate::<[u8; 32]>(&SystemRandom::new()).expect("the system has randomness");
            let password = Some(Secret(BASE64.encode(random.expose())));
            Change::AddUser { user, password }.execute(client).await
        }
        // While access control is off, no login can test whether the user has `no_password`, so delete the user and add it again. That is safe, because no request depends on users then.
        Change::SetPassword { user, password } if !present.is_enabled => {
            Change::DeleteUser { user: user.clone() }.execute(client).await?;
            Change::AddUser { user: user.clone(), password: Some(password) }
                .execute(client)
                .await?;
            for role in present.users[&user].clone() {
                Change::GrantRole { user: user.clone(), role }.execute(client).await?;
            }
            Ok(())
        }
        change => change.execute(client).await,
    }
}

fn report(change: &Change, is_json: bool) -> Result<(), CliError> {
    let mut printer = Printer::stdout();
    match is_json {
        true => printer.json(&json!({ "change": change.to_string() }))?,
        false => printer.line(format_args!("{change}"))?,
    }
    printer.finish()
}

/// Reads the users, roles and quotas of the cluster, and tests the policy's passwords by logging in.
async fn read_cluster(client: &Client, policy: &Policy) -> Result<Present, CliError> {
    let (is_enabled, _) = change::status(client).await?;
    let roles = read_roles(client, policy).await?;
    let mut present = Present { is_enabled, roles, ..Present::default() };

    if !policy.quotas.is_empty() {
        let quotas = client.quotas("").await.map_err(quota::explain)?;
        present.quotas =
            quotas.into_iter().map(|quota| (quota.prefix, quota.quota_bytes)).collect();
    }

    for name in change::users(client).await? {
        let Some(user) = policy.users.get(&name) else {
            present.unlisted_users.push(name);
            continue;
        };
        if is_enabled
            && let Some(password) = &user.password
            && change::can_log_in(client, &name, password).await?
        {
            present.verified.insert(name.clone());
        }
        let roles = change::roles_of(client, &name).await?;
        present.users.insert(name, roles.into_iter().collect());
    }
    Ok(present)
}

/// Returns all roles of the cluster. Reads the permissions only of the roles that `policy` lists.
async fn read_roles(
    client: &Client,
    policy: &Policy,
) -> Result<BTreeMap<String, Vec<Permission>>, Error> {
    let read = async |name: String| match policy.roles.contains_key(&name) {
        true => change::permissions_of(client, &name).await.map(|it| (name, it)),
        false => Ok((name, Vec::new())),
    };
    let roles = Calls::default().each(change::roles(client).await?, read).await?;
    Ok(roles.into_iter().collect())
}

/// The client that the run uses as an administrator, and the policy that supplies other credentials. The run may need those, because it can change the password or the roles of its own user.
struct Logins<'a> {
    policy: &'a Policy,
    current: Client,
}

impl Logins<'_> {
    /// Runs `call` with the current client. If an earlier change has locked that user out, logs in as another administrator and repeats the call.
    async fn attempt(
        &mut self,
        call: impl AsyncFn(&Client) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        match call(&self.current).await {
            Err(CliError::Client(error))
                if is_refusal(&error) && refusal_of(&self.current).await?.is_some() =>
            {
                call(self.administrator().await?).await
            }
            result => result,
        }
    }

    /// Returns a client whose user has the role root. Keeps the current client if it qualifies, and otherwise tries the passwords of the administrators in the policy, starting with the user root.
    async fn administrator(&mut self) -> Result<&Client, CliError> {
        let Some(refusal) = refusal_of(&self.current).await? else { return Ok(&self.current) };

        let mut admins =
            Vec::from_iter(self.policy.users.iter().filter(|(_, user)| user.roles.contains(ROOT)));
        admins.sort_by_key(|(name, _)| *name != ROOT);
        for (name, user) in &admins {
            for password in user.password.iter().chain(user.previous_password.iter().flatten()) {
                self.current = self.current.with_credentials(Credentials::new(*name, &password.0));
                if refusal_of(&self.current).await?.is_none() {
                    return Ok(&self.current);
                }
            }
        }

        // No login worked. An unreadable `previous-password-file` may be the cause, so report it now.
        for (_, user) in admins {
            if let Some(Err(problem)) = &user.previous_password {
                tell(&format!("mokv: {problem}"));
            }
        }
        tell(
            "mokv: the file has no administrator's present password; to change one, name the old \
             one in previous-password-file",
        );
        Err(refusal.into())
    }
}

/// Tests whether `client` is an administrator by listing the roles. Returns `None` if it is, and otherwise the error with which the cluster rejected the call.
async fn refusal_of(client: &Client) -> Result<Option<Error>, Error> {
    match change::roles(client).await {
        Ok(_) => Ok(None),
        Err(error) if is_refusal(&error) => Ok(Some(error)),
        Err(error) => Err(error),
    }
}

/// Returns whether `error` may mean that the caller is not an administrator. This includes an invalid request, which is etcd's response if the common name of a client certificate is not a user.
fn is_refusal(error: &Error) -> bool {
    error.is_unauthenticated()
        || error.is_permission_denied()
        || matches!(error, Error::Invalid { .. })
}

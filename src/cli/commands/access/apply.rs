//! Makes the users, roles and quotas of a cluster match a file: `mokv auth apply`.
//!
//! The *policy* is the parsed file. The command compares it with the cluster, plans a list of
//! changes, and executes them as an *administrator*, which is any user with the role root.
//!
//! The command is idempotent: a second run changes nothing and revokes no token. Setting a password
//! revokes the user's tokens, so the command first logs in with each password to test whether it is
//! already set. While access control is off, every login succeeds, so this test is impossible. Each
//! run then deletes the users that have a `password-file`, and adds them again.

use std::collections::BTreeMap;
use std::path::PathBuf;

use aws_lc_rs::rand::{SystemRandom, generate};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use mokv_client::{Client, Credentials, Error};
use serde_json::json;

use super::change::{self, AuthChangeRequest};
use super::permission::RolePermission;
use super::plan::{self, ClusterAuthState};
use super::policy::{self, AuthPolicy};
use super::yaml_path::PolicyError;
use crate::cli::bulk::request_window::CallLimiter;
use crate::cli::client::ClientArgs;
use crate::cli::commands::quota;
use crate::cli::exit::{CliError, print_stderr, warning};
use crate::cli::file::directory_of;
use crate::cli::input::password::{self, SecretText};
use crate::cli::input::values;
use crate::cli::output::{OutputPrinter, print};
use crate::cli::quoting::display_name;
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

While authentication is disabled, the file must specify `enabled`: true enables it, and false \
leaves all keys unprotected. A file that contains only quotas does not need this field.

Validates the entire file first, grants permissions before it revokes any, and never deletes a \
user, role or quota. An interrupted run can safely be repeated. Without an administrator's --user \
or certificate, the command authenticates as an administrator from the file. See docs/security.md \
for all fields.

Output:
  plain  one line per change, or `nothing to change` (the default)
  json   one line per change: {\"change\"}";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct ApplyArgs {
    /// A YAML file of users, roles and quotas
    file: PathBuf,
    /// Print the changes without applying them
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) fn run(args: &ApplyArgs) -> Result<(), CliError> {
    let is_json = args.client.streams_json()?;
    let invalid =
        |problem: String| CliError::Usage(format!("{}: {problem}", display_name(&args.file)));
    let text = crate::text::read(&args.file).map_err(|error| invalid(error.to_string()))?;
    let with_line_number = |error: PolicyError| invalid(error.describe(&text));
    let read_password = |name: &str| {
        password::from_file(&directory_of(&args.file).join(values::expand_home(name.into())?))
    };
    let policy = &policy::parse(&text, &read_password).map_err(with_line_number)?;

    args.client.run(|client| async move {
        let mut login = AdminLogin { policy, client };
        let cluster_state = read_cluster(login.ensure_admin().await?, policy).await?;
        let changes = plan::plan(policy, &cluster_state).map_err(with_line_number)?;
        if !policy.has_only_quotas() {
            report_remaining_access(policy, &cluster_state, &args.client);
        }

        if changes.is_empty() {
            return if is_json { Ok(()) } else { print(b"nothing to change\n") };
        }
        if args.dry_run {
            changes.iter().try_for_each(|change| print_change(change, is_json))?;
            print_stderr("mokv: this was a dry run; nothing was changed");
            return Ok(());
        }
        execute_all(changes, &mut login, &cluster_state, is_json).await
    })
}

/// Reports the access that remains although the file does not grant it: users and roles that the
/// file does not list, and an `enabled: false` that leaves access control as it is.
///
/// Without this report, the operator would read `nothing to change` as proof that the cluster
/// equals the file. These differences are not errors, because several files may share a cluster.
fn report_remaining_access(
    policy: &AuthPolicy,
    cluster_state: &ClusterAuthState,
    client: &ClientArgs,
) {
    match (policy.enabled, cluster_state.is_enabled) {
        (Some(false), true) => {
            let disable = client.advice("auth disable");
            print_stderr(&format!("mokv: access control stays on; only `{disable}` turns it off"))
        }
        (Some(false), false) => {
            print_stderr("mokv: access control is off, and stays off, as the file says")
        }
        _ => {}
    }

    let users = Vec::from_iter(&cluster_state.unlisted_users);
    let roles = cluster_state
        .roles
        .keys()
        .filter(|role| *role != ROOT && !policy.roles.contains_key(*role));
    for (kind, delete, names) in
        [("user", "user delete", users), ("role", "role delete", roles.collect())]
    {
        if !names.is_empty() {
            let names = Vec::from_iter(names.iter().map(display_name)).join(", ");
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
    changes: Vec<AuthChangeRequest>,
    login: &mut AdminLogin<'_>,
    cluster_state: &ClusterAuthState,
    is_json: bool,
) -> Result<(), CliError> {
    let last_permission_change = changes.iter().rposition(|change| {
        matches!(
            change,
            AuthChangeRequest::GrantPermission { .. } | AuthChangeRequest::RevokePermission { .. }
        )
    });
    let mut printed = Ok(());

    let mut execute_and_print = async |change: AuthChangeRequest, login: &mut AdminLogin<'_>| {
        let executed = login
            .call_as_admin(async |client| execute(change.clone(), client, cluster_state).await);
        executed.await.inspect_err(|_| {
            print_stderr(&format!(
                "mokv: stopped at `{change}`; earlier changes stay, and the command can be repeated"
            ))
        })?;

        // If stdout is closed, keep applying the changes, and return the output error at the end.
        if printed.is_ok() {
            printed = print_change(&change, is_json);
        }
        Ok::<(), CliError>(())
    };

    for (index, change) in changes.into_iter().enumerate() {
        execute_and_print(change, login).await?;

        // If two permissions of a role begin at the same key, etcd may add a grant as a duplicate
        // instead of replacing the old permission, which leaves the old access in place. So read
        // the roles again after the last permission change. Where a role still has more access than
        // the policy file allows, revoke the key range and grant it again.
        if Some(index) == last_permission_change {
            let policy = login.policy;
            let roles = read_roles(login.ensure_admin().await?, policy).await?;
            let (_, revocations) = plan::plan_role_changes(policy, &roles);
            for change in revocations {
                execute_and_print(change, login).await?;
            }
        }
    }
    printed
}

/// Executes one change, but never leaves a user with etcd's `no_password` option. The server
/// silently ignores a password that is later set for such a user, so a later run could not add one.
async fn execute(
    change: AuthChangeRequest,
    client: &Client,
    cluster_state: &ClusterAuthState,
) -> Result<(), CliError> {
    match change {
        // The policy gives this user no password. A random one allows no login either, but unlike
        // `no_password` a later run can replace it.
        AuthChangeRequest::AddUser { user, password: None } => {
            let random =
                generate::<[u8; 32]>(&SystemRandom::new()).expect("the system has randomness");
            let password = Some(SecretText(BASE64.encode(random.expose())));
            AuthChangeRequest::AddUser { user, password }.execute(client).await
        }
        // The user may have etcd's `no_password` option, in which case the server would silently
        // ignore the new password. While access control is off, every login succeeds, so a test
        // login cannot detect that. Delete the user and add it again instead, which is safe because
        // no request is authenticated at this time.
        AuthChangeRequest::SetPassword { user, password } if !cluster_state.is_enabled => {
            AuthChangeRequest::DeleteUser { user: user.clone() }.execute(client).await?;
            AuthChangeRequest::AddUser { user: user.clone(), password: Some(password) }
                .execute(client)
                .await?;
            for role in cluster_state.users[&user].clone() {
                AuthChangeRequest::GrantRole { user: user.clone(), role }.execute(client).await?;
            }
            Ok(())
        }
        change => change.execute(client).await,
    }
}

fn print_change(change: &AuthChangeRequest, is_json: bool) -> Result<(), CliError> {
    let mut printer = OutputPrinter::stdout();
    match is_json {
        true => printer.json(&json!({ "change": change.to_string() }))?,
        false => printer.line(format_args!("{change}"))?,
    }
    printer.finish()
}

/// Reads the users, roles and quotas of the cluster, and tests the policy's passwords by logging
/// in.
async fn read_cluster(client: &Client, policy: &AuthPolicy) -> Result<ClusterAuthState, CliError> {
    let (is_enabled, _) = change::auth_status(client).await?;
    let roles = read_roles(client, policy).await?;
    let mut cluster_state = ClusterAuthState { is_enabled, roles, ..ClusterAuthState::default() };

    if !policy.quotas.is_empty() {
        let quotas = client.quotas("").await.map_err(quota::quota_error)?;
        cluster_state.quotas =
            quotas.into_iter().map(|quota| (quota.prefix, quota.quota_bytes)).collect();
    }

    for name in change::list_users(client).await? {
        let Some(user) = policy.users.get(&name) else {
            cluster_state.unlisted_users.push(name);
            continue;
        };
        if is_enabled
            && let Some(password) = &user.password
            && change::can_log_in(client, &name, password).await?
        {
            cluster_state.verified_users.insert(name.clone());
        }
        let roles = change::roles_of(client, &name).await?;
        cluster_state.users.insert(name, roles.into_iter().collect());
    }
    Ok(cluster_state)
}

/// Returns all roles of the cluster. Reads the permissions only of the roles that `policy` lists.
async fn read_roles(
    client: &Client,
    policy: &AuthPolicy,
) -> Result<BTreeMap<String, Vec<RolePermission>>, Error> {
    let read_role = async |name: String| match policy.roles.contains_key(&name) {
        true => change::permissions_of(client, &name).await.map(|permissions| (name, permissions)),
        false => Ok((name, Vec::new())),
    };
    let roles =
        CallLimiter::default().call_each(change::list_roles(client).await?, read_role).await?;
    Ok(roles.into_iter().collect())
}

/// Keeps the run logged in as an administrator. The run may change the password or the roles of its
/// own user, and so lock itself out. It then replaces `client` with one that uses the password of
/// an administrator in `policy`.
struct AdminLogin<'a> {
    policy: &'a AuthPolicy,
    client: Client,
}

impl AdminLogin<'_> {
    /// Runs `call` with the current client. If an earlier change has locked that user out, logs in
    /// as another administrator and repeats the call.
    async fn call_as_admin(
        &mut self,
        call: impl AsyncFn(&Client) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        match call(&self.client).await {
            Err(CliError::Client(error))
                if is_auth_error(&error) && admin_rejection(&self.client).await?.is_some() =>
            {
                call(self.ensure_admin().await?).await
            }
            result => result,
        }
    }

    /// Returns a client whose user has the role root, which changing users and roles requires.
    /// Keeps the current client if its user has that role. Otherwise tries the passwords of the
    /// users to whom the policy file gives the role, starting with the user root.
    async fn ensure_admin(&mut self) -> Result<&Client, CliError> {
        let Some(rejection) = admin_rejection(&self.client).await? else { return Ok(&self.client) };

        let mut admins =
            Vec::from_iter(self.policy.users.iter().filter(|(_, user)| user.roles.contains(ROOT)));
        admins.sort_by_key(|(name, _)| *name != ROOT);
        for (name, user) in &admins {
            for password in user.password.iter().chain(user.previous_password.iter().flatten()) {
                self.client = self.client.with_credentials(Credentials::new(*name, &password.0));
                if admin_rejection(&self.client).await?.is_none() {
                    return Ok(&self.client);
                }
            }
        }

        // No login worked. An unreadable `previous-password-file` may be the cause, so report it
        // now.
        for (_, user) in admins {
            if let Some(Err(problem)) = &user.previous_password {
                print_stderr(&format!("mokv: {problem}"));
            }
        }
        print_stderr(
            "mokv: the file has no administrator's present password; to change one, name the old \
             one in previous-password-file",
        );
        Err(rejection.into())
    }
}

/// Tests whether `client` is an administrator by listing the roles. Returns `None` if it is, and
/// otherwise the error with which the cluster rejected the call.
async fn admin_rejection(client: &Client) -> Result<Option<Error>, Error> {
    match change::list_roles(client).await {
        Ok(_) => Ok(None),
        Err(error) if is_auth_error(&error) => Ok(Some(error)),
        Err(error) => Err(error),
    }
}

/// Returns whether `error` may mean that the caller is not an administrator. This includes an
/// invalid request, which is etcd's response if the common name of a client certificate is not a
/// user.
fn is_auth_error(error: &Error) -> bool {
    error.is_unauthenticated()
        || error.is_permission_denied()
        || matches!(error, Error::Invalid { .. })
}

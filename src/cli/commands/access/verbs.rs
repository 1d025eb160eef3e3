//! Implements `mokv user`, `mokv role` and `mokv auth`. The subcommands that make a single change
//! use the same verbs, arguments and confirmation messages as etcdctl.

use std::io::{self, IsTerminal};
use std::path::PathBuf;

use clap::ArgAction;
use mokv_client::{Client, Error};
use serde_json::json;

use super::apply::{self, ApplyArgs};
use super::change::{self, AuthChangeRequest};
use super::permission::{PermissionAccess, PermissionRange, RangeExtent, RolePermission};
use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, usage};
use crate::cli::input::password::{self, SecretText};
use crate::cli::input::values;
use crate::cli::output::{OutputFormat, OutputPrinter, escape, json_value};
use crate::cli::quoting::display_name;
use crate::server::ROOT;

const PASSWORD_HELP: &str = "\
If no password is specified, prompts for it twice, or reads one line from stdin if stdin is not a \
terminal. --password and --password-file specify the password of the user who runs the command.";

const NAMES_HELP: &str = "\
Output:
  plain  one name per line (the default)
  table  the same, with a header
  json   a list of names";

const PERMISSIONS_HELP: &str = "\
Output for permissions:
  table  the role, the permission type and the keys (the default)
  plain  the same, tab-separated, without a header
  json   a list of {\"role\", \"access\", \"key\", \"key_encoding\", \"range_end\", \"range_end_encoding\"}";

const STATUS_HELP: &str = "\
Output:
  plain  the same lines as etcdctl (the default)
  json   {\"enabled\", \"revision\"}; the revision counts changes to users and roles";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum UserCommand {
    /// Add a user
    #[command(after_help = PASSWORD_HELP)]
    Add {
        /// The name of the new user; NAME may contain a colon if a password flag is used
        #[arg(value_name = "NAME[:PASSWORD]")]
        name: SecretText,
        /// Create a user who authenticates only with a certificate, and can never have a password
        #[arg(long, conflicts_with_all = ["new_user_password", "new_password_file"])]
        no_password: bool,
        #[command(flatten)]
        new: NewPasswordArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Delete a user
    Delete(NamedArgs),
    /// Print the roles of a user
    #[command(after_help = format!("{NAMES_HELP}\n\n{PERMISSIONS_HELP}"))]
    Get {
        /// Print the permissions of the user's roles
        #[arg(long)]
        detail: bool,
        #[command(flatten)]
        named: NamedArgs,
    },
    /// List all users
    #[command(after_help = NAMES_HELP)]
    List(ClientArgs),
    /// Change a user's password and revoke the user's tokens
    #[command(after_help = PASSWORD_HELP)]
    Passwd {
        #[command(flatten)]
        new: NewPasswordArgs,
        #[command(flatten)]
        named: NamedArgs,
    },
    /// Grant a role to a user
    GrantRole(UserRoleArgs),
    /// Revoke a role from a user
    RevokeRole(UserRoleArgs),
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum RoleCommand {
    /// Add a role
    Add(NamedArgs),
    /// Delete a role and revoke it from all users
    Delete(NamedArgs),
    /// Print the permissions of a role
    #[command(after_help = PERMISSIONS_HELP)]
    Get(NamedArgs),
    /// List all roles
    #[command(after_help = NAMES_HELP)]
    List(ClientArgs),
    /// Grant a role permission to read or write keys
    GrantPermission {
        /// The name of the role
        role: String,
        /// The permission type: read, write or readwrite
        #[arg(ignore_case = true, hide_possible_values = true)]
        access: PermissionAccess,
        #[command(flatten)]
        keys: PermissionRangeArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Revoke a permission from a role; specify the keys exactly as they were granted
    RevokePermission {
        /// The name of the role
        role: String,
        #[command(flatten)]
        keys: PermissionRangeArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum AuthCommand {
    /// Create or update users and roles to match a file
    Apply(ApplyArgs),
    /// Enable authentication and access control; the root user must exist, and is granted the root
    /// role
    Enable(ClientArgs),
    /// Disable authentication and access control; users and roles are kept
    Disable(ClientArgs),
    /// Print whether authentication is enabled
    #[command(after_help = STATUS_HELP)]
    Status(ClientArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct NamedArgs {
    /// The name of the user or role
    name: String,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct UserRoleArgs {
    /// The name of the user
    name: String,
    /// The name of the role; the root role has all permissions
    role: String,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct NewPasswordArgs {
    /// Read the new password from this one-line file
    #[arg(long, value_name = "FILE", conflicts_with = "new_user_password")]
    new_password_file: Option<PathBuf>,
    /// The new password. Flags are visible to other users of this machine
    #[arg(long, value_name = "PASSWORD", allow_hyphen_values = true)]
    new_user_password: Option<SecretText>,
    /// If false, read the password from stdin instead of prompting, even on a terminal
    #[arg(long, value_name = "BOOL", action = ArgAction::Set, default_value_t = true)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    interactive: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct PermissionRangeArgs {
    /// The key, or the first key of a range
    #[arg(required_unless_present = "all")]
    key: Option<String>,
    /// The end of the range, exclusive
    #[arg(group = "extent")]
    end: Option<String>,
    /// Apply to all keys that begin with KEY
    #[arg(long, group = "extent")]
    #[arg(value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    prefix: Option<bool>,
    /// Apply to all keys greater than or equal to KEY
    #[arg(long, group = "extent")]
    #[arg(value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    from_key: Option<bool>,
    /// Apply to all keys in the cluster
    #[arg(long, group = "extent", conflicts_with = "key")]
    all: bool,
}

impl NewPasswordArgs {
    /// Reads the new password from a flag, a file, stdin or a terminal prompt, in this order of
    /// precedence.
    fn read(self, user: &str) -> Result<SecretText, String> {
        if let Some(SecretText(given)) = self.new_user_password {
            return password::check_new(given);
        }
        if let Some(path) = self.new_password_file {
            return password::from_file(&values::expand_home(path)?);
        }
        if !self.interactive || !io::stdin().is_terminal() {
            return password::from_stdin();
        }

        let first =
            password::prompt_terminal(&format!("New password of {}: ", display_name(user)))?;
        if first != password::prompt_terminal("Repeat it: ")? {
            return Err("the passwords differ; nothing was changed".to_owned());
        }
        password::check_new(
            first.ok_or("there is no terminal to ask at; give --new-password-file")?,
        )
    }
}

impl PermissionRangeArgs {
    fn range(&self) -> Result<PermissionRange, CliError> {
        let extent = match self.end.as_deref() {
            _ if self.all || self.prefix == Some(true) => RangeExtent::Prefix,
            _ if self.from_key == Some(true) => RangeExtent::FromKey,
            None | Some("") => RangeExtent::SingleKey,
            Some(end) => RangeExtent::Before(end),
        };
        PermissionRange::new(self.key.as_deref().unwrap_or_default(), extent)
            .map_err(CliError::Usage)
    }
}

pub(crate) fn user(command: UserCommand) -> Result<(), CliError> {
    match command {
        UserCommand::Add { name: SecretText(name), no_password, new, client } => {
            let has_password_flag =
                new.new_password_file.is_some() || new.new_user_password.is_some();
            // `NAME:PASSWORD` is split only if no flag says what the password is. Otherwise a colon
            // is part of the name.
            let (user, password) = match name.split_once(':') {
                _ if no_password => (&*name, None),
                Some((user, given)) if !has_password_flag => {
                    (user, Some(password::check_new(given.to_owned())))
                }
                _ => (&*name, Some(new.read(&name))),
            };
            // Check for an empty name here. The server rejects it with an error that reads as if
            // the caller's own login had failed.
            if user.is_empty() {
                return Err(CliError::Usage("the name of the new user is empty".to_owned()));
            }
            let password = password.transpose().map_err(CliError::Usage)?;
            execute_and_confirm(
                &client,
                AuthChangeRequest::AddUser { user: user.to_owned(), password },
            )
        }
        UserCommand::Delete(NamedArgs { name, client }) => {
            execute_and_confirm(&client, AuthChangeRequest::DeleteUser { user: name })
        }
        UserCommand::Get { detail, named: NamedArgs { name, client } } => {
            let roles = async |client: &Client| change::roles_of(client, &name).await;
            if detail {
                print_permissions(&client, roles)
            } else {
                print_names(&client, "ROLE", roles)
            }
        }
        UserCommand::List(client) => print_names(&client, "USER", change::list_users),
        UserCommand::Passwd { new, named: NamedArgs { name, client } } => {
            let password = new.read(&name).map_err(CliError::Usage)?;
            execute_and_confirm(&client, AuthChangeRequest::SetPassword { user: name, password })
        }
        UserCommand::GrantRole(UserRoleArgs { name, role, client }) => {
            execute_and_confirm(&client, AuthChangeRequest::GrantRole { user: name, role })
        }
        UserCommand::RevokeRole(UserRoleArgs { name, role, client }) => {
            execute_and_confirm(&client, AuthChangeRequest::RevokeRole { user: name, role })
        }
    }
}

pub(crate) fn role(command: RoleCommand) -> Result<(), CliError> {
    match command {
        RoleCommand::Add(NamedArgs { name, client }) => {
            execute_and_confirm(&client, AuthChangeRequest::AddRole { role: name })
        }
        RoleCommand::Delete(NamedArgs { name, client }) => {
            execute_and_confirm(&client, AuthChangeRequest::DeleteRole { role: name })
        }
        RoleCommand::Get(NamedArgs { name, client }) => {
            print_permissions(&client, async |_| Ok(vec![name]))
        }
        RoleCommand::List(client) => print_names(&client, "ROLE", change::list_roles),
        RoleCommand::GrantPermission { role, access, keys, client } => {
            // Reject an empty key. It usually comes from an unset shell variable, and with
            // `--prefix` it would grant access to all keys.
            if keys.key.as_deref() == Some("") {
                let grant = client.advice("role grant-permission").operand(&role);
                let all = grant.operand(access.to_string()).flag("all");
                let error = usage!("the key is empty; nothing was changed");
                return Err(error.with_remedy(format!("to grant all keys, run `{all}`")));
            }
            let permission = RolePermission { access, range: keys.range()? };
            execute_and_confirm(&client, AuthChangeRequest::GrantPermission { role, permission })
        }
        RoleCommand::RevokePermission { role, keys, client } => execute_and_confirm(
            &client,
            AuthChangeRequest::RevokePermission { role, range: keys.range()? },
        ),
    }
}

pub(crate) fn auth(command: &AuthCommand) -> Result<(), CliError> {
    match command {
        AuthCommand::Apply(args) => apply::run(args),
        AuthCommand::Enable(args) => execute_and_confirm(args, AuthChangeRequest::Enable),
        AuthCommand::Disable(args) => execute_and_confirm(args, AuthChangeRequest::Disable),
        AuthCommand::Status(args) => args.run(|client| async move {
            let (enabled, revision) = change::auth_status(&client).await?;
            let mut printer = OutputPrinter::stdout();
            if args.streams_json()? {
                printer.json(&json!({ "enabled": enabled, "revision": revision }))?;
            } else {
                printer.line(format_args!("Authentication Status: {enabled}"))?;
                if let Some(revision) = revision {
                    printer.line(format_args!("AuthRevision: {revision}"))?;
                }
            }
            printer.finish()
        }),
    }
}

/// Executes `change`, and prints etcdctl's confirmation message or, with `-o json`, the change.
fn execute_and_confirm(args: &ClientArgs, change: AuthChangeRequest) -> Result<(), CliError> {
    args.run(|client| async move {
        if let AuthChangeRequest::Enable = change {
            prepare_root(&client, args).await?;
        }
        change.clone().execute(&client).await?;

        let mut printer = OutputPrinter::stdout();
        match args.output {
            Some(OutputFormat::Json) => printer.json(&json!({ "change": change.to_string() }))?,
            _ => printer.line(format_args!("{}", escape(confirmation(&change).as_bytes())))?,
        }
        printer.finish()
    })
}

/// Grants the role root to the user root, as `etcdctl auth enable` does. Fails if that user does
/// not exist.
async fn prepare_root(client: &Client, args: &ClientArgs) -> Result<(), CliError> {
    if !change::list_users(client).await?.iter().any(|user| user == ROOT) {
        let add = args.advice("user add").operand(ROOT);
        return Err(CliError::Failed(format!("access control needs the user root; run `{add}`")));
    }
    AuthChangeRequest::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() }
        .execute(client)
        .await
}

/// Returns the message that etcdctl prints after making `change`.
fn confirmation(change: &AuthChangeRequest) -> String {
    match change {
        AuthChangeRequest::Enable => "Authentication Enabled".to_owned(),
        AuthChangeRequest::Disable => "Authentication Disabled".to_owned(),
        AuthChangeRequest::AddUser { user, .. } => format!("User {user} created"),
        AuthChangeRequest::DeleteUser { user } => format!("User {user} deleted"),
        AuthChangeRequest::SetPassword { .. } => "Password updated".to_owned(),
        AuthChangeRequest::GrantRole { user, role } => {
            format!("Role {role} is granted to user {user}")
        }
        AuthChangeRequest::RevokeRole { user, role } => {
            format!("Role {role} is revoked from user {user}")
        }
        AuthChangeRequest::AddRole { role } => format!("Role {role} created"),
        AuthChangeRequest::DeleteRole { role } => format!("Role {role} deleted"),
        AuthChangeRequest::GrantPermission { role, .. }
        | AuthChangeRequest::RevokePermission { role, .. } => format!("Role {role} updated"),
        AuthChangeRequest::SetQuota { .. } => unreachable!("only `auth apply` makes this change"),
    }
}

fn print_names(
    args: &ClientArgs,
    heading: &str,
    read: impl AsyncFnOnce(&Client) -> Result<Vec<String>, Error>,
) -> Result<(), CliError> {
    args.run(|client| async move {
        let names = read(&client).await?;
        let rows = names.iter().map(|name| [escape(name.as_bytes()).into_owned()]);
        let mut printer = OutputPrinter::stdout();
        printer.rows(args.output.unwrap_or(OutputFormat::Plain), &[heading], rows, &names)?;
        printer.finish()
    })
}

/// Prints a row for each permission of the roles that `read_roles` returns.
fn print_permissions(
    args: &ClientArgs,
    read_roles: impl AsyncFnOnce(&Client) -> Result<Vec<String>, Error>,
) -> Result<(), CliError> {
    args.run(|client| async move {
        let mut rows = Vec::new();
        let mut objects = Vec::new();
        for role in read_roles(&client).await? {
            // The role root always has access to all keys, and the cluster need not store it, so it
            // is not looked up.
            let permissions = if role == ROOT {
                let range =
                    PermissionRange::new("", RangeExtent::Prefix).expect("it is a valid range");
                vec![RolePermission { access: PermissionAccess::Readwrite, range }]
            } else {
                change::permissions_of(&client, &role).await?
            };

            for RolePermission { access, range } in permissions {
                rows.push([
                    escape(role.as_bytes()).into_owned(),
                    access.to_string(),
                    range.to_string(),
                ]);
                let (key, key_encoding) = json_value(&range.key);
                let (end, end_encoding) = json_value(&range.end);
                objects.push(json!({
                    "role": role,
                    "access": access.to_string(),
                    "key": key,
                    "key_encoding": key_encoding,
                    "range_end": end,
                    "range_end_encoding": end_encoding,
                }));
            }
        }

        let mut printer = OutputPrinter::stdout();
        let format = args.output.unwrap_or(OutputFormat::Table);
        printer.rows(format, &["ROLE", "ACCESS", "KEYS"], rows.into_iter(), &objects)?;
        printer.finish()
    })
}

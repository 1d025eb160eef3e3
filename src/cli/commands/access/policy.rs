//! Parses and validates the policy file of `mokv auth apply`: a YAML file with the users, roles and
//! quotas that a cluster should have. docs/security.md describes its format.

use std::collections::{BTreeMap, BTreeSet};

use clap::ValueEnum;

use super::permission::{PermissionAccess, PermissionRange, RangeExtent, RolePermission};
use super::yaml_path::{PolicyError, YamlPath};
use crate::cli::commands::quota;
use crate::cli::config::yaml::{self, YamlNode, YamlScalar, YamlScalarType};
use crate::cli::input::password::SecretText;
use crate::server::{MAX_NAME_BYTES, MAX_USER_ROLES, ROOT, check_role_size};

/// The users, roles and quotas that a cluster should have.
#[derive(Debug, Default, PartialEq)]
pub(super) struct AuthPolicy {
    /// The file's `enabled` field, if it has one. True turns access control on; false leaves it as
    /// it is.
    pub(super) enabled: Option<bool>,
    pub(super) roles: BTreeMap<String, BTreeMap<PermissionRange, PermissionAccess>>,
    pub(super) users: BTreeMap<String, PolicyUser>,
    /// The limits in bytes, by prefix.
    pub(super) quotas: BTreeMap<String, u64>,
}

impl AuthPolicy {
    /// Returns whether the file says nothing about access control.
    pub(super) fn has_only_quotas(&self) -> bool {
        !self.quotas.is_empty()
            && self.enabled.is_none()
            && self.roles.is_empty()
            && self.users.is_empty()
    }
}

#[derive(Debug, Default, PartialEq)]
pub(super) struct PolicyUser {
    pub(super) password: Option<SecretText>,
    /// The password from `previous-password-file`. It is used only to log in before the new
    /// password is set. A failure to read the file is stored here, and reported only if no login
    /// succeeds.
    pub(super) previous_password: Option<Result<SecretText, String>>,
    pub(super) roles: BTreeSet<String>,
}

/// A function that reads a password from the file with the given name.
type ReadPassword<'a> = &'a dyn Fn(&str) -> Result<SecretText, String>;

/// Parses the policy file `text`, and calls `read` for each password file that it names. Returns
/// the first error, with the path of the value that caused it.
pub(super) fn parse(text: &[u8], read: ReadPassword<'_>) -> Result<AuthPolicy, PolicyError> {
    let path = YamlPath::default();
    let mut documents = yaml::documents(text).map_err(|problem| path.error(problem))?;
    let top =
        documents.pop().ok_or_else(|| path.error("it is empty; give users, roles or quotas"))?;
    if !documents.is_empty() {
        return Err(path.error("it has several documents; remove the `---` between them"));
    }

    let top = YamlValue { node: &YamlNode::Mapping(top), path };
    let [enabled, roles, users, quotas] = top.fields(["enabled", "roles", "users", "quotas"])?;

    let mut policy = AuthPolicy {
        enabled: enabled.map(YamlValue::boolean).transpose()?,
        ..AuthPolicy::default()
    };

    for (name, value) in roles.map(YamlValue::entries).transpose()?.unwrap_or_default() {
        if name == ROOT {
            return Err(value
                .path
                .error("this role is built in, and may do everything; remove it here"));
        }
        let role = policy.roles.entry(name.to_owned()).or_default();
        let path = value.path.clone();
        for item in value.items() {
            let RolePermission { access, range } = parse_permission(item)?;
            role.entry(range)
                .and_modify(|existing| *existing = existing.union(access))
                .or_insert(access);
        }
        check_role_size(name, role.keys().map(|range| range.key.len() + range.end.len()))
            .map_err(|problem| path.error(problem))?;
    }

    for (name, value) in users.map(YamlValue::entries).transpose()?.unwrap_or_default() {
        policy.users.insert(name.to_owned(), parse_user(name, value, read)?);
    }

    for (prefix, value) in quotas.map(YamlValue::entries).transpose()?.unwrap_or_default() {
        let invalid = |problem| value.path.error(problem);
        policy.quotas.insert(
            quota::parse_prefix(prefix).map_err(invalid)?,
            quota::parse_size(value.text()?).map_err(invalid)?,
        );
    }
    Ok(policy)
}

/// Validates the text of a policy file, without reading any password file.
///
/// # Errors
/// Returns the first error, with its line and its path in the file.
#[cfg(any(test, feature = "fuzz"))]
pub fn check(text: &[u8]) -> Result<(), String> {
    let parsed = parse(text, &|name| Ok(SecretText(name.to_owned())));
    parsed.map(drop).map_err(|error| error.describe(text))
}

/// Parses one item of a role's list, such as `{access: read, prefix: app/}`.
fn parse_permission(value: YamlValue<'_>) -> Result<RolePermission, PolicyError> {
    let path = value.path.clone();
    let [access, prefix, key, from_key, end] =
        value.fields(["access", "prefix", "key", "from-key", "range-end"])?;

    let access_hint = "give `access` as read, write or readwrite";
    let access = access.ok_or_else(|| path.error(access_hint))?;
    let access = PermissionAccess::from_str(access.text()?, true)
        .map_err(|_| access.path.error(access_hint))?;

    let (first, extent) = match (prefix, key, from_key, end) {
        (Some(prefix), None, None, None) => (prefix, RangeExtent::Prefix),
        (None, Some(key), None, None) => (key, RangeExtent::SingleKey),
        (None, Some(key), None, Some(end)) => (key, RangeExtent::Before(end.text()?)),
        (None, None, Some(key), None) => (key, RangeExtent::FromKey),
        _ => return Err(path.error("give one of prefix, key, from-key, or key with range-end")),
    };
    let range =
        PermissionRange::new(first.text()?, extent).map_err(|problem| first.path.error(problem))?;
    Ok(RolePermission { access, range })
}

/// Parses the entry of the user `name`. The user root always gets the role root.
fn parse_user(
    name: &str,
    value: YamlValue<'_>,
    read: ReadPassword<'_>,
) -> Result<PolicyUser, PolicyError> {
    let [file, previous, roles] =
        value.fields(["password-file", "previous-password-file", "roles"])?;
    let mut user = PolicyUser::default();
    if let Some(file) = file {
        user.password = Some(read(file.text()?).map_err(|problem| file.path.error(problem))?);
    }
    if let Some(file) = previous {
        user.previous_password = Some(read(file.text()?));
    }

    if name == ROOT {
        user.roles.insert(ROOT.to_owned());
    }
    for role in roles.into_iter().flat_map(YamlValue::items) {
        user.roles.insert(role.text()?.to_owned());
        if user.roles.len() > MAX_USER_ROLES {
            return Err(role.path.error(format!("a user has at most {MAX_USER_ROLES} roles")));
        }
    }
    Ok(user)
}

/// A node of the YAML file, together with its path for error messages.
struct YamlValue<'a> {
    node: &'a YamlNode,
    path: YamlPath,
}

impl<'a> YamlValue<'a> {
    /// Returns a scalar exactly as it is written. A missing value is an error and not an empty
    /// string, because an empty prefix would cover all keys.
    fn text(&self) -> Result<&'a str, PolicyError> {
        let is_special_space = |last: char| last.is_whitespace() && !last.is_ascii();
        match self.node {
            YamlNode::Scalar(scalar) if scalar.written.ends_with(is_special_space) => Err(self
                .path
                .error("it ends with a non-breaking or other special space; delete that")),
            YamlNode::Scalar(scalar) if scalar.kind != YamlScalarType::Null => Ok(&scalar.written),
            other => Err(self.path.error(format!("expected a text, found {other}"))),
        }
    }

    fn boolean(self) -> Result<bool, PolicyError> {
        match &*self.text()?.to_ascii_lowercase() {
            "true" | "yes" | "on" => Ok(true),
            "false" | "no" | "off" => Ok(false),
            _ => Err(self.path.error("give true or false")),
        }
    }

    /// Returns the items of a list. A value that is not a list counts as a list of one item, and a
    /// missing value as an empty list.
    fn items(self) -> Vec<YamlValue<'a>> {
        match self.node {
            YamlNode::Scalar(YamlScalar { kind: YamlScalarType::Null, .. }) => Vec::new(),
            YamlNode::List(nodes) => (1..)
                .zip(nodes)
                .map(|(number, node)| YamlValue { node, path: self.path.join(number) })
                .collect(),
            _ => vec![self],
        }
    }

    /// Returns the entries of a mapping by name. Rejects a name that is empty, too long or
    /// repeated.
    fn entries(self) -> Result<BTreeMap<&'a str, YamlValue<'a>>, PolicyError> {
        let mapping = match self.node {
            YamlNode::Mapping(mapping) => mapping,
            YamlNode::Scalar(YamlScalar { kind: YamlScalarType::Null, .. }) => {
                return Ok(BTreeMap::new());
            }
            other => {
                return Err(self
                    .path
                    .error(format!("expected `name: value` lines, found {other}")));
            }
        };

        let mut entries = BTreeMap::new();
        for (key, node) in mapping {
            let name = YamlValue { node: key, path: self.path.clone() }.text()?;
            let path = self.path.join(name);
            if !(1..=MAX_NAME_BYTES).contains(&name.len()) {
                return Err(path.error(format!("a name has 1 to {MAX_NAME_BYTES} bytes")));
            }
            if let Some(first) = entries.insert(name, YamlValue { node, path }) {
                return Err(first.path.error("it is repeated below; keep one"));
            }
        }
        Ok(entries)
    }

    /// Returns the value of each field in `names`, in that order. Fails if the mapping has any
    /// other field.
    fn fields<const N: usize>(
        self,
        names: [&str; N],
    ) -> Result<[Option<YamlValue<'a>>; N], PolicyError> {
        let mut entries = self.entries()?;
        let fields = names.map(|name| entries.remove(name));
        match entries.into_values().next() {
            Some(other) => {
                Err(other.path.error(format!("unknown field; use {}", names.join(", "))))
            }
            None => Ok(fields),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<AuthPolicy, String> {
        let parsed = parse(text.as_bytes(), &|name| Ok(SecretText(name.to_owned())));
        parsed.map_err(|error| error.describe(text.as_bytes()))
    }

    #[test]
    fn a_file_reads_alike_in_each_style_and_numbers_keep_their_spelling() {
        let json = r#"{"enabled":true,"roles":{"007":[{"access":"readwrite","prefix":"1.10"}]},"users":{"no":{"roles":["007"]}}}"#;
        let block = "---\nenabled: Yes # now\nroles:\n  007:\n  - access: READ\n    prefix: 1.10\n  - {access: write, prefix: '1.10'}\nusers:\n  no:\n    roles: 007\n";
        for text in [block, &block.replace('\n', " \r\n"), block.trim_end()] {
            assert_eq!(read(text).unwrap(), read(json).unwrap());
        }
    }

    #[test]
    fn a_role_that_is_too_large_for_the_servers_is_rejected_up_front() {
        let role = |count| {
            let parse_permission = |number| format!("{{access: read, key: k{number:04095}}}");
            format!("roles:\n  a: [{}]", Vec::from_iter((0..count).map(parse_permission)).join(","))
        };
        assert!(read(&role(251)).is_ok());
        assert!(
            read(&role(252)).unwrap_err().starts_with("line 2: roles.a: the permissions of a role")
        );
    }

    #[test]
    fn an_error_names_its_line_and_its_path() {
        for (text, expected) in [
            ("```yaml\nusers:", "line 1: "),
            ("# nothing", "it is empty"),
            ("users:\n---\nroles:", "it has several documents"),
            ("roles:\nuser:\n  a:", "line 2: user: unknown field"),
            ("users:\n  a:\n    password: hidden", "line 3: users.a.password: unknown field"),
            ("users:\n  a: hidden", "line 2: users.a: expected `name: value`"),
            ("users:\n  a:\n  a:", "line 2: users.a: it is repeated"),
            ("roles:\n  root:", "line 2: roles.root: this role is built in"),
            (
                "roles:\n a:\n - access: read\n   prefix:",
                "line 4: roles.a.1.prefix: expected a text",
            ),
            (
                "roles:\n a:\n - {access: read, key: k}\n - {key: k}",
                "line 4: roles.a.2: give `access`",
            ),
            ("roles:\n a: {access: read, key: k, prefix: true}", "line 2: roles.a: give one of"),
            (
                "roles:\n a: {access: read, key: k, range-end: a}",
                "line 2: roles.a.key: the range is",
            ),
            ("roles:\n a: {access: read, key: “k”}", "line 2: \"“k”\" has a curly quote"),
        ] {
            let error = check(text.as_bytes()).expect_err(text);
            assert!(error.starts_with(expected) && !error.contains("hidden"), "{error}");
        }
    }
}

//! Checks that the server's user can use its files, for a `mokv doctor` that runs as root.
//!
//! Root passes the other checks regardless of file permissions. The server's user is assumed to be
//! the owner of the data directory. A thread switches to that user and calls `access(2)`, so that
//! ACLs, symlinks and parent directories have the same effect as for the server.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, thread};

use nix::libc::{self, SYS_setgroups, SYS_setresgid, SYS_setresuid};
use rustix::fs::{Access, access};
use rustix::io::Errno;
use rustix::process::geteuid;

use super::PreflightCheck;
use crate::replica::lifecycle::startup::is_own_file;
use crate::rpc::tls::TlsConfig;
use crate::server::data_dir::{LOCK_FILE, member_dir_of};
use crate::server::disk::closest_existing;
use crate::server::host::seccomp;
use crate::server::settings::ServerSettings;

const NAME: &str = "file access";
/// The maximum number of files that the warning lists. In a copied data directory, hundreds may be
/// inaccessible.
const MAX_NAMED_FILES: usize = 8;

/// The config files and the log file of a server. Their paths are not part of [`ServerSettings`],
/// so they are passed separately to the check of file permissions.
#[derive(Debug, Default)]
pub struct OtherFiles {
    /// The config files.
    pub configs: Vec<PathBuf>,
    /// The file of `--log-outputs`.
    pub log: Option<PathBuf>,
}

#[derive(Debug, PartialEq, Eq)]
struct SystemUser {
    /// The user's name, or the numeric id if the user has no account.
    name: String,
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
}

/// Warns of the files that the owner of the data directory cannot use. The check runs only if this
/// process is root and the owner is another user; otherwise the result is `None`.
#[must_use]
pub fn check_file_access(settings: &ServerSettings, others: &OtherFiles) -> Option<PreflightCheck> {
    let dir = settings.has_data_dir().then(|| closest_existing(&settings.data_dir))?;
    let owner =
        dir.metadata().ok().filter(|metadata| metadata.uid() != 0 && geteuid().is_root())?;
    // Parse the files directly. A statically linked program cannot load NSS modules, so users from
    // LDAP and the like are not found.
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let user =
        SystemUser::find(owner.uid(), owner.gid(), &read("/etc/passwd"), &read("/etc/group"));

    let mut needs = required_access(settings, others);
    user.run(|| needs.retain(|(path, mode)| access(path, *mode) == Err(Errno::ACCESS)))?;

    let who = format!("the user {}, who owns {},", user.name, dir.display());
    if needs.is_empty() {
        return Some(PreflightCheck::ok(NAME, format!("{who} can use the server's files")));
    }
    let describe = |(path, mode): &(PathBuf, Access)| {
        let verb = if *mode == Access::READ_OK { "read" } else { "write" };
        format!("{verb} {}", path.display())
    };
    let mut denied = Vec::from_iter(needs.iter().take(MAX_NAMED_FILES).map(describe));
    if needs.len() > MAX_NAMED_FILES {
        denied.push(format!("use {} more files", needs.len() - MAX_NAMED_FILES));
    }
    let fix = format!(
        "if the server runs as that user, run `chown {} FILE`, and check the modes of the file and the \
         directories above it",
        user.name
    );
    Some(PreflightCheck::warn(NAME, format!("{who} cannot {}", denied.join(", or ")), fix))
}

/// Returns the files and directories that a server opens, without duplicates, each with the access
/// that the server needs.
fn required_access(settings: &ServerSettings, others: &OtherFiles) -> Vec<(PathBuf, Access)> {
    let mut read = others.configs.clone();
    for tls in settings.network.client_tls.iter().chain(&settings.network.peer_tls) {
        let TlsConfig { cert, key, dial_cert, dial_key, trusted_ca, crl, gossip_keys, .. } = tls;
        let files = [cert, key, dial_cert, dial_key, trusted_ca, crl, gossip_keys];
        read.extend(files.map(|file| file.path.clone()));
    }
    let jwt_keys = settings.jwt.iter().flat_map(|jwt| [&jwt.private_key, &jwt.public_key]);
    read.extend(jwt_keys.flatten().cloned());
    let mut needs = Vec::from_iter(read.into_iter().map(|path| (path, Access::READ_OK)));

    // The server creates a missing log file, so it needs write access to the directory. A missing
    // directory is not reported, because systemd may create it.
    for log in others.log.iter().chain([&settings.audit_log]) {
        match log.parent() {
            Some(dir) if !log.exists() => {
                needs.push((dir.into(), Access::WRITE_OK | Access::EXEC_OK))
            }
            _ => needs.push((log.clone(), Access::WRITE_OK)),
        }
    }

    let member_dir = member_dir_of(&settings.data_dir);
    let names =
        fs::read_dir(&member_dir).into_iter().flatten().flatten().map(|entry| entry.file_name());
    let own = names.filter(|name| {
        name.to_str().is_some_and(|file_name| is_own_file(file_name) || file_name == LOCK_FILE)
    });
    let mut data = Vec::from_iter(own.map(|name| member_dir.join(name)));
    data.sort_unstable();
    for path in [closest_existing(&member_dir).to_owned()].into_iter().chain(data) {
        let search = if path.is_dir() { Access::EXEC_OK } else { Access::empty() };
        needs.push((path, Access::READ_OK | Access::WRITE_OK | search));
    }

    let mut unique = Vec::new();
    for need in needs {
        if !is_stream(&need.0) && !unique.contains(&need) {
            unique.push(need);
        }
    }
    unique
}

/// Returns whether `path` names a stream of this process, such as `/dev/stdout`. These are not
/// checked, because the server has its own streams.
fn is_stream(path: &Path) -> bool {
    path.parent().is_some_and(|dir| dir == Path::new("/dev") || dir == Path::new("/dev/fd"))
}

impl SystemUser {
    /// Looks up the user `uid` and its groups in the contents of `/etc/passwd` and `/etc/group`.
    /// `dir_gid` is the group of the data directory.
    fn find(uid: u32, dir_gid: u32, passwd: &str, group: &str) -> SystemUser {
        let account = passwd.lines().find_map(|line| match Vec::from_iter(line.split(':'))[..] {
            [name, _, id, gid, ..] if id.parse() == Ok(uid) => Some((name, gid.parse().ok()?)),
            _ => None,
        });
        let Some((name, gid)) = account else {
            return SystemUser { name: uid.to_string(), uid, gid: dir_gid, groups: Vec::new() };
        };

        let listed = group.lines().filter_map(|line| match Vec::from_iter(line.split(':'))[..] {
            [_, _, id, members] if members.split(',').any(|member| member == name) => {
                id.parse().ok()
            }
            _ => None,
        });
        // Assume that the server also has the data directory's group, because systemd gives that
        // directory the unit's `Group=`, with which it runs the server. The group root is an
        // exception: it usually remains because `chown USER` changed only the owner.
        let unit_gid = (dir_gid != 0).then_some(dir_gid);
        SystemUser { name: name.to_owned(), uid, gid, groups: listed.chain(unit_gid).collect() }
    }

    /// Runs `work` on a thread with the user and group ids of this user. Returns `None` if this
    /// process may not switch to them.
    #[allow(unsafe_code, reason = "the C library's functions would change the ids of all threads")]
    fn run(&self, work: impl FnOnce() + Send) -> Option<()> {
        if seccomp::survives(&[SYS_setgroups, SYS_setresgid, SYS_setresuid]) != Ok(true) {
            return None;
        }

        let SystemUser { uid, gid, groups, .. } = self;
        let as_user = || {
            // SAFETY: the only pointer is that to `groups`, which is passed with its length.
            let is_user = unsafe {
                libc::syscall(SYS_setgroups, groups.len(), groups.as_ptr()) == 0
                    && libc::syscall(SYS_setresgid, *gid, *gid, *gid) == 0
                    && libc::syscall(SYS_setresuid, *uid, *uid, *uid) == 0
            };
            is_user.then(work)
        };
        thread::scope(|scope| scope.spawn(as_user).join()).ok()?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_has_the_groups_of_the_account_and_of_the_directory() {
        let passwd = "root:x:0:0::/:/bin/sh\nmokv:x:990:991::/:/bin/false\n";
        let group = "mokv:x:991:\nssl-cert:x:110:postgres,mokv\nother:x:111:mokv2\n";
        let user = |name: &str, uid, gid, groups: &[u32]| SystemUser {
            name: name.to_owned(),
            uid,
            gid,
            groups: groups.to_vec(),
        };

        assert_eq!(SystemUser::find(990, 0, passwd, group), user("mokv", 990, 991, &[110]));
        assert_eq!(SystemUser::find(990, 7, passwd, group), user("mokv", 990, 991, &[110, 7]));
        assert_eq!(SystemUser::find(1001, 0, passwd, group), user("1001", 1001, 0, &[]));
    }
}

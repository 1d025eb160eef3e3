//! Checks that the server's user can use its files, for a `mokv doctor` that runs as root.
//!
//! Root passes the other checks whatever the files permit. The server's user is taken to be the owner of the
//! data directory. A thread becomes that user and asks the kernel, so that ACLs, links and the directories
//! above a file count as they will for the server.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, thread};

use nix::libc::{self, SYS_setgroups, SYS_setresgid, SYS_setresuid};
use rustix::fs::{Access, access};
use rustix::io::Errno;
use rustix::process::geteuid;

use super::Check;
use crate::replica::startup::is_own;
use crate::rpc::tls::TlsConfig;
use crate::server::data_dir::{LOCK_FILE, home_of};
use crate::server::disk::closest_existing;
use crate::server::host::filter;
use crate::server::settings::Settings;

const NAME: &str = "file access";
/// The most files that the warning names. A copied data directory may have hundreds.
const MAX_NAMED_FILES: usize = 8;

/// The files of a server that its [`Settings`] do not name.
#[derive(Debug, Default)]
pub struct OtherFiles {
    /// The config files.
    pub configs: Vec<PathBuf>,
    /// The file of `--log-outputs`.
    pub log: Option<PathBuf>,
}

#[derive(Debug, PartialEq, Eq)]
struct User {
    /// The name, or the id of a user without one.
    name: String,
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
}

/// Warns of the files that the owner of the data directory cannot use. Returns `None` unless this process is
/// root and that owner is not.
#[must_use]
pub fn check_file_access(settings: &Settings, others: &OtherFiles) -> Option<Check> {
    let dir = settings.has_data_dir().then(|| closest_existing(&settings.data_dir))?;
    let owner = dir.metadata().ok().filter(|it| it.uid() != 0 && geteuid().is_root())?;
    // A static program cannot load the NSS modules that may know further users.
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let user = User::find(owner.uid(), owner.gid(), &read("/etc/passwd"), &read("/etc/group"));

    let mut needs = needs(settings, others);
    user.run(|| needs.retain(|(path, rights)| access(path, *rights) == Err(Errno::ACCESS)))?;

    let who = format!("the user {}, who owns {},", user.name, dir.display());
    if needs.is_empty() {
        return Some(Check::ok(NAME, format!("{who} can use the server's files")));
    }
    let describe = |(path, rights): &(PathBuf, Access)| {
        let verb = if *rights == Access::READ_OK { "read" } else { "write" };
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
    Some(Check::warn(NAME, format!("{who} cannot {}", denied.join(", or ")), fix))
}

/// Returns the files and directories that a server opens, each once, with the rights that it needs.
fn needs(settings: &Settings, others: &OtherFiles) -> Vec<(PathBuf, Access)> {
    let mut read = others.configs.clone();
    for tls in settings.network.client_tls.iter().chain(&settings.network.peer_tls) {
        let TlsConfig { cert, key, dial_cert, dial_key, trusted_ca, crl, gossip_keys, .. } = tls;
        let files = [cert, key, dial_cert, dial_key, trusted_ca, crl, gossip_keys];
        read.extend(files.map(|file| file.path.clone()));
    }
    let jwt_keys = settings.jwt.iter().flat_map(|jwt| [&jwt.private_key, &jwt.public_key]);
    read.extend(jwt_keys.flatten().cloned());
    let mut needs = Vec::from_iter(read.into_iter().map(|path| (path, Access::READ_OK)));

    // A server creates a missing log. If its directory is missing too, systemd may create that.
    for log in others.log.iter().chain([&settings.audit_log]) {
        match log.parent() {
            Some(dir) if !log.exists() => {
                needs.push((dir.into(), Access::WRITE_OK | Access::EXEC_OK))
            }
            _ => needs.push((log.clone(), Access::WRITE_OK)),
        }
    }

    let home = home_of(&settings.data_dir);
    let names = fs::read_dir(&home).into_iter().flatten().flatten().map(|entry| entry.file_name());
    let own = names.filter(|name| name.to_str().is_some_and(|it| is_own(it) || it == LOCK_FILE));
    let mut data = Vec::from_iter(own.map(|name| home.join(name)));
    data.sort_unstable();
    for path in [closest_existing(&home).to_owned()].into_iter().chain(data) {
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

/// Returns whether a path such as `/dev/stdout` names a stream of this process. The server has others.
fn is_stream(path: &Path) -> bool {
    path.parent().is_some_and(|dir| dir == Path::new("/dev") || dir == Path::new("/dev/fd"))
}

impl User {
    /// Returns the owner of a directory with these ids, from the texts of `/etc/passwd` and `/etc/group`.
    fn find(uid: u32, dir_gid: u32, passwd: &str, group: &str) -> User {
        let account = passwd.lines().find_map(|line| match Vec::from_iter(line.split(':'))[..] {
            [name, _, id, gid, ..] if id.parse() == Ok(uid) => Some((name, gid.parse().ok()?)),
            _ => None,
        });
        let Some((name, gid)) = account else {
            return User { name: uid.to_string(), uid, gid: dir_gid, groups: Vec::new() };
        };

        let listed = group.lines().filter_map(|line| match Vec::from_iter(line.split(':'))[..] {
            [_, _, id, members] if members.split(',').any(|it| it == name) => id.parse().ok(),
            _ => None,
        });
        // systemd gives the directory the unit's `Group=`. The group root is only left over from a `chown USER`.
        let of_unit = (dir_gid != 0).then_some(dir_gid);
        User { name: name.to_owned(), uid, gid, groups: listed.chain(of_unit).collect() }
    }

    /// Runs `work` on a thread that has the ids of this user. Returns `None` if this process may not do that.
    #[allow(unsafe_code, reason = "the C library's functions would change the ids of all threads")]
    fn run(&self, work: impl FnOnce() + Send) -> Option<()> {
        if filter::survives(&[SYS_setgroups, SYS_setresgid, SYS_setresuid]) != Ok(true) {
            return None;
        }

        let User { uid, gid, groups, .. } = self;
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
        let user = |name: &str, uid, gid, groups: &[u32]| User {
            name: name.to_owned(),
            uid,
            gid,
            groups: groups.to_vec(),
        };

        assert_eq!(User::find(990, 0, passwd, group), user("mokv", 990, 991, &[110]));
        assert_eq!(User::find(990, 7, passwd, group), user("mokv", 990, 991, &[110, 7]));
        assert_eq!(User::find(1001, 0, passwd, group), user("1001", 1001, 0, &[]));
    }
}

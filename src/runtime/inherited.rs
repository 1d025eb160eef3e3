//! Lets connections outlast a restart of the program in its own process.
//!
//! The process has one table of descriptors, so this module has one list. Only a connection from which nothing was
//! read, and to which nothing was written, can go on in the new program.

use std::collections::BTreeSet;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, RawFd};
use std::sync::{Mutex, MutexGuard};

use rustix::io::{FdFlags, fcntl_setfd};

use super::net::{Detached, Socket};

/// The descriptors of all [`Kept`].
static KEPT: Mutex<BTreeSet<RawFd>> = Mutex::new(BTreeSet::new());

/// Keeps a connection open through a restart, until it is dropped.
pub(crate) struct Kept<'a>(BorrowedFd<'a>);

impl Kept<'_> {
    pub(crate) fn new(socket: &Socket) -> Kept<'_> {
        kept().insert(socket.fd().as_raw_fd());
        Kept(socket.fd())
    }
}

impl Drop for Kept<'_> {
    fn drop(&mut self) {
        kept().remove(&self.0.as_raw_fd());
    }
}

fn kept() -> MutexGuard<'static, BTreeSet<RawFd>> {
    KEPT.lock().expect("no code panics while it holds this lock")
}

/// Calls `exec` with the list of the kept connections, which the new program gives to [`inherit`]. Meanwhile no
/// other thread begins to use one.
#[allow(unsafe_code, reason = "the sockets belong to other threads")]
pub(crate) fn bequeath<T>(exec: impl FnOnce(String) -> T) -> T {
    let kept = kept();
    // SAFETY: each `Kept` borrows its socket, and cannot end without the lock.
    let stays_open = |fd: &&RawFd| {
        fcntl_setfd(unsafe { BorrowedFd::borrow_raw(**fd) }, FdFlags::empty()).is_ok()
    };
    exec(kept.iter().filter(stays_open).map(|fd| format!("{fd} ")).collect())
}

/// Takes the connections of the list.
///
/// # Safety
/// [`bequeath`] has made the list in this process, and nothing else has taken them.
#[allow(unsafe_code, reason = "only a number passes to the new program")]
pub(crate) unsafe fn inherit(list: &str) -> Vec<Detached> {
    let descriptors = list.split_whitespace().filter_map(|fd| fd.parse().ok());
    // SAFETY: the caller promises that each is open, and has no other owner.
    let sockets = descriptors.map(|fd| unsafe { socket2::Socket::from_raw_fd(fd) });
    sockets.filter(|socket| socket.set_cloexec(true).is_ok()).map(Detached).collect()
}

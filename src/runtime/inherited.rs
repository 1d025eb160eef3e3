//! Lets connections outlast a restart of the program in its own process.
//!
//! The process has one table of descriptors, so this module has one list. Only a connection from which nothing was
//! read, and to which nothing was written, can go on in the new program.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, RawFd};
use std::sync::{Mutex, MutexGuard};

use rustix::fs::{MemfdFlags, memfd_create};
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

/// Calls `exec` with the descriptor of a file that lists the kept connections, which the new program gives to
/// [`inherit`]. Meanwhile no other thread begins to use one.
///
/// If there is no connection, or the list cannot be written, `exec` gets no file. The restart then closes all
/// connections, and their clients connect again.
#[allow(unsafe_code, reason = "the sockets belong to other threads")]
pub(crate) fn bequeath<T>(exec: impl FnOnce(Option<RawFd>) -> T) -> T {
    let kept = kept();
    if kept.is_empty() {
        return exec(None);
    }
    let Ok(list) = write_list(&kept) else { return exec(None) };

    for fd in kept.iter() {
        // SAFETY: each `Kept` borrows its socket, and cannot end without the lock.
        let socket = unsafe { BorrowedFd::borrow_raw(*fd) };
        fcntl_setfd(socket, FdFlags::empty()).expect("it fails only for a closed descriptor");
    }
    exec(Some(list.as_raw_fd()))
}

/// Takes the connections in the file `list`, and closes that file.
///
/// # Safety
/// [`bequeath`] has made the list in this process, and nothing else has taken it.
#[allow(unsafe_code, reason = "only a number passes to the new program")]
pub(crate) unsafe fn inherit(list: RawFd) -> Vec<Detached> {
    // SAFETY: the caller promises that the list and each descriptor in it are open, and have no other owner.
    let descriptors = read_list(unsafe { File::from_raw_fd(list) }).unwrap_or_default();
    let sockets = descriptors.into_iter().map(|fd| unsafe { socket2::Socket::from_raw_fd(fd) });
    sockets.filter(|socket| socket.set_cloexec(true).is_ok()).map(Detached).collect()
}

/// Returns a file in memory with these descriptors, which stays open in the new program. An environment variable
/// could not hold them all: `exec` fails if one exceeds 128 KiB.
fn write_list(descriptors: &BTreeSet<RawFd>) -> io::Result<File> {
    let mut file = File::from(memfd_create("connections", MemfdFlags::empty())?);
    file.write_all(&Vec::from_iter(descriptors.iter().flat_map(|fd| fd.to_ne_bytes())))?;
    file.rewind()?;
    Ok(file)
}

fn read_list(mut file: File) -> io::Result<Vec<RawFd>> {
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(bytes.as_chunks().0.iter().copied().map(RawFd::from_ne_bytes).collect())
}

#[cfg(test)]
mod tests {
    use rustix::io::fcntl_getfd;

    use super::*;

    #[test]
    fn a_list_beyond_the_limit_of_the_environment_reaches_the_new_program() {
        let descriptors = BTreeSet::from_iter(3..100_000);
        let list = write_list(&descriptors).unwrap();

        assert!(!fcntl_getfd(&list).unwrap().contains(FdFlags::CLOEXEC));
        assert!(read_list(list).unwrap().into_iter().eq(descriptors));
    }
}

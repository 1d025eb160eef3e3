//! Keeps client connections open when the server restarts itself with `exec`.
//!
//! File descriptors are process-wide, so the list of these connections is a global. A connection
//! can only be inherited if nothing has been read from it or written to it, because its protocol
//! state does not survive the `exec`.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, RawFd};
use std::sync::{Mutex, MutexGuard};

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::{FdFlags, fcntl_setfd};

use super::net::{DetachedSocket, StreamSocket};

/// The file descriptors of all live [`InheritableSocket`] guards.
static INHERITABLE_FDS: Mutex<BTreeSet<RawFd>> = Mutex::new(BTreeSet::new());

/// While this guard exists, its client connection stays open if the server restarts itself with
/// `exec`, so the client need not reconnect. It must be dropped before anything is read or written,
/// because protocol state does not survive the `exec`.
pub(crate) struct InheritableSocket<'a>(BorrowedFd<'a>);

impl InheritableSocket<'_> {
    pub(crate) fn new(socket: &StreamSocket) -> InheritableSocket<'_> {
        inheritable_fds().insert(socket.fd().as_raw_fd());
        InheritableSocket(socket.fd())
    }
}

impl Drop for InheritableSocket<'_> {
    fn drop(&mut self) {
        inheritable_fds().remove(&self.0.as_raw_fd());
    }
}

fn inheritable_fds() -> MutexGuard<'static, BTreeSet<RawFd>> {
    INHERITABLE_FDS.lock().expect("no code panics while it holds this lock")
}

/// Makes the marked connections survive an `exec`, and calls `exec` with the descriptor of a file
/// that lists them. The new program passes that descriptor to [`inherit`]. The list stays locked
/// during the call, so no other thread can start using one of the connections.
///
/// If there are no connections, or the list cannot be written, `exec` gets `None`. The restart then
/// closes all connections, and their clients reconnect.
#[allow(unsafe_code, reason = "the sockets belong to other threads")]
pub(crate) fn pass_through_exec<T>(exec: impl FnOnce(Option<RawFd>) -> T) -> T {
    let inheritable_fds = inheritable_fds();
    if inheritable_fds.is_empty() {
        return exec(None);
    }
    let Ok(list) = write_list(&inheritable_fds) else { return exec(None) };

    for fd in inheritable_fds.iter() {
        // SAFETY: each `InheritableSocket` borrows its socket, and cannot be dropped while this
        // function holds the lock.
        let socket = unsafe { BorrowedFd::borrow_raw(*fd) };
        fcntl_setfd(socket, FdFlags::empty()).expect("it fails only for a closed descriptor");
    }
    exec(Some(list.as_raw_fd()))
}

/// Takes ownership of the inherited connections that the file `list` names, and closes that file.
///
/// # Safety
/// `list` must have been created by [`pass_through_exec`] in this process before the `exec`, and
/// must not have been used since.
#[allow(unsafe_code, reason = "only a number passes to the new program")]
pub(crate) unsafe fn inherit(list: RawFd) -> Vec<DetachedSocket> {
    // SAFETY: the caller guarantees that the list and each descriptor in it are open, and have no
    // other owner.
    let descriptors = read_list(unsafe { File::from_raw_fd(list) }).unwrap_or_default();
    let sockets = descriptors.into_iter().map(|fd| unsafe { socket2::Socket::from_raw_fd(fd) });
    sockets.filter(|socket| socket.set_cloexec(true).is_ok()).map(DetachedSocket).collect()
}

/// Writes the descriptors to an in-memory file that stays open across `exec`. An environment
/// variable would be too small, because `exec` fails if one exceeds 128 KiB.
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

//! Keeps a server listening on every address to which its host name resolves, while those addresses
//! change.
//!
//! Each port is bound at one address at startup, and a failure there stops the server. The extra
//! addresses come and go with DNS and the network. A failure to bind one of those is only logged
//! and retried, because the server is still reachable at the first address.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::Instant;

use futures_lite::future::or;
use tokio_util::sync::CancellationToken;

use super::failure_log::FailureLogLimiter;

/// The addresses to which the server's host name resolves, and on which it listens. Clones share
/// them, also across threads.
///
/// The list is empty if the settings specify the listen addresses explicitly.
#[derive(Clone, Debug, Default)]
pub struct HostAddresses(Arc<Mutex<PublishedAddresses>>);

#[derive(Clone, Debug, Default)]
struct PublishedAddresses {
    ips: Vec<IpAddr>,
    /// Cancelled when a newer list is published, which wakes the listeners.
    is_outdated: CancellationToken,
}

impl HostAddresses {
    /// Replaces the addresses. Even if they are unchanged, each port then retries the addresses
    /// that it failed to bind.
    pub(crate) fn publish(&self, ips: Vec<IpAddr>) {
        let next = PublishedAddresses { ips, is_outdated: CancellationToken::new() };
        let previous = std::mem::replace(&mut *self.lock(), next);
        previous.is_outdated.cancel();
    }

    /// Returns the current addresses.
    pub(crate) fn current(&self) -> Vec<IpAddr> {
        self.lock().ips.clone()
    }

    /// Listens on every other address of the server's host name, with the port number of `first`,
    /// which the caller has already bound. Follows changes of those addresses until the future is
    /// dropped. `open` binds one address, and returns a future that owns and serves the socket. Any
    /// thread may run this function.
    pub(crate) async fn serve_extra<F: Future<Output = ()>>(
        self,
        first: SocketAddr,
        open: impl Fn(SocketAddr) -> io::Result<F>,
    ) {
        self.serve_extra_if(first, |_| true, open).await;
    }

    /// Listens with the port number of `first` on the other addresses of the server's host name, as
    /// `serve_extra` does. Skips the addresses for which `is_wanted` returns false.
    pub(crate) async fn serve_extra_if<F: Future<Output = ()>>(
        self,
        first: SocketAddr,
        is_wanted: impl Fn(IpAddr) -> bool,
        open: impl Fn(SocketAddr) -> io::Result<F>,
    ) {
        let mut serving: BTreeMap<IpAddr, Pin<Box<F>>> = BTreeMap::new();
        let mut failures = FailureLogLimiter::default();
        loop {
            let PublishedAddresses { ips, is_outdated } = self.lock().clone();
            serving.retain(|ip, _| ips.contains(ip));

            for ip in ips.into_iter().filter(|ip| *ip != first.ip() && is_wanted(*ip)) {
                let Entry::Vacant(entry) = serving.entry(ip) else { continue };
                let addr = SocketAddr::new(ip, first.port());
                match open(addr) {
                    Ok(socket) => drop(entry.insert(Box::pin(socket))),
                    Err(error) if failures.should_log(&addr.to_string(), Instant::now()) => {
                        tracing::warn!(%addr, %error, "cannot listen on a further address; retrying");
                    }
                    Err(_) => {}
                }
            }

            // The sockets are polled here instead of in spawned tasks, so that dropping this future
            // closes all of them immediately.
            let serve_all = poll_fn(|cx| {
                serving.retain(|_, socket| socket.as_mut().poll(cx).is_pending());
                Poll::Pending
            });
            or(is_outdated.cancelled(), serve_all).await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, PublishedAddresses> {
        self.0.lock().expect("no code panics while it holds this lock")
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::pin::pin;
    use std::rc::{Rc, Weak};
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn extra_addresses_are_opened_once_retried_and_closed() {
        let [first, second, taken] = [1, 2, 3].map(|last| IpAddr::from([10, 0, 0, last]));
        let host = HostAddresses::default();
        let is_taken = Cell::new(true);
        let sockets = RefCell::new(Vec::new());
        let open = |addr: SocketAddr| {
            if addr.ip() == taken && is_taken.get() {
                return Err(io::ErrorKind::AddrInUse.into());
            }
            let socket = Rc::new(addr.ip());
            sockets.borrow_mut().push(Rc::downgrade(&socket));
            Ok(async move {
                let _open = socket;
                std::future::pending().await
            })
        };

        let mut serving = pin!(host.clone().serve_extra((first, 1).into(), open));
        let mut open_after = |ips: &[IpAddr]| {
            host.publish(ips.to_vec());
            assert!(serving.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            Vec::from_iter(sockets.borrow().iter().filter_map(Weak::upgrade).map(|ip| *ip))
        };
        assert_eq!(open_after(&[first, second, taken]), [second]);
        is_taken.set(false);
        assert_eq!(open_after(&[first, second, taken]), [second, taken]);
        assert_eq!(open_after(&[taken]), [taken]);
        assert_eq!(sockets.borrow().len(), 2);
    }
}

//! Runs a server for a fuzz target, and connects to it.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::mpsc::{self, Sender};
use std::time::Duration;

use mokv::runtime::{self, IoBackend};

/// Runs `server` on its own executor, and returns the address that `server` sends through the
/// channel.
pub fn start<F: Future<Output = ()> + 'static>(
    server: impl FnOnce(Sender<SocketAddr>) -> F + Send + 'static,
) -> SocketAddr {
    let (started, addr) = mpsc::channel();
    std::thread::spawn(move || {
        runtime::block_on(IoBackend::Auto, server(started)).expect("an executor")
    });
    addr.recv().expect("the server starts")
}

/// Sends `input` on a new connection and shuts down the write side. Checks that the server then
/// closes the connection.
pub fn send(addr: SocketAddr, input: &[u8]) {
    let mut connection = TcpStream::connect(addr).expect("the server accepts");
    connection.set_read_timeout(Some(Duration::from_mins(1))).expect("a valid timeout");
    // The server may close the connection before it has read everything.
    let _ = connection.write_all(input).and_then(|()| connection.shutdown(Shutdown::Write));
    let ended = connection.read_to_end(&mut Vec::new());
    let is_open = ended.is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
    assert!(!is_open, "the server keeps a connection that the other end has ended");
}

//! Reserves ports for servers on loopback, so that concurrent test runs do not collide.
//!
//! A process locks a block of ports by binding an abstract Unix socket that is named after the
//! block. Like a port, that name belongs to the network namespace and needs no privilege, and the
//! kernel frees it when the process exits. `tests/tools/python/sandbox.py` locks its ports in the
//! same way.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::sync::{Mutex, PoisonError};

/// The ports for tests. They are below Linux's ephemeral ports (32768 and up), so no outgoing
/// connection takes one while its server restarts. `tests/interop/etcd/cluster` uses lower ports.
const PORTS: Range<u16> = 16_000..32_700;
/// The number of ports under one lock. A lock for each port would exceed the usual limit on open
/// files.
const BLOCK: u16 = 100;

/// The blocks of ports that this process has locked.
struct Reserved {
    locks: Vec<UnixListener>,
    /// The ports of the latest block that have not been handed out yet.
    unused: Range<u16>,
}

/// Returns adjacent ports without a listener on TCP and UDP. No other test gets them for as long as
/// this process lives, so they stay free while their server is down.
pub fn free_ports(count: usize) -> Vec<u16> {
    static RESERVED: Mutex<Reserved> = Mutex::new(Reserved { locks: Vec::new(), unused: 0..0 });
    assert!(count <= BLOCK.into(), "a block has fewer than {count} ports");

    let mut reserved = RESERVED.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        if reserved.unused.len() < count {
            let (lock, first) = lock_block();
            reserved.locks.push(lock);
            reserved.unused = first..first + BLOCK;
        }

        // Check each port, because a program other than a test may be using it.
        let ports = Vec::from_iter(reserved.unused.by_ref().take(count));
        if ports.iter().all(|port| is_free(*port)) {
            return ports;
        }
    }
}

/// Locks the lowest block that no process has locked. Returns the lock and the block's first port.
fn lock_block() -> (UnixListener, u16) {
    for first in PORTS.step_by(BLOCK.into()) {
        let name = SocketAddr::from_abstract_name(format!("mokv-test-port-{first}"));
        match UnixListener::bind_addr(&name.expect("the name is short")) {
            Ok(lock) => return (lock, first),
            Err(error) if error.kind() == ErrorKind::AddrInUse => {}
            Err(error) => panic!("cannot lock the ports from {first}: {error}"),
        }
    }
    panic!("all ports in {PORTS:?} are reserved; run fewer tests at once");
}

fn is_free(port: u16) -> bool {
    let addr = (Ipv4Addr::LOCALHOST, port);
    TcpListener::bind(addr).is_ok() && UdpSocket::bind(addr).is_ok()
}

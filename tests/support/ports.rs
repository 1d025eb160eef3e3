//! Finds free ports for servers on loopback.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::process;
use std::sync::Mutex;

/// The ports are below those that Linux gives to outgoing connections (32768 and up), so that they
/// are still free when a server restarts.
const FIRST: u16 = 12_000;
const LAST: u16 = 31_999;

/// Returns ports without a listener on TCP and UDP. Each port is returned only once per process.
pub fn free_ports(count: usize) -> Vec<u16> {
    static TAKEN: Mutex<u16> = Mutex::new(0);
    // The lock keeps other threads out of a range of ports, which `mokv dev` needs.
    let mut taken = TAKEN.lock().expect("no thread panics with the lock");
    // Concurrent test runs begin at different ports.
    let start = process::id().wrapping_mul(97) as u16;
    let candidates = std::iter::repeat_with(|| {
        *taken = taken.wrapping_add(1);
        FIRST + start.wrapping_add(*taken) % (LAST - FIRST)
    });
    candidates.filter(|port| is_free(*port)).take(count).collect()
}

fn is_free(port: u16) -> bool {
    let addr = (Ipv4Addr::LOCALHOST, port);
    TcpListener::bind(addr).is_ok() && UdpSocket::bind(addr).is_ok()
}

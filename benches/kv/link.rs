//! A TCP proxy that adds latency and limits bandwidth, like a link between distant sites. It drops
//! no data.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use crate::Result;

/// The round trip between two regions.
pub(crate) const FAR: Duration = Duration::from_millis(30);

/// The latency and bandwidth of a connection. The default adds no delay.
#[derive(Clone, Copy, Default)]
pub(crate) struct LinkSpeed {
    pub(crate) round_trip: Duration,
    /// The time that each byte takes, in either direction.
    pub(crate) per_byte: Duration,
}

/// A proxy in front of a server, with a separate speed for each calling process.
pub(crate) struct DelayProxy {
    pub(crate) addr: String,
    /// The speeds by process id. Other callers have no delay.
    speeds: Arc<Mutex<BTreeMap<u32, LinkSpeed>>>,
}

impl DelayProxy {
    pub(crate) fn open(target: String) -> Result<DelayProxy> {
        let speeds = Arc::new(Mutex::new(BTreeMap::new()));
        let shared = speeds.clone();
        let addr = listen(target, RoundTripCounter::default(), move |socket| {
            let caller = calling_process(socket)?;
            let shared = shared.clone();
            Some(move || {
                let speeds = shared.lock().expect("no thread panics with the lock");
                speeds.get(&caller).copied().unwrap_or_default()
            })
        })?;
        Ok(DelayProxy { addr, speeds })
    }

    /// Sets the speed of a process, also for its open connections.
    pub(crate) fn set(&self, caller: u32, speed: LinkSpeed) {
        self.speeds.lock().expect("no thread panics with the lock").insert(caller, speed);
    }
}

/// Starts a proxy to `target` with a round trip of [`FAR`] for all callers, and returns its
/// address.
pub(crate) fn distant(target: String) -> Result<String> {
    counted(target, RoundTripCounter::default())
}

/// Like `distant`, and also counts the round trips in `trips`.
pub(crate) fn counted(target: String, trips: RoundTripCounter) -> Result<String> {
    listen(target, trips, |_| Some(|| LinkSpeed { round_trip: FAR, ..LinkSpeed::default() }))
}

/// Counts sequential round trips with a Lamport clock for each side of the proxy: the callers, and
/// the server. Forwarded bytes carry their sender's clock plus one, so concurrent calls count as
/// one round trip.
#[derive(Clone, Default)]
pub(crate) struct RoundTripCounter([Arc<AtomicU64>; 2]);

impl RoundTripCounter {
    /// Returns the number of sequential round trips so far.
    pub(crate) fn count(&self) -> u64 {
        self.0[0].load(SeqCst) / 2
    }

    fn reversed(&self) -> RoundTripCounter {
        RoundTripCounter([self.0[1].clone(), self.0[0].clone()])
    }
}

/// Starts a proxy to `target`, and returns its address. For each connection, `admit` returns a
/// function that gives its current speed, or `None` to close it.
fn listen<R>(
    target: String,
    trips: RoundTripCounter,
    admit: impl Fn(&TcpStream) -> Option<R> + Send + 'static,
) -> Result<String>
where
    R: Fn() -> LinkSpeed + Clone + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let addr = listener.local_addr()?.to_string();
    thread::spawn(move || -> io::Result<()> {
        loop {
            let near = listener.accept()?.0;
            let Ok(far) = TcpStream::connect(&target) else { continue };
            let Some(speed) = admit(&near) else { continue };
            forward(near.try_clone()?, far.try_clone()?, trips.clone(), speed.clone());
            forward(far, near, trips.reversed(), speed);
        }
    });
    Ok(addr)
}

/// Forwards one direction of a connection, with a delay of half a round trip.
fn forward(
    mut from: TcpStream,
    mut to: TcpStream,
    RoundTripCounter([at_sender, at_receiver]): RoundTripCounter,
    speed: impl Fn() -> LinkSpeed + Send + 'static,
) {
    let (sender, in_transit) = mpsc::sync_channel(1 << 14);
    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(len @ 1..) = from.read(&mut buffer) {
            let LinkSpeed { round_trip, per_byte } = speed();
            thread::sleep(per_byte * len as u32);
            let due = Instant::now() + round_trip / 2;
            if sender.send((due, at_sender.load(SeqCst) + 1, buffer[..len].to_vec())).is_err() {
                break;
            }
        }
    });

    thread::spawn(move || {
        to.set_nodelay(true)?;
        for (due, crossings, bytes) in in_transit {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            at_receiver.fetch_max(crossings, SeqCst);
            to.write_all(&bytes)?;
        }
        to.shutdown(Shutdown::Both)
    });
}

/// Returns the id of the process at the other end of `socket`. The IP address cannot identify a
/// caller, because all use loopback.
fn calling_process(socket: &TcpStream) -> Option<u32> {
    let filter = format!("src {} dst {}", socket.peer_addr().ok()?, socket.local_addr().ok()?);
    let output = Command::new("ss").args(["--tcp", "--numeric", "--processes", &filter]).output();
    let output = output.inspect_err(|error| eprintln!("cannot run ss: {error}; install iproute2"));

    let sockets = String::from_utf8(output.ok()?.stdout).ok()?;
    let (_, rest) = sockets.split_once("pid=")?;
    rest.split(',').next()?.parse().ok()
}

//! Delays connections, as a link between distant sites does.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use crate::Result;

const ROUND_TRIP: Duration = Duration::from_millis(30);

pub(crate) static DELAYED_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Returns an address that leads to `target` with a delay.
pub(crate) fn distant(target: String) -> Result<String> {
    fn forward(mut from: TcpStream, mut to: TcpStream) {
        let ((sender, line), mut buffer) = (mpsc::sync_channel(1 << 14), vec![0; 1 << 16]);
        thread::spawn(move || {
            while let Ok(len @ 1..) = from.read(&mut buffer)
                && sender.send((Instant::now() + ROUND_TRIP / 2, buffer[..len].to_vec())).is_ok()
            {
            }
        });
        thread::spawn(move || {
            to.set_nodelay(true)?;
            for (due, bytes) in line {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                to.write_all(&bytes)?;
                DELAYED_BYTES.fetch_add(bytes.len(), Ordering::Relaxed);
            }
            to.shutdown(Shutdown::Both)
        });
    }
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let addr = listener.local_addr()?.to_string();
    thread::spawn(move || -> std::io::Result<()> {
        loop {
            let near = listener.accept()?.0;
            let Ok(far) = TcpStream::connect(&target) else { continue };
            forward(near.try_clone()?, far.try_clone()?);
            forward(far, near);
        }
    });
    Ok(addr)
}

//! Tests that both back ends behave alike.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_lite::future::{pending, yield_now};
use futures_lite::{AsyncReadExt, AsyncWriteExt};
use rustix::fs::OFlags;

use super::ring::RingFeatures;
use super::*;

fn on_both(test: impl AsyncFn()) {
    for io in [IoBackend::Auto, IoBackend::Epoll] {
        block_on(io, test()).expect("an executor");
    }
    with_fewer_features(async |_| test().await);
}

/// Runs `test` on io_uring as if on older kernels: once without each optional feature, and once
/// without any.
pub(super) fn with_fewer_features(test: impl AsyncFn(RingFeatures)) {
    let Ok(found) = RingFeatures::detect() else { return };
    for features in [
        RingFeatures { timeout: false, ..found },
        RingFeatures { no_iowait: false, ..found },
        RingFeatures { multishot: false, ..found },
        RingFeatures { defer_taskrun: false, ..found },
        RingFeatures { defer_taskrun: false, coop_taskrun: false, ..found },
        RingFeatures { timeout: found.timeout, ..RingFeatures::default() },
        RingFeatures::default(),
    ] {
        eprintln!("{features:?}");
        let disk_threads = with_disk_threads().build().unwrap();
        let _entered = disk_threads.enter();
        match uring::UringExecutor::new(features) {
            Ok(executor) => executor.run(test(features)),
            Err(error) => crate::skip::report(&format!("needs io_uring ({error})")),
        }
    }
}

#[test]
fn a_port_is_bound_while_the_connections_of_another_program_linger() {
    on_both(async || {
        let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = other.local_addr().unwrap();
        let _client = std::net::TcpStream::connect(addr).unwrap();
        drop((other.accept().unwrap(), other));
        StreamListener::bind(&addr.into()).expect("the port is free");
    });
}

#[test]
fn a_file_is_read_at_any_offset() {
    on_both(async || {
        let dir = tempfile::tempdir().unwrap();
        let file = DirectFile::open(&dir.path().join("file"), OFlags::CREATE).await.unwrap();
        let data: Bytes = (0..5000).map(|at| (at % 251) as u8).collect();
        file.write(0, &[data.slice(..7), data.slice(7..)], 8192).await.unwrap();
        file.sync().await.unwrap();
        assert_eq!(std::fs::read(dir.path().join("file")).unwrap()[..5000], data);
        assert_eq!(file.read_at(513, 4000).await.unwrap(), data.slice(513..4513));
        assert_eq!(file.read_at(5000, 1 << 20).await.unwrap(), [0; 3192][..]);
        assert!(file.read_at(9000, 10).await.unwrap().is_empty());
    });
}

#[test]
fn sockets_carry_bytes() {
    on_both(async || {
        let listener =
            StreamListener::bind(&StreamAddress::Ip(([127, 0, 0, 1], 0).into())).unwrap();
        let addr = listener.addr().as_ip().unwrap();
        let sending = spawn(async move {
            let mut stream =
                StreamSocket::connect(&addr.into(), Duration::from_secs(30)).await.unwrap();
            stream.write_all(&vec![7; 16 << 20]).await.unwrap();
            stream.close().await.unwrap();
        });
        let mut received = Vec::new();
        listener.accept().await.unwrap().read_to_end(&mut received).await.unwrap();
        sending.await;
        assert!(received == vec![7; 16 << 20]);

        let socket = UdpSocket::bind(addr).unwrap();
        socket.send_to(b"ping", addr).await.unwrap();
        assert_eq!(socket.recv_from(&mut [0; 8]).await.unwrap(), (4, addr));
    });
}

#[test]
fn a_cancelled_task_drops_its_future() {
    on_both(async || {
        let owner = Rc::new(());
        let held = Rc::clone(&owner);
        let task = spawn(async move {
            pending::<()>().await;
            drop(held);
        });
        task.cancel().await;
        assert_eq!(Rc::strong_count(&owner), 1);
    });
}

#[test]
fn a_timer_of_consensus_overtakes_waiting_clients() {
    const CLIENTS: usize = 2000;
    on_both(async || {
        let iterations = Rc::new(Cell::new(0));
        let is_over = Rc::new(Cell::new(false));
        let client = |_| {
            let iterations = Rc::clone(&iterations);
            let is_over = Rc::clone(&is_over);
            spawn_with_priority(TaskPriority::Clients, async move {
                while !is_over.get() {
                    // Simulates a millisecond of work.
                    std::thread::sleep(Duration::from_millis(1));
                    iterations.update(|count| count + 1);
                    yield_now().await;
                }
            })
        };
        let clients: Vec<_> = (0..CLIENTS).map(client).collect();
        spawn(AsyncTimer::new(Duration::from_millis(5))).await;
        is_over.set(true);
        assert!(iterations.get() < CLIENTS, "{} clients ran first", iterations.get());
        for client in clients {
            client.await;
        }
    });
}

#[test]
fn a_busy_task_of_consensus_keeps_no_socket_waiting_for_more_than_a_time_slice() {
    on_both(async || {
        let socket = UdpSocket::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let addr = socket.local;
        let has_received = Rc::new(Cell::new(false));
        let receiver = Rc::clone(&has_received);
        let _receiving = spawn(async move {
            socket.recv_from(&mut [0]).await.unwrap();
            receiver.set(true);
        });
        yield_to_io().await;

        let work = async move {
            std::net::UdpSocket::bind("127.0.0.1:0").unwrap().send_to(b"x", addr).unwrap();
            let mut iterations = 0;
            while !has_received.get() {
                // Simulates a millisecond of work.
                std::thread::sleep(Duration::from_millis(1));
                iterations += 1;
                yield_now().await;
            }
            iterations
        };
        let iterations = spawn(work).await;
        assert!(iterations <= 5, "{iterations} turns ran first");
    });
}

#[test]
fn a_unix_socket_replaces_a_stale_file_but_not_one_in_use() {
    on_both(async || {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kv:1");
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        let addr = StreamAddress::Unix(path.clone());
        let listener = StreamListener::bind(&addr).expect("no process listens");
        let mut dialer = StreamSocket::connect(&addr, Duration::from_secs(30)).await.unwrap();
        let mut acceptor = listener.accept().await.unwrap();
        let mut received = [0; 2];
        assert_eq!(acceptor.set_nodelay_and_get_peer().unwrap(), None);
        dialer.write_all(b"hi").await.unwrap();
        acceptor.read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"hi");
        assert!(StreamListener::bind(&addr).is_err() && path.exists());
        drop(listener);
        assert!(!path.exists());
    });
}

#[test]
fn no_wake_by_another_thread_is_missed() {
    on_both(async || {
        for number in 0..5000 {
            assert_eq!(unblock(move || number).await, number);
        }
    });
}

#[test]
fn a_dropped_task_closes_its_socket_while_the_executor_sleeps() {
    on_both(async || {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap().into();
        let mut socket = StreamSocket::connect(&addr, Duration::from_secs(30)).await.unwrap();
        let reading = spawn(async move { socket.read(&mut [0]).await });
        yield_to_io().await;
        drop(reading);
        let end = move || std::io::Read::read(&mut listener.accept().unwrap().0, &mut [0]);
        assert_eq!(unblock(end).await.unwrap(), 0);
        let refused = StreamSocket::connect(&addr, Duration::from_secs(30)).await.err().unwrap();
        assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
    });
}

#[test]
fn a_timer_ends_only_after_all_ready_sockets_were_noticed() {
    on_both(async || {
        let noticed = Rc::new(Cell::new(0));
        let reader = |index: u16| {
            // With `SO_REUSEPORT`, the kernel may assign a port that another socket of this address
            // has.
            let [high, low] = index.to_be_bytes();
            let socket = UdpSocket::bind(([127, 99, high, low], 0).into()).unwrap();
            let addr = socket.local;
            let noticed = Rc::clone(&noticed);
            let task = spawn(async move {
                socket.recv_from(&mut [0]).await.unwrap();
                noticed.update(|count| count + 1);
            });
            (addr, task)
        };
        // Use more sockets than the submission queue holds at once.
        let readers: Vec<_> = (0..300).map(reader).collect();
        AsyncTimer::new(Duration::from_millis(1)).await;
        let sender = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        readers.iter().for_each(|(addr, _)| assert_eq!(sender.send_to(b"x", addr).unwrap(), 1));
        spawn(AsyncTimer::new(Duration::from_micros(1))).await;
        spawn(yield_now()).await;
        assert_eq!(noticed.get(), readers.len());
    });
}

#[test]
fn timers_end_after_their_time() {
    on_both(async || {
        for after in [0, 1, 20].map(Duration::from_millis) {
            let began = Instant::now();
            futures_lite::future::zip(AsyncTimer::lazy(after), unblock(|| ())).await;
            AsyncTimer::new(after).await;
            assert!(began.elapsed() >= 2 * after);
        }
    });
}

#[test]
fn an_executor_without_a_write_in_flight_does_not_sleep_as_iowait() {
    use nix::libc::{SYS_io_uring_enter, SYS_ppoll};
    crate::skip::unless!(crate::skip::io_uring());
    on_both(async || {
        if !uring::is_current() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let file = DirectFile::open(&dir.path().join("file"), OFlags::CREATE).await.unwrap();
        file.write(0, &[], 4096).await.unwrap();
        let path = format!("/proc/self/task/{}/syscall", nix::unistd::gettid());
        let deadline = Instant::now() + Duration::from_secs(30);
        let is_iowait = move || loop {
            let call = std::fs::read_to_string(&path).unwrap();
            let words = Vec::from_iter(call.split(' '));
            if words[0] == SYS_ppoll.to_string() {
                return false;
            }
            // The third argument is the number of completions to wait for.
            if words[0] == SYS_io_uring_enter.to_string() && words[3] == "0x1" {
                let flags = u32::from_str_radix(&words[4][2..], 16).unwrap();
                return flags & io_uring::EnterFlags::NO_IOWAIT.bits() == 0;
            }
            assert!(Instant::now() < deadline, "the executor does not sleep: {call}");
        };
        assert!(!unblock(is_iowait).await);
    });
}

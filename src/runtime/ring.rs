//! The ring and the timers of an executor. One system call submits all requests of a turn and sleeps.
//!
//! The kernel counts a sleep in the ring as iowait and I/O pressure while any request is pending, and the
//! polls of sockets always are. Only the wait for a write should count. Other sleeps have the flag
//! `NO_IOWAIT`, or use `ppoll` on a kernel without it.

use std::any::Any;
use std::collections::BTreeMap;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};
use std::{fs, io, mem};

use bytes::Bytes;
use io_uring::types::{Fd, SubmitArgs, Timespec};
use io_uring::{EnterFlags, IoUring, cqueue, opcode, squeue};
use nix::libc::{POLLIN, POLLRDHUP};
use nix::poll::{PollFd, PollFlags, ppoll};
use rustix::io::Errno;
use slab::Slab;

use super::uring::{try_with_ring, with_ring};

/// The requests that one system call submits. The kernel keeps completions that do not fit.
const ENTRIES: u32 = 256;
/// The tag of requests whose completions do not matter.
const IGNORED: u64 = u64::MAX;
/// The time for which a lazy timer waits for the executor to wake. Heartbeats come more often.
const LAZINESS: Duration = Duration::from_millis(60);

pub(super) struct Ring {
    ring: IoUring,
    features: Features,
    requests: Slab<State>,
    /// The number of writes in flight.
    writes: usize,
    /// A write has begun since the last turn, and may not be submitted yet.
    has_new_write: bool,
    /// The punctual timers, and the lazy ones.
    timers: [BTreeMap<(Instant, u64), Waker>; 2],
    started_timers: u64,
}

/// The optional features of the ring. Distributions backport them, so versions prove nothing.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Features {
    /// It takes a timeout, as from Linux 5.11.
    pub(super) timeout: bool,
    /// It takes `NO_IOWAIT`, as from Linux 6.15.
    pub(super) no_iowait: bool,
    /// One request can report each readiness of a socket. Before Linux 6.1, racing wake-ups lose events.
    pub(super) multishot: bool,
    /// A completion need not interrupt the thread, as from Linux 5.19.
    pub(super) coop_taskrun: bool,
    /// A completion can wait until the thread enters the ring, as from Linux 6.1.
    pub(super) defer_taskrun: bool,
}

struct State {
    /// `None` once the request was dropped.
    waker: Option<Waker>,
    result: Option<i32>,
    /// The events that a multishot request has reported since it was last ready.
    events: i32,
    /// The file and the buffer of a write, which the kernel uses until it completes.
    lent: Option<Box<dyn Any>>,
}

/// A request to the kernel. Dropping it cancels it.
pub(super) struct Request(usize);

/// A timer with a resolution of microseconds. It ends only after the executor has looked for I/O.
pub struct Timer {
    at: Instant,
    is_lazy: bool,
    /// Set by the first poll.
    number: Option<u64>,
}

impl Features {
    pub(super) fn detect() -> io::Result<Features> {
        // No feature bit announces the flags of the setup, but a kernel refuses unknown ones.
        let with = |coop, defer| set_up(1, coop, defer).map(|ring| (ring, coop, defer));
        let (ring, coop_taskrun, defer_taskrun) =
            with(true, true).or_else(|_| with(true, false)).or_else(|_| with(false, false))?;
        Ok(Features::of(ring.params(), coop_taskrun, defer_taskrun))
    }

    fn of(params: &io_uring::Parameters, coop_taskrun: bool, defer_taskrun: bool) -> Features {
        Features {
            timeout: params.is_feature_ext_arg(),
            no_iowait: params.is_feature_no_iowait(),
            multishot: defer_taskrun,
            coop_taskrun,
            defer_taskrun,
        }
    }
}

impl Ring {
    pub(super) fn new(features: Features) -> io::Result<Ring> {
        // Deferred work runs only within `io_uring_enter`, so it does not suit a thread that sleeps in `ppoll`.
        let defers = features.defer_taskrun && features.timeout && features.no_iowait;
        let ring = set_up(ENTRIES, features.coop_taskrun, defers)?;
        let (requests, timers) = Default::default();
        Ok(Ring {
            ring,
            features,
            requests,
            writes: 0,
            has_new_write: false,
            timers,
            started_timers: 0,
        })
    }

    /// Submits the requests. If it `may_sleep`, waits for a completion or the next timer. Adds the
    /// wakers of all that have ended to `woken`.
    pub(super) fn turn(&mut self, may_sleep: bool, woken: &mut Vec<Waker>) {
        self.has_new_write = false;
        let [punctual, lazy] = self.timers.each_ref().map(|it| Some(it.first_key_value()?.0.0));
        let next = punctual.into_iter().chain(lazy.map(|at| at + LAZINESS)).min();
        match next.map(|at| at.saturating_duration_since(Instant::now())) {
            _ if !may_sleep => expect_entered(self.ring.submit()),
            Some(Duration::ZERO) => expect_entered(self.ring.submit()),
            timeout if self.can_sleep_in_ring() => self.sleep_in_ring(timeout),
            timeout => self.sleep_in_poll(timeout),
        }
        // A timer that ends later must wait for another look at the completions.
        let now = Instant::now();
        self.complete(woken);
        // The kernel posts only some completions at a time, and a heartbeat may be among the others.
        while self.has_more() {
            expect_entered(self.ring.submit());
            // Another core sets the flag after it has queued the work, which may be done by then. The
            // flag then stays until the next completion.
            if self.ring.completion().is_empty() {
                break;
            }
            self.complete(woken);
        }
        for timers in &mut self.timers {
            while let Some(timer) = timers.first_entry().filter(|timer| timer.key().0 <= now) {
                woken.push(timer.remove());
            }
        }
    }

    fn can_sleep_in_ring(&self) -> bool {
        self.features.timeout && (self.features.no_iowait || self.writes > 0)
    }

    #[allow(unsafe_code, reason = "the safe calls take no flags")]
    fn sleep_in_ring(&mut self, timeout: Option<Duration>) {
        let mut flags = EnterFlags::GETEVENTS | EnterFlags::EXT_ARG;
        flags.set(EnterFlags::NO_IOWAIT, self.writes == 0);
        let timeout = timeout.map(Timespec::from);
        let count = self.ring.submission().len() as u32;
        let args = timeout.as_ref().map_or(SubmitArgs::new(), |it| SubmitArgs::new().timespec(it));
        // SAFETY: `SubmitArgs` has the layout that `EXT_ARG` announces, and its timeout outlives the call.
        expect_entered(unsafe { self.ring.submitter().enter(count, 1, flags.bits(), Some(&args)) });
    }

    #[allow(unsafe_code, reason = "the ring has only a raw descriptor")]
    fn sleep_in_poll(&mut self, timeout: Option<Duration>) {
        if !self.ring.submission().is_empty() {
            expect_entered(self.ring.submit());
        }
        if self.ring.submission().is_empty() && self.ring.completion().is_empty() {
            // SAFETY: the ring outlives this call.
            let fd = unsafe { BorrowedFd::borrow_raw(self.ring.as_raw_fd()) };
            let polled =
                ppoll(&mut [PollFd::new(fd, PollFlags::POLLIN)], timeout.map(Into::into), None);
            expect_entered(polled.map(|_| 0).map_err(Into::into));
        }
    }

    fn has_more(&mut self) -> bool {
        let queue = self.ring.submission();
        queue.taskrun() || queue.cq_overflow()
    }

    fn complete(&mut self, woken: &mut Vec<Waker>) {
        for completion in self.ring.completion().filter(|it| it.user_data() != IGNORED) {
            let key = completion.user_data() as usize;
            let request = &mut self.requests[key];
            if cqueue::more(completion.flags()) {
                woken.extend(request.waker.clone().filter(|_| request.events == 0));
                request.events |= completion.result();
                continue;
            }
            request.result = Some(completion.result());
            self.writes -= usize::from(request.lent.is_some());
            match request.waker.take() {
                Some(waker) => woken.push(waker),
                None => drop(self.requests.remove(key)),
            }
        }
    }

    /// Makes room for the request that the executor adds before it sleeps, so that adding it wakes no task.
    pub(super) fn make_room(&mut self) {
        if self.ring.submission().is_full() {
            self.flush();
        }
    }

    /// Submits the requests if a write is among them. The next turn takes their completions.
    pub(super) fn submit_writes(&mut self) {
        if mem::take(&mut self.has_new_write) {
            expect_entered(self.ring.submit());
        }
    }

    /// Submits all requests now. Completions may wake tasks meanwhile.
    pub(super) fn flush(&mut self) {
        while !self.ring.submission().is_empty() {
            expect_entered(self.ring.submit());
            // Old kernels take no request while completions wait for room.
            let mut woken = Vec::new();
            self.complete(&mut woken);
            woken.into_iter().for_each(Waker::wake);
        }
    }

    /// # Safety
    /// The memory that `entry` names must stay valid as long as the kernel uses it.
    #[allow(unsafe_code, reason = "the kernel uses memory of the caller")]
    unsafe fn push(&mut self, entry: &squeue::Entry) {
        // SAFETY: the caller's condition.
        while unsafe { self.ring.submission().push(entry) }.is_err() {
            self.flush();
        }
    }

    /// # Safety
    /// `entry` must name only memory that `lent` owns.
    #[allow(unsafe_code, reason = "the kernel uses memory of the caller")]
    unsafe fn start(&mut self, entry: squeue::Entry, lent: Option<Box<dyn Any>>) -> Request {
        self.writes += usize::from(lent.is_some());
        self.has_new_write |= lent.is_some();
        let state = State { waker: Some(Waker::noop().clone()), result: None, events: 0, lent };
        let key = self.requests.insert(state);
        // SAFETY: `lent` is dropped only after the completion.
        unsafe { self.push(&entry.user_data(key as u64)) };
        Request(key)
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        // The kernel ends the requests of a closed ring later.
        self.requests.drain().filter(|it| it.result.is_none()).for_each(mem::forget);
    }
}

fn set_up(entries: u32, coop_taskrun: bool, defer_taskrun: bool) -> io::Result<IoUring> {
    let mut builder = IoUring::builder();
    if defer_taskrun {
        builder.setup_single_issuer().setup_defer_taskrun().setup_taskrun_flag();
    } else if coop_taskrun {
        builder.setup_coop_taskrun();
    }
    builder.build(entries)
}

/// Panics unless the system call succeeded, or the next turn can repeat it.
fn expect_entered(result: io::Result<usize>) {
    let Err(error) = result else { return };
    let is_passing = matches!(
        Errno::from_io_error(&error),
        Some(Errno::TIME | Errno::INTR | Errno::BUSY | Errno::AGAIN)
    );
    assert!(is_passing, "a system call on the ring failed: {error}");
}

#[allow(unsafe_code, reason = "requests to the kernel")]
impl Request {
    /// Completes once `fd` has one of `events`, or has failed.
    pub(super) fn readiness(fd: BorrowedFd<'_>, events: PollFlags) -> Request {
        let entry = opcode::PollAdd::new(Fd(fd.as_raw_fd()), events.bits() as u32).build();
        // SAFETY: the request names no memory.
        with_ring(|ring| unsafe { ring.start(entry, None) })
    }

    /// Is ready whenever `fd` gets more to read, until it [has ended](Request::has_ended).
    pub(super) fn arrivals(fd: BorrowedFd<'_>) -> Request {
        let entry = opcode::PollAdd::new(Fd(fd.as_raw_fd()), (POLLIN | POLLRDHUP) as u32);
        // SAFETY: the request names no memory.
        with_ring(|ring| unsafe { ring.start(entry.multi(ring.features.multishot).build(), None) })
    }

    pub(super) fn has_ended(&self) -> bool {
        with_ring(|ring| ring.requests[self.0].result.is_some())
    }

    /// Writes `buffer`, and completes with the number of written bytes.
    pub(super) fn write(file: Arc<fs::File>, buffer: Bytes, offset: u64) -> Request {
        let len = u32::try_from(buffer.len()).expect("a write has less than 4 GiB");
        let entry = opcode::Write::new(Fd(file.as_raw_fd()), buffer.as_ptr(), len).offset(offset);
        // SAFETY: the bytes of `buffer` do not move with it.
        with_ring(|ring| unsafe { ring.start(entry.build(), Some(Box::new((file, buffer)))) })
    }
}

impl Future for Request {
    type Output = io::Result<usize>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        with_ring(|ring| match &mut ring.requests[self.0] {
            State { result: Some(result), .. } => {
                let error = |_| io::Error::from_raw_os_error(-*result);
                Poll::Ready(usize::try_from(*result).map_err(error))
            }
            State { events: events @ 1.., .. } => Poll::Ready(Ok(mem::take(events) as usize)),
            State { waker, .. } => {
                waker.as_mut().expect("the request exists").clone_from(cx.waker());
                Poll::Pending
            }
        })
    }
}

impl Drop for Request {
    #[allow(unsafe_code, reason = "a request to the kernel")]
    fn drop(&mut self) {
        try_with_ring(|ring| {
            if ring.requests[self.0].result.is_some() {
                return drop(ring.requests.remove(self.0));
            }
            ring.requests[self.0].waker = None;
            let cancel = opcode::AsyncCancel::new(self.0 as u64).build().user_data(IGNORED);
            // SAFETY: the request names no memory.
            unsafe { ring.push(&cancel) };
        });
    }
}

impl Timer {
    pub(super) fn new(after: Duration, is_lazy: bool) -> Timer {
        // A longer time could overflow the clock.
        let at = Instant::now() + after.min(Duration::from_secs(u32::MAX.into()));
        Timer { at, is_lazy, number: None }
    }
}

impl Future for Timer {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        with_ring(|ring| {
            let timers = &mut ring.timers[usize::from(self.is_lazy)];
            if let Some(number) = self.number {
                let Some(waker) = timers.get_mut(&(self.at, number)) else {
                    return Poll::Ready(());
                };
                waker.clone_from(cx.waker());
            } else {
                ring.started_timers += 1;
                self.number = Some(ring.started_timers);
                timers.insert((self.at, ring.started_timers), cx.waker().clone());
            }
            Poll::Pending
        })
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            try_with_ring(|ring| {
                drop(ring.timers[usize::from(self.is_lazy)].remove(&(self.at, number)))
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixDatagram;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::sync::mpsc;
    use std::{ptr, thread};

    use nix::libc;

    use super::*;
    use crate::runtime::tests::with_fewer_features;
    use crate::skip;

    /// Sets `IORING_SQ_TASKRUN`, although the kernel has no work.
    #[allow(unsafe_code, reason = "only the kernel is meant to set the flag")]
    fn set_stale_flag(ring: &IoUring) {
        // SAFETY: the parameters are an `io_uring_params`, whose 15th word is `sq_off.flags`.
        let offset = unsafe { ptr::from_ref(ring.params()).cast::<u32>().add(14).read() } as usize;
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let fd = ring.as_raw_fd();
        // SAFETY: a new mapping of the submission ring, which is never removed.
        let queue =
            unsafe { libc::mmap(ptr::null_mut(), offset + 4, access, libc::MAP_SHARED, fd, 0) };
        assert_ne!(queue, libc::MAP_FAILED);
        // SAFETY: the flags are an aligned word of that mapping, which all others access atomically.
        unsafe { AtomicU32::from_ptr(queue.byte_add(offset).cast()) }.fetch_or(4, Ordering::SeqCst);
    }

    #[test]
    #[allow(unsafe_code, reason = "the parameters have no getter for these flags")]
    fn a_feature_that_is_off_is_not_used() {
        skip::unless!(skip::io_uring());
        with_fewer_features(async |on| {
            let (params, sleeps_in_ring) =
                with_ring(|it| (it.ring.params().clone(), it.can_sleep_in_ring()));
            assert_eq!(sleeps_in_ring, on.timeout && on.no_iowait);
            // SAFETY: the parameters are an `io_uring_params`, whose third word is `flags`.
            let flags = unsafe { ptr::from_ref(&params).cast::<u32>().add(2).read() };
            let [cooperates, defers] = [8, 13].map(|bit| flags & (1 << bit) != 0);
            assert_eq!(defers, on.defer_taskrun && sleeps_in_ring);
            assert_eq!(cooperates, on.coop_taskrun && !defers);

            let (socket, peer) = UnixDatagram::pair().unwrap();
            let mut arrivals = Request::arrivals(socket.as_fd());
            peer.send(b"x").unwrap();
            (&mut arrivals).await.unwrap();
            assert_eq!(arrivals.has_ended(), !on.multishot);
        });
    }

    #[test]
    fn a_write_can_reach_the_kernel_before_the_time_slice_ends() {
        skip::unless!(skip::io_uring());
        with_fewer_features(async |_| {
            let unsubmitted = || with_ring(|it| it.ring.submission().len());
            let file = Arc::new(fs::File::create("/dev/null").unwrap());
            let _poll = Request::readiness(file.as_fd(), PollFlags::POLLOUT);
            crate::runtime::submit_writes();
            assert!(unsubmitted() > 0, "other requests are not worth a system call");

            let write = Request::write(Arc::clone(&file), Bytes::from_static(b"entry"), 0);
            crate::runtime::submit_writes();
            assert_eq!(unsubmitted(), 0);
            assert_eq!(write.await.unwrap(), 5);
        });
    }

    #[test]
    fn multishot_polls_need_a_feature_of_linux_6_1() {
        skip::unless!(skip::io_uring());
        let ring = set_up(1, false, false).unwrap();
        assert!(!Features::of(ring.params(), true, false).multishot);
        assert!(Features::of(ring.params(), true, true).multishot);
    }

    #[test]
    fn a_turn_ends_although_the_kernel_has_left_its_flag_for_more_work() {
        skip::unless!(skip::io_uring());
        let (ended, end) = mpsc::channel();
        thread::spawn(move || {
            let mut ring = Ring::new(Features::detect().unwrap()).unwrap();
            set_stale_flag(&ring.ring);
            assert!(ring.has_more());
            ring.turn(false, &mut Vec::new());
            ended.send(())
        });
        end.recv_timeout(Duration::from_secs(30)).expect("the turn ends");
    }
}

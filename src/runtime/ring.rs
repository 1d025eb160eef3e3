//! Drives the io_uring instance (the *ring*) and the timers of one *executor*, a thread that runs
//! async tasks. In each iteration of the event loop, a single system call submits all queued
//! requests and sleeps.
//!
//! A *precise* timer wakes the executor at its deadline. A *lazy* timer may be late, so that it can
//! share a wake-up with other work.
//!
//! The kernel counts a sleep in the ring as iowait and I/O pressure while any request is pending,
//! and socket polls always are. An idle server would thus look busy with I/O. Only waiting for a
//! disk write should count, so other sleeps set the flag `NO_IOWAIT`, or use `ppoll` on kernels
//! without that flag.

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

/// The size of the submission queue, and so the most requests that one system call submits. If the
/// completion queue overflows, the kernel buffers the excess.
const SUBMISSION_QUEUE_ENTRIES: u32 = 256;
/// The `user_data` of requests whose completions are ignored, such as cancellations.
const IGNORED_USER_DATA: u64 = u64::MAX;
/// How long a lazy timer (one that need not be punctual) may be late while it waits for something
/// else to wake the thread. Heartbeats normally wake it sooner.
const LAZY_TIMER_SLACK: Duration = Duration::from_millis(60);

pub(super) struct RingReactor {
    ring: IoUring,
    features: RingFeatures,
    requests: Slab<RingRequestState>,
    /// The number of writes in flight.
    write_count: usize,
    /// True if a disk write was queued that may not have been submitted to the kernel yet.
    /// `submit_writes` skips its system call if this is false.
    has_new_write: bool,
    /// The pending timers by deadline and sequence number: precise ones at index 0, lazy ones at
    /// index 1.
    timers: [BTreeMap<(Instant, u64), Waker>; 2],
    started_timer_count: u64,
}

/// The optional io_uring features of the running kernel. They are probed, because distributions
/// backport them and the kernel version is no reliable guide.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RingFeatures {
    /// `io_uring_enter` accepts a timeout (Linux 5.11).
    pub(super) timeout: bool,
    /// `io_uring_enter` accepts the flag `NO_IOWAIT` (Linux 6.15).
    pub(super) no_iowait: bool,
    /// Multishot polls, which report readiness repeatedly, are reliable (Linux 6.1). Earlier
    /// kernels lose events when wake-ups race.
    pub(super) multishot: bool,
    /// The kernel can post a completion without interrupting the thread (Linux 5.19).
    pub(super) coop_taskrun: bool,
    /// The kernel can defer completions until the thread next enters the ring (Linux 6.1).
    pub(super) defer_taskrun: bool,
}

struct RingRequestState {
    /// The waker of the task that awaits this request. It is `None` once the request's future was
    /// dropped; the request's state is then freed when its completion arrives.
    waker: Option<Waker>,
    result: Option<i32>,
    /// The `poll` event bits, such as `POLLIN`, that a multishot poll request has reported and that
    /// its future has not returned yet. Events accumulate here until the task runs.
    events: i32,
    /// The file and the buffer of a write. They must stay alive until the write completes, because
    /// the kernel uses them.
    write_resources: Option<Box<dyn Any>>,
}

/// A future for one io_uring request. It holds the request's key in the reactor's `requests`.
/// Dropping it cancels the request.
pub(super) struct RingRequest(usize);

/// A timer with microsecond resolution. It fires only after the executor has polled for I/O, so a
/// timeout never overtakes a message that has already arrived.
pub struct RingTimer {
    at: Instant,
    is_lazy: bool,
    /// The sequence number that distinguishes timers with the same deadline. It is assigned by the
    /// first poll.
    number: Option<u64>,
}

impl RingFeatures {
    pub(super) fn detect() -> io::Result<RingFeatures> {
        // The kernel has no feature bits for these setup flags, but it rejects flags that it does
        // not support. So try them, from the newest to the oldest.
        let with = |coop, defer| set_up(1, coop, defer).map(|ring| (ring, coop, defer));
        let (ring, coop_taskrun, defer_taskrun) =
            with(true, true).or_else(|_| with(true, false)).or_else(|_| with(false, false))?;
        Ok(RingFeatures::of(ring.params(), coop_taskrun, defer_taskrun))
    }

    fn of(params: &io_uring::Parameters, coop_taskrun: bool, defer_taskrun: bool) -> RingFeatures {
        RingFeatures {
            timeout: params.is_feature_ext_arg(),
            no_iowait: params.is_feature_no_iowait(),
            multishot: defer_taskrun,
            coop_taskrun,
            defer_taskrun,
        }
    }
}

impl RingReactor {
    pub(super) fn new(features: RingFeatures) -> io::Result<RingReactor> {
        // With `IORING_SETUP_DEFER_TASKRUN`, the kernel posts completions only during
        // `io_uring_enter`. Without the `timeout` and `no_iowait` features, this thread may sleep
        // in `ppoll` instead and would miss them, so use that flag only if the kernel has both.
        let defers = features.defer_taskrun && features.timeout && features.no_iowait;
        let ring = set_up(SUBMISSION_QUEUE_ENTRIES, features.coop_taskrun, defers)?;
        Ok(RingReactor {
            ring,
            features,
            requests: Slab::new(),
            write_count: 0,
            has_new_write: false,
            timers: [BTreeMap::new(), BTreeMap::new()],
            started_timer_count: 0,
        })
    }

    /// Submits the queued requests and, if `may_sleep`, waits for a completion or the next timer.
    /// Adds the wakers of completed requests and expired timers to `woken`.
    pub(super) fn submit_and_poll(&mut self, may_sleep: bool, woken: &mut Vec<Waker>) {
        self.has_new_write = false;

        let [precise, lazy] = self.timers.each_ref().map(|timers| {
            let (&(earliest_deadline, _), _) = timers.first_key_value()?;
            Some(earliest_deadline)
        });
        let next = precise.into_iter().chain(lazy.map(|at| at + LAZY_TIMER_SLACK)).min();
        match next.map(|at| at.saturating_duration_since(Instant::now())) {
            _ if !may_sleep => expect_entered(self.ring.submit()),
            Some(Duration::ZERO) => expect_entered(self.ring.submit()),
            timeout if self.can_sleep_in_ring() => self.sleep_in_ring(timeout),
            timeout => self.sleep_in_poll(timeout),
        }

        // Read the clock before collecting the completions. A timer that expires after this point
        // must wait for the next poll, so that it cannot overtake I/O that was ready first.
        let now = Instant::now();
        self.reap_completions(woken);

        // The kernel posts only a limited number of completions per call. Fetch them all, because a
        // heartbeat may be among the remaining ones.
        while self.has_pending_completions() {
            expect_entered(self.ring.submit());
            // `IORING_SQ_TASKRUN`, the kernel's flag for pending completions, can be stale: another
            // core sets it after queuing work that may be done by then. It then stays set until the
            // next completion, so stop if the call posted nothing, instead of spinning.
            if self.ring.completion().is_empty() {
                break;
            }
            self.reap_completions(woken);
        }

        for timers in &mut self.timers {
            while let Some(timer) = timers.first_entry().filter(|timer| timer.key().0 <= now) {
                woken.push(timer.remove());
            }
        }
    }

    /// Returns whether the thread should sleep in `io_uring_enter` rather than in `ppoll`. That
    /// call must support a timeout. The kernel also counts such a sleep as iowait, which makes an
    /// idle server look busy, so it is only used if `NO_IOWAIT` is supported or a disk write really
    /// is in flight.
    fn can_sleep_in_ring(&self) -> bool {
        self.features.timeout && (self.features.no_iowait || self.write_count > 0)
    }

    #[allow(unsafe_code, reason = "the safe calls take no flags")]
    fn sleep_in_ring(&mut self, timeout: Option<Duration>) {
        let mut flags = EnterFlags::GETEVENTS | EnterFlags::EXT_ARG;
        flags.set(EnterFlags::NO_IOWAIT, self.write_count == 0);
        let timeout = timeout.map(Timespec::from);
        let count = self.ring.submission().len() as u32;
        let args = timeout
            .as_ref()
            .map_or(SubmitArgs::new(), |timespec| SubmitArgs::new().timespec(timespec));
        // SAFETY: `SubmitArgs` has the layout that `EXT_ARG` announces, and its timeout outlives
        // the call.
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

    /// Returns whether the kernel has completions that it has not yet posted to the completion
    /// queue.
    fn has_pending_completions(&mut self) -> bool {
        let queue = self.ring.submission();
        queue.taskrun() || queue.cq_overflow()
    }

    /// Stores the results from the completion queue in their requests, and adds the wakers of those
    /// requests to `woken`. Frees finished requests whose future was dropped.
    fn reap_completions(&mut self, woken: &mut Vec<Waker>) {
        for completion in self.ring.completion().filter(|cqe| cqe.user_data() != IGNORED_USER_DATA)
        {
            let key = completion.user_data() as usize;
            let request = &mut self.requests[key];
            if cqueue::more(completion.flags()) {
                // This is one event of a multishot poll, which stays active. Wake its task only for
                // the first event that it has not consumed; for later ones, it has been woken
                // already.
                if request.events == 0 {
                    woken.extend(request.waker.clone());
                }
                request.events |= completion.result();
                continue;
            }
            request.result = Some(completion.result());
            if request.write_resources.is_some() {
                self.write_count -= 1;
            }
            match request.waker.take() {
                Some(waker) => woken.push(waker),
                None => drop(self.requests.remove(key)),
            }
        }
    }

    /// Submits the queued requests if the submission queue is full, so that one more fits. The
    /// executor calls this just before it decides to sleep, when it may still queue the poll of its
    /// wake-up eventfd. Making room only then could collect completions and wake tasks that the
    /// executor would not notice.
    pub(super) fn ensure_submission_space(&mut self) {
        if self.ring.submission().is_full() {
            self.flush();
        }
    }

    /// Submits the queued io_uring requests now if they include a disk write, so that the write
    /// starts without waiting for the executor's next poll. Completions are still collected only by
    /// that poll.
    pub(super) fn submit_writes(&mut self) {
        if mem::take(&mut self.has_new_write) {
            expect_entered(self.ring.submit());
        }
    }

    /// Submits all queued requests now. This may also collect completions and wake their tasks.
    pub(super) fn flush(&mut self) {
        while !self.ring.submission().is_empty() {
            expect_entered(self.ring.submit());
            // Collect completions too, because old kernels accept no requests while the completion
            // queue is overflowing.
            let mut woken = Vec::new();
            self.reap_completions(&mut woken);
            for waker in woken {
                waker.wake();
            }
        }
    }

    /// Adds `entry` to the submission queue, and flushes the queue first if it is full.
    ///
    /// # Safety
    /// The memory that `entry` points to must stay valid as long as the kernel uses it.
    #[allow(unsafe_code, reason = "the kernel uses memory of the caller")]
    unsafe fn push(&mut self, entry: &squeue::Entry) {
        // SAFETY: the caller guarantees that the memory stays valid.
        while unsafe { self.ring.submission().push(entry) }.is_err() {
            self.flush();
        }
    }

    /// Queues a request, and returns the future for its result.
    ///
    /// # Safety
    /// `entry` must point only to memory that `write_resources` owns.
    #[allow(unsafe_code, reason = "the kernel uses memory of the caller")]
    unsafe fn start(
        &mut self,
        entry: squeue::Entry,
        write_resources: Option<Box<dyn Any>>,
    ) -> RingRequest {
        if write_resources.is_some() {
            self.write_count += 1;
            self.has_new_write = true;
        }

        let state = RingRequestState {
            waker: Some(Waker::noop().clone()),
            result: None,
            events: 0,
            write_resources,
        };
        let key = self.requests.insert(state);
        // SAFETY: `write_resources` is dropped only after the completion.
        unsafe { self.push(&entry.user_data(key as u64)) };
        RingRequest(key)
    }
}

impl Drop for RingReactor {
    fn drop(&mut self) {
        // Leak the buffers of unfinished requests. The kernel cancels them asynchronously after the
        // ring is closed, and may still access them.
        self.requests.drain().filter(|request| request.result.is_none()).for_each(mem::forget);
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

/// Panics if a system call on the ring has failed, unless the error is transient and the next poll
/// can retry.
fn expect_entered(result: io::Result<usize>) {
    let Err(error) = result else { return };
    let is_transient = matches!(
        Errno::from_io_error(&error),
        Some(Errno::TIME | Errno::INTR | Errno::BUSY | Errno::AGAIN)
    );
    assert!(is_transient, "a system call on the ring failed: {error}");
}

#[allow(unsafe_code, reason = "requests to the kernel")]
impl RingRequest {
    /// Completes once `fd` has one of `events`, or has failed.
    pub(super) fn readiness(fd: BorrowedFd<'_>, events: PollFlags) -> RingRequest {
        let entry = opcode::PollAdd::new(Fd(fd.as_raw_fd()), events.bits() as u32).build();
        // SAFETY: the request points to no memory.
        with_ring(|ring| unsafe { ring.start(entry, None) })
    }

    /// Returns a poll request that is ready each time `fd` has new data, until it [has
    /// ended](RingRequest::has_ended). Without multishot support, it ends after the first event.
    pub(super) fn multishot_readable(fd: BorrowedFd<'_>) -> RingRequest {
        let entry = opcode::PollAdd::new(Fd(fd.as_raw_fd()), (POLLIN | POLLRDHUP) as u32);
        // SAFETY: the request points to no memory.
        with_ring(|ring| unsafe { ring.start(entry.multi(ring.features.multishot).build(), None) })
    }

    pub(super) fn has_ended(&self) -> bool {
        with_ring(|ring| ring.requests[self.0].result.is_some())
    }

    /// Writes `buffer`, and completes with the number of written bytes.
    pub(super) fn write(file: Arc<fs::File>, buffer: Bytes, offset: u64) -> RingRequest {
        let len = u32::try_from(buffer.len()).expect("a write has less than 4 GiB");
        let entry = opcode::Write::new(Fd(file.as_raw_fd()), buffer.as_ptr(), len).offset(offset);
        // SAFETY: the request points into `buffer`, which is stored with the request until the
        // kernel reports its completion. Moving a `Bytes` does not move the data that it points to.
        with_ring(|ring| unsafe { ring.start(entry.build(), Some(Box::new((file, buffer)))) })
    }
}

impl Future for RingRequest {
    type Output = io::Result<usize>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        with_ring(|ring| match &mut ring.requests[self.0] {
            RingRequestState { result: Some(result), .. } => {
                let error = |_| io::Error::from_raw_os_error(-*result);
                Poll::Ready(usize::try_from(*result).map_err(error))
            }
            RingRequestState { events: events @ 1.., .. } => {
                Poll::Ready(Ok(mem::take(events) as usize))
            }
            RingRequestState { waker, .. } => {
                waker.as_mut().expect("the request exists").clone_from(cx.waker());
                Poll::Pending
            }
        })
    }
}

impl Drop for RingRequest {
    #[allow(unsafe_code, reason = "a request to the kernel")]
    fn drop(&mut self) {
        try_with_ring(|ring| {
            if ring.requests[self.0].result.is_some() {
                return drop(ring.requests.remove(self.0));
            }
            ring.requests[self.0].waker = None;
            let cancel =
                opcode::AsyncCancel::new(self.0 as u64).build().user_data(IGNORED_USER_DATA);
            // SAFETY: the request points to no memory.
            unsafe { ring.push(&cancel) };
        });
    }
}

impl RingTimer {
    pub(super) fn new(after: Duration, is_lazy: bool) -> RingTimer {
        // Cap the duration, because a longer one could overflow `Instant`.
        let at = Instant::now() + after.min(Duration::from_secs(u32::MAX.into()));
        RingTimer { at, is_lazy, number: None }
    }
}

impl Future for RingTimer {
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
                ring.started_timer_count += 1;
                self.number = Some(ring.started_timer_count);
                timers.insert((self.at, ring.started_timer_count), cx.waker().clone());
            }
            Poll::Pending
        })
    }
}

impl Drop for RingTimer {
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

    /// Sets the flag `IORING_SQ_TASKRUN` although the kernel has no pending work, to simulate a
    /// stale flag.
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
        // SAFETY: the flags are an aligned word of the mapping, and every other access to them is
        // atomic too.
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
            let mut multishot_readable = RingRequest::multishot_readable(socket.as_fd());
            peer.send(b"x").unwrap();
            (&mut multishot_readable).await.unwrap();
            assert_eq!(multishot_readable.has_ended(), !on.multishot);
        });
    }

    #[test]
    fn a_write_can_reach_the_kernel_before_the_time_slice_ends() {
        skip::unless!(skip::io_uring());
        with_fewer_features(async |_| {
            let unsubmitted = || with_ring(|it| it.ring.submission().len());
            let file = Arc::new(fs::File::create("/dev/null").unwrap());
            let _poll = RingRequest::readiness(file.as_fd(), PollFlags::POLLOUT);
            crate::runtime::submit_writes();
            assert!(unsubmitted() > 0, "other requests are not worth a system call");

            let write = RingRequest::write(Arc::clone(&file), Bytes::from_static(b"entry"), 0);
            crate::runtime::submit_writes();
            assert_eq!(unsubmitted(), 0);
            assert_eq!(write.await.unwrap(), 5);
        });
    }

    #[test]
    fn multishot_polls_need_a_feature_of_linux_6_1() {
        skip::unless!(skip::io_uring());
        let ring = set_up(1, false, false).unwrap();
        assert!(!RingFeatures::of(ring.params(), true, false).multishot);
        assert!(RingFeatures::of(ring.params(), true, true).multishot);
    }

    #[test]
    fn a_poll_returns_although_the_kernel_has_left_its_flag_for_more_work() {
        skip::unless!(skip::io_uring());
        let (ended, end) = mpsc::channel();
        thread::spawn(move || {
            let mut ring = RingReactor::new(RingFeatures::detect().unwrap()).unwrap();
            set_stale_flag(&ring.ring);
            assert!(ring.has_pending_completions());
            ring.submit_and_poll(false, &mut Vec::new());
            ended.send(())
        });
        end.recv_timeout(Duration::from_secs(30)).expect("the turn ends");
    }
}

//! Keeps a *window* of requests in flight, so that bulk commands such as `mokv import` do not wait
//! for each round trip. The window limits how many requests, or how many bytes, may await a
//! response.
//!
//! - [`write_all`] and [`write_batches`] send batches of writes, one transaction each. Up to 16
//!   batches are in flight, or more to a distant server, and no two of them share a key.
//! - [`CallLimiter`] keeps 64 to 512 small calls in flight, such as lease grants.
//!
//! All requests in flight share the link's bandwidth, and a write that times out cannot safely be
//! retried. So both windows start small, and adapt to the measured response times.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::ops::RangeInclusive;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{Stream, StreamExt, TryStreamExt};
use mokv_client::{AdaptiveLimit, Error, Options};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::txn_limits::{MAX_BATCH_BYTES, MAX_BATCH_KEYS, exceeds_limits};
use crate::cli::exit::CliError;

/// The maximum number of batches in flight to a nearby server. More would add little throughput,
/// and the writes of other clients would queue behind them.
const MAX_BATCHES: usize = 16;
/// The bounds of the adaptive limit on the bytes in flight to a nearby server. The minimum applies
/// on the slowest link, and the maximum on the fastest.
const MIN_WINDOW_BYTES: usize = 32 << 10;
const MAX_WINDOW_BYTES: usize = 512 << 10;
/// The round-trip time below which a server counts as nearby. A longer round trip needs more data
/// in flight to keep the link busy. So each whole multiple of this time allows another
/// [`MAX_BATCHES`] write batches and another [`MAX_WINDOW_BYTES`]. The extra batches are in
/// transit, so they do not lengthen the queue at the server.
const NEAR_ROUND_TRIP: Duration = Duration::from_millis(100);
/// The limits on the write batches and bytes in flight grow with the round-trip time to the server,
/// by at most this factor. Each batch in flight takes an HTTP/2 stream, and this cap keeps their
/// number below the roughly 100 streams that proxies allow.
const MAX_DISTANCE_FACTOR: usize = 5;
/// The bounds of the adaptive limit on small calls in flight. Proxies allow about 100 streams per
/// connection, and a member allows 1,024.
const CALL_LIMIT_RANGE: RangeInclusive<usize> = 64..=512;

/// A put or a delete of one key that can be grouped into batches.
pub(in crate::cli) trait BatchedWrite {
    fn key(&self) -> &Bytes;
    /// Returns the size of the key and the value.
    fn bytes(&self) -> usize;
}

/// The reason why a batch of puts and deletes failed, which decides whether it is split and
/// retried.
pub(in crate::cli) enum BatchError {
    /// The batch exceeds the servers' limits, which may be lower than the defaults. Smaller batches
    /// may succeed.
    TooLarge(CliError),
    Other(CliError),
}

impl<E: Into<CliError>> From<E> for BatchError {
    fn from(error: E) -> BatchError {
        match error.into() {
            CliError::Client(error) if exceeds_limits(&error) => BatchError::TooLarge(error.into()),
            error => BatchError::Other(error),
        }
    }
}

/// Groups `writes` into batches within the default limits on keys and bytes, and keeps their order.
/// A write above the byte limit gets a batch of its own.
pub(in crate::cli) fn batches<W: BatchedWrite>(
    writes: impl IntoIterator<Item = W>,
) -> impl Iterator<Item = Vec<W>> {
    let mut writes = writes.into_iter().peekable();
    std::iter::from_fn(move || {
        let first = writes.next()?;
        let mut bytes = first.bytes();
        let mut batch = vec![first];
        while batch.len() < MAX_BATCH_KEYS
            && let Some(write) = writes.next_if(|next| bytes + next.bytes() <= MAX_BATCH_BYTES)
        {
            bytes += write.bytes();
            batch.push(write);
        }
        Some(batch)
    })
}

/// Groups `writes` into batches, and sends them with [`write_batches`]. Use it if all writes are
/// known up front.
pub(in crate::cli) async fn write_all<W: BatchedWrite>(
    writes: impl IntoIterator<Item = W>,
    timeout: Duration,
    write: impl AsyncFn(&mut [W]) -> Result<(), BatchError>,
) -> Result<(), CliError> {
    let batches = stream::iter(batches(writes).map(Ok));
    write_batches(batches, timeout, async |batch, _| write(batch).await).await
}

/// Calls `write` for several batches concurrently. A batch waits for any earlier batch that has one
/// of its keys, so the last value of a key wins. On a slow link, batches are split, so that each
/// request completes well within `timeout`.
///
/// After a failure, it starts no further batch, but waits for those in flight, so that the caller
/// can report everything that was written. If several batches fail, an unknown outcome is returned
/// in preference to other errors, because those would wrongly claim that nothing was changed.
pub(in crate::cli) async fn write_batches<W: BatchedWrite>(
    batches: impl Stream<Item = Result<Vec<W>, CliError>>,
    timeout: Duration,
    write: impl AsyncFn(&mut [W], &mut BatchStopwatch) -> Result<(), BatchError>,
) -> Result<(), CliError> {
    let max_keys = Cell::new(MAX_BATCH_KEYS);
    let send = async |mut batch: AdmittedBatch<W>| {
        let written =
            write_in_parts(&mut batch.writes, &mut batch.stopwatch, &max_keys, &write).await;
        (written, batch)
    };

    let mut batches = pin!(batches.fuse());
    let mut waiting = Vec::new();
    let mut running = FuturesUnordered::new();
    let mut window = BatchWindow::new(timeout);
    let mut result = Ok(());

    loop {
        while result.is_ok()
            && let Some(batch) = window.admit(&mut waiting)
        {
            running.push(send(batch));
        }

        tokio::select! {
            biased;
            Some((written, batch)) = running.next() => {
                window.release(&batch);
                let is_unknown = matches!(written, Err(CliError::Client(Error::OutcomeUnknown { .. })));
                result = if is_unknown { written } else { result.and(written) };
            }
            Some(next) = batches.next(), if result.is_ok() && waiting.is_empty() => match next {
                Ok(batch) => waiting = batch,
                Err(error) => result = Err(error),
            },
            else => return result,
        }
    }
}

/// Writes one batch, and halves the number of keys per transaction whenever the servers reject it
/// as too large. `max_keys` is shared by all batches, so that later ones start with the reduced
/// size.
async fn write_in_parts<W>(
    mut rest: &mut [W],
    stopwatch: &mut BatchStopwatch,
    max_keys: &Cell<usize>,
    write: &impl AsyncFn(&mut [W], &mut BatchStopwatch) -> Result<(), BatchError>,
) -> Result<(), CliError> {
    while !rest.is_empty() {
        let count = max_keys.get().min(rest.len());
        let written = write(&mut rest[..count], stopwatch).await;
        stopwatch.lap();
        match written {
            Ok(()) => rest = &mut rest[count..],
            Err(BatchError::TooLarge(_)) if count > 1 => {
                max_keys.update(|limit| limit.min(count / 2))
            }
            Err(BatchError::TooLarge(error) | BatchError::Other(error)) => return Err(error),
        }
    }
    Ok(())
}

/// Measures the total time of a batch, and the time of its longest request. A batch may take
/// several requests, and the timeout applies to each one separately.
pub(in crate::cli) struct BatchStopwatch {
    began: Instant,
    lap_began: Instant,
    longest_lap: Duration,
}

impl BatchStopwatch {
    /// Records that one request of the batch has completed, and starts timing the next. Call it
    /// after each request, because the longest one shows how close the batch came to the
    /// per-request timeout.
    pub(in crate::cli) fn lap(&mut self) {
        self.longest_lap = self.longest_lap.max(self.lap_began.elapsed());
        self.lap_began = Instant::now();
    }
}

/// Tracks the batches in flight, and decides when the next one may be sent.
struct BatchWindow {
    /// The limit on the bytes in flight.
    limit: AdaptiveLimit,
    /// The timeout of each request.
    timeout: Duration,
    /// If only one batch is in flight and it has at most this many bytes, a second batch may be
    /// sent although `limit` is reached. The second batch uses the link while the first waits for a
    /// response. It is 0 until a batch has completed, and while requests are too slow to share the
    /// link.
    pairable_bytes: usize,
    /// The number of batches in flight.
    batch_count: usize,
    /// The size of the keys and values in flight.
    bytes: usize,
    /// The keys of all batches in flight. A batch that has one of them must wait.
    keys: HashSet<Bytes>,
}

/// A batch in flight, and the state of the window when it was sent.
struct AdmittedBatch<W> {
    writes: Vec<W>,
    bytes: usize,
    stopwatch: BatchStopwatch,
    /// The limit on the bytes in flight when this batch was sent. The next limit is derived from
    /// this value, so that the responses to concurrent batches change the limit only once.
    window_limit: usize,
    /// The bytes in flight just after this batch was sent, including its own. Together with the
    /// batch's response time, this gives an estimate of the bandwidth.
    window_bytes: usize,
}

impl BatchWindow {
    fn new(timeout: Duration) -> BatchWindow {
        let limit =
            AdaptiveLimit::new(MIN_WINDOW_BYTES..=MAX_DISTANCE_FACTOR * MAX_WINDOW_BYTES, timeout);
        BatchWindow {
            limit,
            timeout,
            pairable_bytes: 0,
            batch_count: 0,
            bytes: 0,
            keys: HashSet::new(),
        }
    }

    /// Takes the next batch from the front of `waiting`. Returns `None` if the window is full, or
    /// if one of its keys is in flight.
    ///
    /// A batch of several writes takes at most half of the window, so that the link can transfer
    /// one batch while the server commits another.
    fn admit<W: BatchedWrite>(&mut self, waiting: &mut Vec<W>) -> Option<AdmittedBatch<W>> {
        let distance = self.limit.round_trip().div_duration_f64(NEAR_ROUND_TRIP) as usize;
        let factor = (1 + distance).min(MAX_DISTANCE_FACTOR);
        let limit = self.limit.get().min(factor * MAX_WINDOW_BYTES);
        let may_pair = self.batch_count == 1 && self.bytes <= self.pairable_bytes;
        if self.batch_count >= factor * MAX_BATCHES || self.bytes >= limit && !may_pair {
            return None;
        }

        let mut bytes = waiting.first()?.bytes();
        let mut count = 1;
        while let Some(next) = waiting.get(count)
            && bytes + next.bytes() <= limit / 2
        {
            bytes += next.bytes();
            count += 1;
        }
        if waiting[..count].iter().any(|write| self.keys.contains(write.key())) {
            return None;
        }

        let writes = Vec::from_iter(waiting.drain(..count));
        self.batch_count += 1;
        self.bytes += bytes;
        self.keys.extend(writes.iter().map(|write| write.key().clone()));
        let began = Instant::now();
        let stopwatch = BatchStopwatch { began, lap_began: began, longest_lap: Duration::ZERO };
        Some(AdmittedBatch {
            writes,
            bytes,
            stopwatch,
            window_limit: limit,
            window_bytes: self.bytes,
        })
    }

    /// Removes a completed batch from the window, and adapts the limit to its response time.
    fn release(&mut self, batch: &AdmittedBatch<impl BatchedWrite>) {
        let BatchStopwatch { began, longest_lap, .. } = batch.stopwatch;
        self.limit.observe(batch.window_limit, batch.window_bytes, began.elapsed());

        // A batch with one large value can reach the limit on bytes in flight alone. If it takes
        // several requests, the link is idle during their round trips. A second batch in flight at
        // most doubles the time of each request, so allow one if this batch's longest request took
        // at most a third of the timeout. That applies to later batches up to a quarter larger than
        // this one.
        let is_pairable = longest_lap <= self.timeout / 3;
        self.pairable_bytes =
            if is_pairable { (batch.bytes * 5 / 4).min(MAX_BATCH_BYTES) } else { 0 };

        self.batch_count -= 1;
        self.bytes -= batch.bytes;
        for write in &batch.writes {
            self.keys.remove(write.key());
        }
    }
}

/// Limits the number of small concurrent calls, such as those for leases, and adapts the limit to
/// the response times.
///
/// Without a limit, the calls beyond a proxy's maximum number of streams would queue in the client,
/// and could time out while they wait.
pub(in crate::cli) struct CallLimiter {
    limit: RefCell<AdaptiveLimit>,
    permits: Semaphore,
    /// The number of the semaphore's permits, free and taken. It can lag behind `limit`, because a
    /// taken permit can be removed only when its call completes.
    total_permits: Cell<usize>,
    /// Each running call holds a clone, so the strong count gives the number of calls in flight.
    /// Counting the taken permits would overstate that number, because the semaphore can assign a
    /// permit to a call that has not been polled yet.
    running: Rc<()>,
}

impl Default for CallLimiter {
    fn default() -> CallLimiter {
        // The limit on concurrent calls must shrink before slow calls begin to time out and be
        // retried. `AdaptiveLimit` shrinks at the latest when a response takes 60% of the timeout
        // that it is given. So give it 5/3 of `try_timeout`, the timeout of a call's first attempt.
        let limit = AdaptiveLimit::new(CALL_LIMIT_RANGE, Options::default().try_timeout * 5 / 3);
        let permits = limit.get();
        CallLimiter {
            limit: limit.into(),
            permits: Semaphore::new(permits),
            total_permits: permits.into(),
            running: Rc::default(),
        }
    }
}

impl CallLimiter {
    /// Runs `call` for each item concurrently, and returns the results in any order. The first
    /// error cancels the remaining calls.
    pub(in crate::cli) async fn call_each<T, R, E>(
        &self,
        items: impl IntoIterator<Item = T>,
        call: impl AsyncFn(T) -> Result<R, E>,
    ) -> Result<Vec<R>, E> {
        let calls = stream::iter(items).map(|item| self.run_limited(call(item)));
        calls.buffer_unordered(*CALL_LIMIT_RANGE.end()).try_collect().await
    }

    /// Runs `call` once a permit is free, and then adapts the number of permits to its response
    /// time.
    async fn run_limited<R>(&self, call: impl Future<Output = R>) -> R {
        let permit = self.permits.acquire().await.expect("the semaphore is never closed");
        let limit_at_start = self.limit.borrow().get();
        let in_flight = Rc::strong_count(&self.running);
        let _running = Rc::clone(&self.running);
        let began = Instant::now();
        let result = call.await;

        let mut limit = self.limit.borrow_mut();
        limit.observe(limit_at_start, in_flight, began.elapsed());
        if let Some(missing) = limit.get().checked_sub(self.total_permits.get()) {
            self.permits.add_permits(missing);
            self.total_permits.set(limit.get());
        } else {
            // The limit on concurrent calls is now below the number of permits. Discard this call's
            // permit instead of returning it, so that one call fewer can run.
            permit.forget();
            self.total_permits.update(|total| total - 1);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use tokio::time::{sleep, sleep_until};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);

    /// A key, and the size of its value.
    struct Put(Bytes, usize);

    impl BatchedWrite for Put {
        fn key(&self) -> &Bytes {
            &self.0
        }

        fn bytes(&self) -> usize {
            self.1
        }
    }

    fn puts(count: usize, bytes: usize) -> impl Iterator<Item = Put> {
        (0..count).map(move |number| Put(number.to_string().into(), bytes))
    }

    /// Runs a future on a simulated clock.
    fn block_on<F: Future>(future: F) -> F::Output {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_time().start_paused(true).build().unwrap().block_on(future)
    }

    async fn pause(millis: usize) {
        sleep(Duration::from_millis(millis as u64)).await;
    }

    /// Writes `puts`, and returns the highest number of batches that were in flight at once.
    fn max_in_flight(puts: impl Iterator<Item = Put>, round_trip_ms: usize) -> usize {
        let running = Cell::new(0);
        let peak = Cell::new(0);
        let written = write_all(puts, TIMEOUT, async |_| {
            running.update(|it| it + 1);
            peak.update(|it| it.max(running.get()));
            pause(round_trip_ms).await;
            running.update(|it| it - 1);
            Ok(())
        });
        block_on(written).unwrap();
        peak.get()
    }

    #[test]
    fn the_batches_in_flight_are_limited_by_number_and_by_size() {
        assert_eq!(max_in_flight(puts(40 * MAX_BATCH_KEYS, 10), 1), MAX_BATCHES);
        assert_eq!(max_in_flight(puts(200 * MAX_BATCH_KEYS, 10), 200), 3 * MAX_BATCHES);
        assert_eq!(max_in_flight(puts(40, MAX_WINDOW_BYTES / 4), 1), 4);
        assert_eq!(max_in_flight(puts(3, 2 * MAX_WINDOW_BYTES), 1), 1);
    }

    #[test]
    fn writes_keep_a_slow_link_busy_and_stay_far_from_the_timeout() {
        let round_trip = Duration::from_millis(200);
        for kbits in [400, 1000, 10_000] {
            for value_bytes in [100, 3000, 100_000] {
                let sending = |bytes: usize| Duration::from_micros((bytes * 8000 / kbits) as u64);
                let count = 5_000_000 / value_bytes;
                let longest = Cell::new(Duration::ZERO);
                let total = block_on(async {
                    let began = Instant::now();
                    let idle_at = Cell::new(began);
                    let send = async |batch: &mut [Put]| {
                        let sent_at = Instant::now();
                        idle_at.update(|at| at.max(sent_at) + sending(batch.len() * value_bytes));
                        sleep_until(idle_at.get() + round_trip).await;
                        longest.update(|longest| longest.max(sent_at.elapsed()));
                        Ok(())
                    };
                    write_all(puts(count, value_bytes), TIMEOUT, send).await.unwrap();
                    began.elapsed()
                });

                let case = format!("{kbits} kbit/s, {value_bytes} B: {longest:?}, {total:?}");
                assert!(longest.get() < TIMEOUT * 2 / 3, "{case}");
                assert!(total < sending(count * value_bytes) * 3 / 2, "{case}");
            }
        }
    }

    #[test]
    fn small_calls_fill_a_long_link_but_do_not_queue_for_a_second_behind_a_proxy() {
        for (streams, least_in_flight) in [(1024, *CALL_LIMIT_RANGE.end()), (100, 100)] {
            let proxy = Semaphore::new(streams);
            let running = Cell::new(0);
            let peak = Cell::new(0);
            let times = block_on(CallLimiter::default().call_each(0..10_000, async |_| {
                let began = Instant::now();
                running.update(|count| count + 1);
                peak.update(|peak| peak.max(running.get()));
                let _stream = proxy.acquire().await;
                pause(300).await;
                running.update(|count| count - 1);
                Ok::<_, !>(began.elapsed())
            }));

            let Ok(times) = times;
            assert!(peak.get() >= least_in_flight, "{streams} streams: {peak:?}");
            assert!(times.iter().all(|time| *time < Options::default().try_timeout));
        }
    }

    #[test]
    fn a_batch_waits_for_an_earlier_one_with_the_same_key() {
        let order = RefCell::new(Vec::new());
        let batches = [("a", 30), ("b", 1), ("a", 2)]
            .map(|(key, delay_ms)| Ok(vec![Put(key.into(), delay_ms)]));
        let written = write_batches(stream::iter(batches), TIMEOUT, async |batch, _| {
            pause(batch[0].1).await;
            order.borrow_mut().push(batch[0].1);
            Ok(())
        });
        block_on(written).unwrap();
        assert_eq!(*order.borrow(), [1, 30, 2]);
    }

    #[test]
    fn a_failure_awaits_the_batches_in_flight_and_begins_no_other() {
        let begun = Cell::new(0);
        let ended = Cell::new(0);
        let written = write_all(puts(40 * MAX_BATCH_KEYS, 10), TIMEOUT, async |_| {
            let number = begun.replace(begun.get() + 1);
            pause(if number == 0 { 10 } else { 30 }).await;
            ended.update(|it| it + 1);
            match number {
                0 => Err(Error::NotFound.into()),
                5 => Err(Error::OutcomeUnknown { message: String::new() }.into()),
                _ => Ok(()),
            }
        });
        assert_matches!(block_on(written), Err(CliError::Client(Error::OutcomeUnknown { .. })));
        assert_eq!((begun.get(), ended.get()), (MAX_BATCHES, MAX_BATCHES));
    }

    #[test]
    fn a_batch_is_halved_until_it_fits_or_has_one_key() {
        for (limit, expected) in [(10, 300), (0, 0)] {
            let count = Cell::new(0);
            let written = write_all(puts(300, 10), TIMEOUT, async |batch| {
                if batch.len() > limit {
                    return Err(BatchError::TooLarge(Error::NotFound.into()));
                }
                count.update(|it| it + batch.len());
                Ok(())
            });
            assert_eq!((block_on(written).is_ok(), count.get()), (limit > 0, expected));
        }
    }
}

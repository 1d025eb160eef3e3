//! Keeps many batches or calls in flight, so that a bulk command does not wait for each round trip.
//!
//! ```text
//!   writes ── batches ──> write_all: up to 16 batches, of which no two share a key ──> the command's transaction
//!   leases ─────────────> Calls: 64 to 512 small calls
//! ```

use std::cell::Cell;
use std::collections::HashSet;
use std::pin::pin;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{Stream, StreamExt, TryStreamExt};
use mokv_client::Error;
use tokio::sync::Semaphore;

use super::batch::{BATCH_BYTES, BATCH_KEYS, exceeds_limits};
use crate::cli::exit::CliError;

/// The most batches in flight. More would gain little, and the writes of other clients would wait behind them.
const MAX_BATCHES: usize = 16;
/// The most bytes in flight, unless a single batch is larger.
const MAX_BYTES: usize = 512 << 10;
/// The small calls that may always be in flight. Proxies allow about 100 streams.
const MIN_CALLS: usize = 64;
/// The most small calls in flight. A member allows 1,024 streams.
const MAX_CALLS: usize = 512;
/// The duration up to which a call allows a further one. A try of a read has one second.
const QUICK_CALL: Duration = Duration::from_millis(250);

/// A put or a delete of one key.
pub(super) trait Write {
    fn key(&self) -> &Bytes;
    /// Returns the size of the key and the value.
    fn bytes(&self) -> usize;
}

/// The reason why a batch was not written.
pub(super) enum Failure {
    /// The servers have lower limits than the defaults. Smaller batches may pass.
    TooLarge(CliError),
    Other(CliError),
}

impl<E: Into<CliError>> From<E> for Failure {
    fn from(error: E) -> Failure {
        match error.into() {
            CliError::Client(error) if exceeds_limits(&error) => Failure::TooLarge(error.into()),
            error => Failure::Other(error),
        }
    }
}

/// Groups writes into batches, in their order. A large value gets a batch of its own.
pub(super) fn batches<W: Write>(
    writes: impl IntoIterator<Item = W>,
) -> impl Iterator<Item = Vec<W>> {
    let mut writes = writes.into_iter().peekable();
    std::iter::from_fn(move || {
        let first = writes.next()?;
        let (mut bytes, mut batch) = (first.bytes(), vec![first]);
        while batch.len() < BATCH_KEYS
            && let Some(write) = writes.next_if(|it| bytes + it.bytes() <= BATCH_BYTES)
        {
            bytes += write.bytes();
            batch.push(write);
        }
        Some(batch)
    })
}

/// Does what [`write_batches`] does, for writes that are all at hand.
pub(super) async fn write_all<W: Write>(
    writes: impl IntoIterator<Item = W>,
    write: impl AsyncFn(&mut [W]) -> Result<(), Failure>,
) -> Result<(), CliError> {
    write_batches(stream::iter(batches(writes).map(Ok)), write).await
}

/// Calls `write` for several batches at once. A batch waits for any earlier one that has one of its keys, so the
/// last value of a key wins.
///
/// After a failure, it begins no further batch, and awaits those in flight. The caller thus knows all that was
/// written. An unknown outcome takes precedence over other errors, which say that nothing was changed.
pub(super) async fn write_batches<W: Write>(
    batches: impl Stream<Item = Result<Vec<W>, CliError>>,
    write: impl AsyncFn(&mut [W]) -> Result<(), Failure>,
) -> Result<(), CliError> {
    let (write, most_keys) = (&write, &Cell::new(BATCH_KEYS));
    let (mut batches, mut running) = (pin!(batches.fuse()), FuturesUnordered::new());
    let (mut window, mut waiting) = (Window::default(), None::<Vec<W>>);
    let mut result = Ok(());

    loop {
        if let Some(mut batch) = waiting.take_if(|it| result.is_ok() && window.admit(it)) {
            running
                .push(async move { (write_in_parts(&mut batch, most_keys, write).await, batch) });
        }
        tokio::select! {
            biased;
            Some((written, batch)) = running.next() => {
                window.release(&batch);
                let is_unknown = matches!(written, Err(CliError::Client(Error::OutcomeUnknown { .. })));
                result = if is_unknown { written } else { result.and(written) };
            }
            Some(next) = batches.next(), if result.is_ok() && waiting.is_none() => match next {
                Ok(batch) => waiting = Some(batch),
                Err(error) => result = Err(error),
            },
            else => return result,
        }
    }
}

/// Writes a batch in as many transactions as the servers' limits need. `most_keys` remembers them.
async fn write_in_parts<W>(
    mut rest: &mut [W],
    most_keys: &Cell<usize>,
    write: &impl AsyncFn(&mut [W]) -> Result<(), Failure>,
) -> Result<(), CliError> {
    while !rest.is_empty() {
        let count = most_keys.get().min(rest.len());
        match write(&mut rest[..count]).await {
            Ok(()) => rest = &mut rest[count..],
            Err(Failure::TooLarge(_)) if count > 1 => most_keys.update(|most| most.min(count / 2)),
            Err(Failure::TooLarge(error) | Failure::Other(error)) => return Err(error),
        }
    }
    Ok(())
}

/// The batches in flight.
#[derive(Default)]
struct Window {
    batches: usize,
    bytes: usize,
    keys: HashSet<Bytes>,
}

impl Window {
    /// Adds a batch and returns true, unless it must wait.
    fn admit(&mut self, batch: &[impl Write]) -> bool {
        let bytes: usize = batch.iter().map(Write::bytes).sum();
        let is_full =
            self.batches == MAX_BATCHES || self.batches > 0 && self.bytes + bytes > MAX_BYTES;
        if is_full || batch.iter().any(|write| self.keys.contains(write.key())) {
            return false;
        }

        self.batches += 1;
        self.bytes += bytes;
        self.keys.extend(batch.iter().map(|write| write.key().clone()));
        true
    }

    fn release(&mut self, batch: &[impl Write]) {
        self.batches -= 1;
        for write in batch {
            self.bytes -= write.bytes();
            self.keys.remove(write.key());
        }
    }
}

/// A limit on small calls in flight, such as those for leases.
///
/// Calls beyond a proxy's limit on streams queue in the client, and that time counts towards their deadline.
/// So the limit grows only while calls are quick, and then doubles with each round trip.
pub(super) struct Calls {
    permits: Semaphore,
    limit: Cell<usize>,
}

impl Default for Calls {
    fn default() -> Calls {
        Calls { permits: Semaphore::new(MIN_CALLS), limit: Cell::new(MIN_CALLS) }
    }
}

impl Calls {
    /// Makes a call for each item, and returns the results in any order. The first error cancels the others.
    pub(super) async fn each<T, R, E>(
        &self,
        items: impl IntoIterator<Item = T>,
        call: impl AsyncFn(T) -> Result<R, E>,
    ) -> Result<Vec<R>, E> {
        let calls = stream::iter(items).map(|item| self.limited(call(item)));
        calls.buffer_unordered(MAX_CALLS).try_collect().await
    }

    async fn limited<R>(&self, call: impl Future<Output = R>) -> R {
        let permit = self.permits.acquire().await.expect("the semaphore is never closed");
        let began = Instant::now();
        let result = call.await;

        let (is_quick, limit) = (began.elapsed() < QUICK_CALL, self.limit.get());
        if is_quick && limit < MAX_CALLS {
            self.limit.set(limit + 1);
            self.permits.add_permits(1);
        } else if !is_quick && limit > MIN_CALLS {
            self.limit.set(limit - 1);
            permit.forget();
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::cell::RefCell;

    use futures_lite::future::{block_on, yield_now};

    use super::*;

    /// A key, and the size of its value.
    struct Put(Bytes, usize);

    impl Write for Put {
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

    async fn pause(turns: usize) {
        for _ in 0..turns {
            yield_now().await;
        }
    }

    /// Returns the most batches that were in flight.
    fn most_in_flight(puts: impl Iterator<Item = Put>) -> usize {
        let (running, most) = (Cell::new(0), Cell::new(0));
        let written = write_all(puts, async |_| {
            running.update(|it| it + 1);
            most.update(|it| it.max(running.get()));
            pause(200).await;
            running.update(|it| it - 1);
            Ok(())
        });
        block_on(written).unwrap();
        most.get()
    }

    #[test]
    fn the_batches_in_flight_are_limited_by_number_and_by_size() {
        assert_eq!(most_in_flight(puts(40 * BATCH_KEYS, 10)), MAX_BATCHES);
        assert_eq!(most_in_flight(puts(40, MAX_BYTES / 4)), 4);
        assert_eq!(most_in_flight(puts(3, 2 * MAX_BYTES)), 1);
    }

    #[test]
    fn a_batch_waits_for_an_earlier_one_with_the_same_key() {
        let order = RefCell::new(Vec::new());
        let batches =
            [("a", 30), ("b", 1), ("a", 2)].map(|(key, turns)| Ok(vec![Put(key.into(), turns)]));
        let written = write_batches(stream::iter(batches), async |batch| {
            pause(batch[0].1).await;
            order.borrow_mut().push(batch[0].1);
            Ok(())
        });
        block_on(written).unwrap();
        assert_eq!(*order.borrow(), [1, 30, 2]);
    }

    #[test]
    fn a_failure_awaits_the_batches_in_flight_and_begins_no_other() {
        let (begun, ended) = (Cell::new(0), Cell::new(0));
        let written = write_all(puts(40 * BATCH_KEYS, 10), async |_| {
            let number = begun.replace(begun.get() + 1);
            pause(if number == 0 { 100 } else { 300 }).await;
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
            let written = write_all(puts(300, 10), async |batch| {
                if batch.len() > limit {
                    return Err(Failure::TooLarge(Error::NotFound.into()));
                }
                count.update(|it| it + batch.len());
                Ok(())
            });
            assert_eq!((block_on(written).is_ok(), count.get()), (limit > 0, expected));
        }
    }
}

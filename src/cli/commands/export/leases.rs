//! Carries the expiry of keys from an export to an import. Without it, a lock would be held for ever.
//!
//! ```text
//!   lease 7 with 20 s left ── TimesLeft ──> "lease":"7","ttl":20 ── Successors ──> a new lease of 20 s
//! ```

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use mokv_client::{Client, Error, KeyValue, Pages};
use tokio::sync::OnceCell;

use super::format::{Entry, Expiry};
use crate::cli::commands::flight::Calls;

/// The time of a page up to which the next one is read during the questions about leases. On a slower link, each
/// would wait behind the other until its try is abandoned.
const QUICK_PAGE: Duration = Duration::from_millis(150);

/// The seconds that leases had left when an export first met them, by their ids.
#[derive(Default)]
pub(in crate::cli::commands) struct TimesLeft {
    seconds: BTreeMap<i64, u64>,
    /// The page that was read during the last questions.
    ahead: Option<TimedPage>,
    calls: Calls,
}

/// The result of reading a page, and the time that it took.
type TimedPage = (Result<Option<Vec<KeyValue>>, Error>, Duration);

async fn read_timed(pages: &mut Pages) -> TimedPage {
    let began = Instant::now();
    (pages.next().await, began.elapsed())
}

/// The leases that an import has granted, by the exported ids. One that has ended is `None`.
#[derive(Default)]
pub(super) struct Successors {
    /// Batches in flight that share an exported lease wait for one grant.
    granted: RefCell<BTreeMap<i64, Rc<OnceCell<Option<i64>>>>>,
    calls: Calls,
}

impl TimesLeft {
    /// Returns the next page, once the leases of its keys are known. On a fast link, reads the page after it meanwhile.
    pub(in crate::cli::commands) async fn next_page(
        &mut self,
        client: &Client,
        pages: &mut Pages,
    ) -> Result<Option<Vec<KeyValue>>, Error> {
        let (page, elapsed) = match self.ahead.take() {
            Some(read) => read,
            None => read_timed(pages).await,
        };
        let page = page?;

        let ids = page.iter().flatten().map(|pair| pair.lease);
        let unknown =
            BTreeSet::from_iter(ids.filter(|id| *id != 0 && !self.seconds.contains_key(id)));
        if !unknown.is_empty() {
            let ask = async |id| seconds_left(client, id).await.map(|seconds| (id, seconds));
            let ahead =
                async { if elapsed <= QUICK_PAGE { Some(read_timed(pages).await) } else { None } };
            let (answers, ahead) = tokio::join!(self.calls.each(unknown, ask), ahead);
            self.seconds.extend(answers?);
            self.ahead = ahead;
        }
        Ok(page)
    }

    pub(in crate::cli::commands) fn of(&self, pair: &KeyValue) -> Option<Expiry> {
        Some(Expiry { lease: pair.lease, seconds: *self.seconds.get(&pair.lease)? })
    }
}

impl Successors {
    /// Grants a lease for each exported one that these entries are the first to need.
    pub(super) async fn grant(
        &self,
        client: &Client,
        entries: impl Iterator<Item = &Entry>,
    ) -> Result<(), Error> {
        let expiries = entries.filter_map(|entry| entry.expiry);
        let mut needed = BTreeMap::from_iter(expiries.map(|it| (it.lease, it.seconds)));
        needed.retain(|exported, _| {
            !self.granted.borrow().get(exported).is_some_and(|it| it.initialized())
        });

        let grant = async |seconds| match seconds {
            0 => Ok(None),
            _ => client.grant(Duration::from_secs(seconds)).await.map(|lease| Some(lease.id)),
        };
        let grant_once = async |(exported, seconds)| {
            let successor = Rc::clone(self.granted.borrow_mut().entry(exported).or_default());
            successor.get_or_try_init(|| grant(seconds)).await.map(drop)
        };
        self.calls.each(needed, grant_once).await.map(drop)
    }

    /// Returns the lease for the put of an entry, which is 0 for a permanent key, or `None` if it has ended.
    pub(super) fn of(&self, entry: &Entry) -> Option<i64> {
        let Some(expiry) = entry.expiry else { return Some(0) };
        *self.granted.borrow()[&expiry.lease].get().expect("the lease was granted")
    }

    /// Notes which leases of these entries have ended since their grant. Returns whether any has.
    pub(super) async fn find_ended(
        &self,
        client: &Client,
        mut entries: impl Iterator<Item = &Entry> + Clone,
    ) -> Result<bool, Error> {
        let granted = entries.clone().filter_map(|it| Some((it.expiry?.lease, self.of(it)?)));
        let check = async |(exported, id)| {
            if seconds_left(client, id).await? == 0 {
                self.granted.borrow_mut().insert(exported, Rc::new(OnceCell::from(None)));
            }
            Ok::<_, Error>(())
        };
        self.calls.each(BTreeMap::from_iter(granted), check).await?;

        // Another batch may have found it first.
        Ok(entries.any(|entry| self.of(entry).is_none()))
    }
}

/// Returns 0 only for a lease that has ended. Servers round down.
pub(in crate::cli::commands) async fn seconds_left(client: &Client, id: i64) -> Result<u64, Error> {
    match client.time_to_live(id, false).await {
        // A new leader extends each lease beyond its time to live.
        Ok(lease) => Ok(lease.ttl.min(lease.granted_ttl).max(1).cast_unsigned()),
        Err(error) if error.is_not_found() => Ok(0),
        Err(error) => Err(error),
    }
}

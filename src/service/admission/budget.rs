//! Divides a resource among clients, with one account for each address.
//!
//! A client may take more only while it holds no more than is free. So the first one gets at most
//! half, the next one half of the rest, and the last part is for a client that has none. Renewals
//! of leases may take more, so that a client's writes cannot crowd them out.
//!
//! Claims that do not fit wait in a fair queue: the client that holds least goes first, and the
//! claims of one client keep their order.
//!
//! Executors can [share](Budget::shared) a budget. Each has its own accounts and queue, and may use what
//! the others leave. So a client on one executor gets as much as on a server that has no other.
//!
//! Requests, the keys of transactions, events and responses have separate budgets, which a call takes
//! in that order. With a single one, calls that hold a request could wait for ever for their response.
//! The transport holds the budget for requests, because only it can withhold a client's window.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// An executor reports its use of a shared budget in steps of this size, so most calls touch no shared
/// counter.
const REPORTED_STEP: usize = 64 << 10;

/// A limited resource: bytes, keys or jobs. Clones share it.
#[derive(Clone)]
pub struct Budget(Rc<RefCell<Accounts>>);

/// A client's part of a budget, or its claim in the queue. Dropping it returns either.
pub struct Permit {
    accounts: Rc<RefCell<Accounts>>,
    client: IpAddr,
    amount: usize,
    /// The number of its claim, if it was queued. It holds `amount` once the claim is gone.
    claim: Option<u64>,
    /// The amount that it has returned until it is [resumed](Permit::resume).
    suspended: usize,
}

#[derive(Default)]
struct Accounts {
    capacity: usize,
    /// The part of the capacity that the other executors cannot take away.
    own_capacity: usize,
    /// The sum of `used` over all executors, each rounded down to [`REPORTED_STEP`].
    all_used: Arc<AtomicUsize>,
    /// The sum of `held`. Only [`Permit::charge`] raises it above the capacity.
    used: usize,
    /// Without the clients that hold nothing.
    held: BTreeMap<IpAddr, usize>,
    /// The waiting claims of each client, by number. No queue is empty.
    queues: BTreeMap<IpAddr, BTreeMap<u64, Claim>>,
    last_claim: u64,
}

struct Claim {
    amount: usize,
    granted: Box<dyn FnOnce()>,
}

impl Budget {
    /// Creates a budget of this size.
    #[must_use]
    pub fn new(capacity: usize) -> Budget {
        Budget::shared(capacity, capacity, Arc::default())
    }

    /// Creates an executor's view of the budget whose use `all_used` counts. The executor can always
    /// use `own_capacity`, even if the sum then exceeds `capacity`.
    #[must_use]
    pub fn shared(capacity: usize, own_capacity: usize, all_used: Arc<AtomicUsize>) -> Budget {
        let own_capacity = own_capacity.min(capacity);
        let accounts = Accounts { capacity, own_capacity, all_used, ..Accounts::default() };
        Budget(Rc::new(RefCell::new(accounts)))
    }

    /// Returns the size of the budget, without the use of other executors.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.0.borrow().present_capacity()
    }

    /// Returns an empty permit for a client.
    #[must_use]
    pub fn permit(&self, client: IpAddr) -> Permit {
        Permit { accounts: Rc::clone(&self.0), client, amount: 0, claim: None, suspended: 0 }
    }

    /// Returns the amount that all clients hold.
    #[must_use]
    pub fn used(&self) -> usize {
        self.0.borrow().used
    }

    /// Returns the amount that one client holds.
    #[must_use]
    pub fn held_by(&self, client: IpAddr) -> usize {
        self.0.borrow().held_by(client)
    }

    /// Returns whether a client would get this amount without waiting.
    #[must_use]
    pub fn has_room(&self, client: IpAddr, amount: usize) -> bool {
        !self.is_contended() && self.0.borrow().admits(client, amount)
    }

    /// Returns whether a claim waits.
    #[must_use]
    pub fn is_contended(&self) -> bool {
        !self.0.borrow().queues.is_empty()
    }
}

impl Permit {
    /// Changes the held amount without waiting. Returns false, and changes nothing, if the client
    /// would then hold too much.
    #[must_use]
    pub fn resize(&mut self, amount: usize) -> bool {
        self.resize_for(false, amount)
    }

    /// Does the same. For a preferred use, such as a renewal, the client may hold up to three times as much as is free.
    #[must_use]
    pub fn resize_for(&mut self, is_preferred: bool, amount: usize) -> bool {
        let factor = if is_preferred { 3 } else { 1 };
        let fits = amount <= self.amount
            || self.accounts.borrow().admits_up_to(factor, self.client, amount - self.amount);
        if fits {
            self.set(amount);
        }
        fits
    }

    /// Takes `amount` if it is this permit's turn. A permit that holds some has had its turn.
    #[must_use]
    pub fn acquire(&mut self, amount: usize) -> bool {
        let accounts = self.accounts.borrow();
        let has_turn = match self.amount {
            0 => accounts.queues.is_empty() && accounts.admits(self.client, accounts.cap(amount)),
            _ => !self.is_waiting(),
        };
        drop(accounts);
        if has_turn {
            self.charge(amount);
        }
        has_turn
    }

    /// Queues a claim after [`acquire`](Permit::acquire) has failed, unless one is queued.
    /// `granted` is called when the permit holds the amount. It must not use the budget.
    pub fn enqueue(&mut self, amount: usize, granted: impl FnOnce() + 'static) {
        if self.claim.is_some() {
            return;
        }
        let accounts = &mut *self.accounts.borrow_mut();
        accounts.last_claim += 1;
        (self.amount, self.claim) = (accounts.cap(amount), Some(accounts.last_claim));
        let claim = Claim { amount: self.amount, granted: Box::new(granted) };
        accounts.queues.entry(self.client).or_default().insert(accounts.last_claim, claim);
        accounts.grant();
    }

    /// Holds `amount` whether or not it fits, because it is in use already.
    pub fn charge(&mut self, amount: usize) {
        let amount = self.accounts.borrow().cap(amount);
        self.set(amount);
    }

    /// Returns the held amount to the budget, and remembers it.
    pub(in crate::service) fn suspend(&mut self) {
        self.suspended += self.amount;
        self.set(0);
    }

    /// Takes a suspended amount again. Returns false if the permit would have to wait for it.
    pub(in crate::service) fn resume(&mut self) -> bool {
        let amount = std::mem::take(&mut self.suspended);
        amount == 0 || self.acquire(amount)
    }

    /// Returns the amount that is held or claimed.
    #[must_use]
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Returns whether it holds a part of a budget that others wait for.
    #[must_use]
    pub fn is_wanted(&self) -> bool {
        self.amount > 0 && !self.is_waiting() && !self.accounts.borrow().queues.is_empty()
    }

    /// Returns whether its claim is in the queue.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.claim.is_some_and(|claim| {
            let queues = &self.accounts.borrow().queues;
            queues.get(&self.client).is_some_and(|queue| queue.contains_key(&claim))
        })
    }

    fn set(&mut self, amount: usize) {
        if amount == self.amount && self.claim.is_none() {
            return;
        }
        let mut accounts = self.accounts.borrow_mut();
        let withdrawn = self.claim.take().and_then(|claim| accounts.dequeue(self.client, claim));
        let held = if withdrawn.is_some() { 0 } else { self.amount };
        accounts.book(self.client, held, amount);
        self.amount = amount;
        accounts.grant();
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl Accounts {
    fn held_by(&self, client: IpAddr) -> usize {
        self.held.get(&client).copied().unwrap_or(0)
    }

    fn present_capacity(&self) -> usize {
        // Only a permit of this executor can wake a waiting claim.
        if self.used == 0 {
            return self.capacity;
        }
        let others = self.all_used.load(Ordering::Relaxed) - reported(self.used);
        self.capacity.saturating_sub(others).max(self.own_capacity)
    }

    /// Counts a larger amount as a third of the budget. A client then gets one such claim at a
    /// time, and its smaller ones fit beside it.
    fn cap(&self, amount: usize) -> usize {
        amount.min(self.capacity.div_ceil(3))
    }

    fn admits(&self, client: IpAddr, more: usize) -> bool {
        self.admits_up_to(1, client, more)
    }

    /// Returns whether a client would then hold at most `factor` times as much as is free.
    fn admits_up_to(&self, factor: usize, client: IpAddr, more: usize) -> bool {
        let held = self.held_by(client);
        let left = self.present_capacity().checked_sub(self.used + more);
        left.is_some_and(|left| held == 0 || held + more <= left.saturating_mul(factor))
    }

    /// Replaces `before` by `after` in a client's account.
    fn book(&mut self, client: IpAddr, before: usize, after: usize) {
        match self.held_by(client) - before + after {
            0 => self.held.remove(&client),
            held => self.held.insert(client, held),
        };
        let was_reported = reported(self.used);
        self.used = self.used - before + after;
        if reported(self.used) != was_reported {
            // The sum wraps, so this also subtracts.
            let change = reported(self.used).wrapping_sub(was_reported);
            self.all_used.fetch_add(change, Ordering::Relaxed);
        }
    }

    fn dequeue(&mut self, client: IpAddr, number: u64) -> Option<Claim> {
        let queue = self.queues.get_mut(&client)?;
        let claim = queue.remove(&number);
        if queue.is_empty() {
            self.queues.remove(&client);
        }
        claim
    }

    fn grant(&mut self) {
        while let Some((client, number)) = self.next_claim() {
            let claim = self.dequeue(client, number).expect("it heads its queue");
            self.book(client, 0, claim.amount);
            (claim.granted)();
        }
    }

    /// Returns the oldest claim that fits. While a client without any waits, the others get no
    /// more, so that many small claims cannot starve a large one.
    fn next_claim(&self) -> Option<(IpAddr, u64)> {
        let heads = self.queues.iter().filter_map(|(client, queue)| {
            let (number, claim) = queue.first_key_value()?;
            let (held, fits) = (self.held_by(*client), self.admits(*client, claim.amount));
            (fits || held == 0).then_some((held, !fits, *number, *client))
        });
        let (_, is_blocked, number, client) = heads.min()?;
        (!is_blocked).then_some((client, number))
    }
}

fn reported(used: usize) -> usize {
    used - used % REPORTED_STEP
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::prng::Prng;

    fn client(last: u8) -> IpAddr {
        [127, 0, 0, last].into()
    }

    fn claim(budget: &Budget, last: u8, amount: usize) -> Permit {
        let mut permit = budget.permit(client(last));
        if !permit.acquire(amount) {
            permit.enqueue(amount, || {});
        }
        permit
    }

    #[test]
    fn one_client_gets_half_and_the_next_half_of_the_rest() {
        let budget = Budget::new(100);
        let mut permits = [1, 2, 3].map(|last| budget.permit(client(last)));
        let most = permits.each_mut().map(|permit| (1..).take_while(|n| permit.resize(*n)).count());
        assert_eq!(most, [50, 25, 12]);
    }

    #[test]
    fn an_executor_uses_what_the_others_leave_and_always_its_own_part() {
        let all_used = Arc::<AtomicUsize>::default();
        let budget = || Budget::shared(64 * REPORTED_STEP, 8 * REPORTED_STEP, all_used.clone());
        let mut permits = [(); 5].map(|()| budget().permit(client(1)));
        let most =
            |permit: &mut Permit| (1..).take_while(|n| permit.resize(n * REPORTED_STEP)).count();
        assert_eq!(permits.each_mut().map(most), [32, 16, 8, 4, 4]);
        // No release on another executor would wake this claim.
        assert!(!claim(&budget(), 1, 20 * REPORTED_STEP).is_waiting());
        drop(permits);
        assert_eq!(all_used.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn the_claims_of_a_client_keep_their_order_and_delay_no_other_client() {
        let budget = Budget::new(90);
        let [huge, second, small] = [1000, 30, 1].map(|amount| claim(&budget, 1, amount));
        assert_eq!([&huge, &second, &small].map(Permit::is_waiting), [false, true, true]);
        assert!(!claim(&budget, 2, 30).is_waiting());
        drop(huge);
        assert!(!second.is_waiting() && !small.is_waiting());
    }

    #[test]
    fn small_claims_do_not_starve_a_large_one() {
        let budget = Budget::new(90);
        let [first, _second, _third] =
            [(1, 30), (2, 30), (3, 5)].map(|(last, amount)| claim(&budget, last, amount));
        let (large, small) = (claim(&budget, 4, 30), claim(&budget, 3, 1));
        assert!(large.is_waiting() && small.is_waiting());
        drop(first);
        assert!(!large.is_waiting() && !small.is_waiting());
    }

    #[test]
    fn random_claims_stay_within_the_capacity_and_are_all_granted() {
        let (budget, mut prng, mut permits) = (Budget::new(100), Prng::new(1), Vec::new());
        for _ in 0..2000 {
            permits.push(claim(&budget, prng.below(5) as u8, 1 + prng.below(60) as usize));
            if permits.len() > 20 {
                permits.swap_remove(prng.below(20) as usize);
            }
            let held: usize =
                permits.iter().filter(|it| !it.is_waiting()).map(Permit::amount).sum();
            assert!(held == budget.used() && held <= 100);
        }
        while let Some(holder) = permits.iter().position(|permit| !permit.is_waiting()) {
            permits.remove(holder);
        }
        assert_eq!((permits.len(), budget.used(), budget.is_contended()), (0, 0, false));
    }
}

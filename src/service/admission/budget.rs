//! Divides a resource among clients, with one account for each address.
//!
//! A client may take more only while it holds no more than is free. So the first one gets at most
//! half, the next one half of the rest, and the last part is for a client that has none.
//!
//! Behind a proxy or NAT, many programs share an address, and one of them can hold that half for a long time. So
//! some uses may take more of a budget. None takes all, so other addresses still get in:
//!
//! | use | its address may then hold |
//! |---|---|
//! | a [connection](Budget::for_connection) that holds nothing or little, beside others of its address | 3/4 |
//! | the same for a claim that can wait. It leaves room for the largest claim of another address | 2/3 |
//! | a renewal of leases, so that no writes can crowd it out | 7/8 |
//!
//! Claims that do not fit wait in a fair queue. The client that holds least goes first, and within it the
//! connection that holds least. The claims of one connection keep their order.
//!
//! Executors can [share](Budget::shared) a budget. Each has its own accounts and queue, and may use what
//! the others leave. So a client on one executor gets as much as on a server that has no other.
//!
//! Requests, the keys of transactions, events and responses have separate budgets, which a call takes
//! in that order. With a single one, calls that hold a request could wait for ever for their response.
//! The transport holds the budget for requests, because only it can withhold a client's window.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// An executor reports its use of a shared budget in steps of this size, so most calls touch no shared
/// counter.
const REPORTED_STEP: usize = 64 << 10;
/// A connection holds little while it has at most one in this many parts of the budget.
const LITTLE_PARTS: usize = 32;
/// A client may hold this many times as much as is free, for a connection that holds little and for a renewal.
const LITTLE_FACTOR: usize = 3;
const RENEWAL_FACTOR: usize = 7;

/// A limited resource: bytes, keys or jobs. Clones share it.
#[derive(Clone)]
pub struct Budget {
    accounts: Rc<RefCell<Accounts>>,
    connection: u64,
}

/// A client's part of a budget, or its claim in the queue. Dropping it returns either.
pub struct Permit {
    accounts: Rc<RefCell<Accounts>>,
    holder: Holder,
    amount: usize,
    /// The number of its claim, if it was queued. It holds `amount` once the claim is gone.
    claim: Option<u64>,
    /// The amount that it has returned until it is [resumed](Permit::resume).
    suspended: usize,
}

/// The way in which a permit grows.
#[derive(Clone, Copy)]
enum Growth {
    /// It can wait in the queue, and may be large.
    Claim,
    /// It is refused unless it fits now.
    Immediate,
    /// The same for a renewal of leases.
    Renewal,
}

/// One connection of a client.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Holder {
    connection: u64,
    client: IpAddr,
}

/// The position of a connection with waiting claims among those of its client. The least goes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Turn {
    held: usize,
    /// The number and the amount of its oldest claim.
    number: u64,
    amount: usize,
    holder: Holder,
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
    /// The same for each connection.
    held_on: BTreeMap<Holder, usize>,
    /// The waiting claims of each connection, by number. No queue is empty.
    queues: BTreeMap<Holder, BTreeMap<u64, Claim>>,
    /// The turn of each queue, by client. So a grant does not visit the thousands of connections of a proxy.
    turns: BTreeMap<IpAddr, BTreeSet<Turn>>,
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
        Budget { accounts: Rc::new(RefCell::new(accounts)), connection: 0 }
    }

    /// Returns the same budget for one connection. The connections of a client must have different numbers.
    #[must_use]
    pub fn for_connection(&self, connection: u64) -> Budget {
        Budget { accounts: Rc::clone(&self.accounts), connection }
    }

    /// Returns the size of the budget, without the use of other executors.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.accounts.borrow().present_capacity()
    }

    /// Returns an empty permit for a client.
    #[must_use]
    pub fn permit(&self, client: IpAddr) -> Permit {
        let holder = Holder { connection: self.connection, client };
        Permit { accounts: Rc::clone(&self.accounts), holder, amount: 0, claim: None, suspended: 0 }
    }

    /// Returns the amount that all clients hold.
    #[must_use]
    pub fn used(&self) -> usize {
        self.accounts.borrow().used
    }

    /// Returns the amount that one client holds.
    #[must_use]
    pub fn held_by(&self, client: IpAddr) -> usize {
        self.accounts.borrow().held_by(client)
    }

    /// Returns whether a client would get this amount without waiting.
    #[must_use]
    pub fn has_room(&self, client: IpAddr, amount: usize) -> bool {
        let holder = Holder { connection: self.connection, client };
        !self.is_contended() && self.accounts.borrow().admits(holder, amount, Growth::Claim)
    }

    /// Returns whether a claim waits.
    #[must_use]
    pub fn is_contended(&self) -> bool {
        !self.accounts.borrow().queues.is_empty()
    }
}

impl Permit {
    /// Changes the held amount without waiting. Returns false, and changes nothing, if the client
    /// would then hold too much.
    #[must_use]
    pub fn resize(&mut self, amount: usize) -> bool {
        self.resize_for(false, amount)
    }

    /// Does the same. For a renewal, the client may hold more.
    #[must_use]
    pub fn resize_for(&mut self, is_renewal: bool, amount: usize) -> bool {
        let growth = if is_renewal { Growth::Renewal } else { Growth::Immediate };
        let fits = amount <= self.amount
            || self.accounts.borrow().admits(self.holder, amount - self.amount, growth);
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
            0 => {
                accounts.queues.is_empty()
                    && accounts.admits(self.holder, accounts.cap(amount), Growth::Claim)
            }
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
        self.amount = accounts.cap(amount);
        self.claim = Some(accounts.last_claim);
        let claim = Claim { amount: self.amount, granted: Box::new(granted) };
        accounts.change(self.holder, |accounts| {
            accounts.queues.entry(self.holder).or_default().insert(accounts.last_claim, claim);
        });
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
            queues.get(&self.holder).is_some_and(|queue| queue.contains_key(&claim))
        })
    }

    fn set(&mut self, amount: usize) {
        if amount == self.amount && self.claim.is_none() {
            return;
        }
        let mut accounts = self.accounts.borrow_mut();
        accounts.change(self.holder, |accounts| {
            let withdrawn =
                self.claim.take().and_then(|claim| accounts.dequeue(self.holder, claim));
            let held = if withdrawn.is_some() { 0 } else { self.amount };
            accounts.book(self.holder, held, amount);
        });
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

    fn held_on(&self, holder: Holder) -> usize {
        self.held_on.get(&holder).copied().unwrap_or(0)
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

    /// Returns whether a connection may take `more`.
    fn admits(&self, holder: Holder, more: usize, growth: Growth) -> bool {
        let Some(left) = self.present_capacity().checked_sub(self.used + more) else {
            return false;
        };
        let held = self.held_by(holder.client);
        if held == 0 || held + more <= left {
            return true;
        }

        let own = self.held_on(holder);
        let holds_little = own < held && (own == 0 || own + more <= self.capacity / LITTLE_PARTS);
        match growth {
            Growth::Claim => holds_little && left >= self.cap(usize::MAX),
            Growth::Immediate => holds_little && held + more <= left.saturating_mul(LITTLE_FACTOR),
            Growth::Renewal => held + more <= left.saturating_mul(RENEWAL_FACTOR),
        }
    }

    /// Changes the account or the queue of a connection, and updates its turn.
    fn change<T>(&mut self, holder: Holder, change: impl FnOnce(&mut Accounts) -> T) -> T {
        let before = self.turn_of(holder);
        let result = change(self);
        let after = self.turn_of(holder);

        if before != after {
            let turns = self.turns.entry(holder.client).or_default();
            assert!(before.is_none_or(|turn| turns.remove(&turn)), "each queue has its turn");
            turns.extend(after);
            if turns.is_empty() {
                self.turns.remove(&holder.client);
            }
        }
        result
    }

    fn turn_of(&self, holder: Holder) -> Option<Turn> {
        let (number, claim) = self.queues.get(&holder)?.first_key_value()?;
        Some(Turn { held: self.held_on(holder), number: *number, amount: claim.amount, holder })
    }

    /// Replaces `before` by `after` in the accounts of a connection and its client.
    fn book(&mut self, holder: Holder, before: usize, after: usize) {
        replace_part(&mut self.held, holder.client, before, after);
        replace_part(&mut self.held_on, holder, before, after);

        let was_reported = reported(self.used);
        self.used = self.used - before + after;
        if reported(self.used) != was_reported {
            // The sum wraps, so this also subtracts.
            let change = reported(self.used).wrapping_sub(was_reported);
            self.all_used.fetch_add(change, Ordering::Relaxed);
        }
    }

    fn dequeue(&mut self, holder: Holder, number: u64) -> Option<Claim> {
        let queue = self.queues.get_mut(&holder)?;
        let claim = queue.remove(&number);
        if queue.is_empty() {
            self.queues.remove(&holder);
        }
        claim
    }

    fn grant(&mut self) {
        while let Some(Turn { holder, number, amount, .. }) = self.next_turn() {
            let claim = self.change(holder, |accounts| {
                accounts.book(holder, 0, amount);
                accounts.dequeue(holder, number).expect("it heads its queue")
            });
            (claim.granted)();
        }
    }

    /// Returns the next turn whose claim fits. While a client without any waits, the others get no
    /// more, so that many small claims cannot starve a large one.
    fn next_turn(&self) -> Option<Turn> {
        let heads = self.turns.iter().filter_map(|(client, turns)| {
            let turn = turns.first()?;
            let held = self.held_by(*client);
            let fits = self.admits(turn.holder, turn.amount, Growth::Claim);
            (fits || held == 0).then_some((held, !fits, turn.number, turn))
        });
        let (_, is_blocked, _, turn) = heads.min()?;
        (!is_blocked).then_some(*turn)
    }
}

/// Replaces `before` by `after` in the sum of `key`. A sum of zero has no entry.
fn replace_part<K: Ord>(sums: &mut BTreeMap<K, usize>, key: K, before: usize, after: usize) {
    match sums.get(&key).unwrap_or(&0) - before + after {
        0 => sums.remove(&key),
        sum => sums.insert(key, sum),
    };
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
    fn a_connection_that_holds_the_half_of_its_address_blocks_no_other() {
        let budget = Budget::new(3200);
        let [frozen, other] = [1, 2].map(|connection| budget.for_connection(connection));
        let stuck = [100; 30].map(|amount| claim(&frozen, 1, amount));
        assert_eq!(budget.used(), 1600);

        // Small claims pass together, and large ones one after the other.
        let small = [10; 11].map(|amount| claim(&other, 1, amount));
        assert_eq!(small.iter().position(Permit::is_waiting), Some(10));
        drop(small);
        let [first, second] = [500, 500].map(|amount| claim(&other, 1, amount));
        assert!(!first.is_waiting() && second.is_waiting());
        drop(first);
        assert!(!second.is_waiting());

        // What the frozen one returns goes to the connection that holds less.
        let third = claim(&other, 1, 500);
        let _rest = Vec::from_iter(stuck.into_iter().skip(10));
        assert_eq!((third.is_waiting(), budget.used()), (false, 1600));
    }

    #[test]
    fn a_leaking_connection_leaves_room_for_others_at_its_address() {
        let budget = Budget::new(32_000);
        let leak = |connection| {
            let permits =
                std::iter::repeat_with(|| budget.for_connection(connection).permit(client(1)));
            Vec::from_iter(permits.map_while(|mut permit| permit.resize(100).then_some(permit)))
        };

        assert_eq!([1, 2, 3].map(leak).map(|permits| permits.len()), [160, 10, 10]);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn many_connections_of_an_address_leave_room_for_its_renewals_and_for_others() {
        let budget = Budget::new(800);
        let _claims = Vec::from_iter((0..800).map(|it| claim(&budget.for_connection(it), 1, 10)));
        assert_eq!(budget.used(), 530);

        let mut renewals = budget.permit(client(1));
        assert_eq!((1..).take_while(|n| renewals.resize_for(true, *n)).count(), 170);
        drop(renewals);
        assert!(!claim(&budget, 2, usize::MAX).is_waiting(), "the largest claim fits");

        // A second crowded address gets no more than half of the rest.
        let _more = Vec::from_iter((0..800).map(|it| claim(&budget.for_connection(it), 2, 10)));
        assert_eq!(budget.used(), 660);
        assert!(!claim(&budget, 3, 140).is_waiting());
    }

    #[test]
    fn small_claims_do_not_starve_a_large_one() {
        let budget = Budget::new(90);
        let [first, _second, _third] =
            [(1, 30), (2, 30), (3, 5)].map(|(last, amount)| claim(&budget, last, amount));
        let large = claim(&budget, 4, 30);
        let small = claim(&budget, 3, 1);
        assert!(large.is_waiting() && small.is_waiting());
        drop(first);
        assert!(!large.is_waiting() && !small.is_waiting());
    }

    #[test]
    fn random_claims_stay_within_the_capacity_and_are_all_granted() {
        let budget = Budget::new(100);
        let mut prng = Prng::new(1);
        let mut permits = Vec::new();
        for _ in 0..2000 {
            let connection = budget.for_connection(prng.below(3));
            permits.push(claim(&connection, prng.below(5) as u8, 1 + prng.below(60) as usize));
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
        let accounts = budget.accounts.borrow();
        assert!(accounts.held_on.is_empty() && accounts.turns.is_empty());
    }
}

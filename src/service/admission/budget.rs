//! Shares a limited resource, such as memory, fairly among clients. Each IP address counts as one
//! client. The resource is a *budget*, and a *permit* is an amount that a client holds of it.
//!
//! A *claim* is a request for an amount that may wait. Other requests fail unless they fit at once.
//!
//! A client may take more only if it then holds no more than remains free. So the first client gets
//! at most half of the budget, and the second at most half of the rest. A client that holds nothing
//! may take whatever is free.
//!
//! Behind a proxy or NAT, many programs share an address, and one of them can hold that address's
//! half for a long time. So the following requests may exceed the half. None may take the whole
//! budget, so other addresses are still admitted:
//!
//! | request | its address may then hold |
//! |---|---|
//! | from a [connection](FairBudget::for_connection) that holds little or nothing, while others of its address hold more | 3/4 |
//! | a claim from such a connection. The largest possible claim of another address (1/3) must still fit | 2/3 |
//! | a lease renewal, so that writes cannot crowd it out | 7/8 |
//!
//! Claims that do not fit wait in a fair queue. The client that holds least is served first, and
//! within that client the connection that holds least. The claims of one connection keep their
//! order.
//!
//! Executors (the server's threads) can [share](FairBudget::shared) a budget. Each executor has its
//! own accounts and queue, and may use what the other executors leave free. So a client on one
//! executor gets as much as it would on a server with a single executor.
//!
//! Requests, transaction keys, events and responses have separate budgets, which a call acquires in
//! that order. With a single budget, requests could use all of it, and their calls would wait
//! forever for response memory. The transport owns the budget for requests, because only the
//! transport can withhold a client's flow-control window.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// An executor reports its use of a shared budget in steps of this size, so most calls touch no
/// shared counter.
const REPORTED_STEP: usize = 64 << 10;
/// A connection counts as a light user while it holds at most the budget's capacity divided by this
/// number. It may then exceed the fair share of its IP address, so that one heavy program behind a
/// proxy does not block the others.
const SMALL_HOLDING_DIVISOR: usize = 32;
/// Limits the requests of a connection that holds little of the budget: its IP address may then
/// hold up to this multiple of the amount that stays free, which is at most 3/4 of the budget. The
/// normal limit is one half.
const SMALL_HOLDING_FACTOR: usize = 3;
/// For a lease renewal, a client may hold up to this multiple of the free amount (7/8 of the
/// budget).
const RENEWAL_FACTOR: usize = 7;

/// A limited resource (bytes, keys or jobs) that clients share fairly. Clones refer to the same
/// budget.
#[derive(Clone)]
pub struct FairBudget {
    accounts: Rc<RefCell<BudgetAccounts>>,
    /// The number of the client connection to which permits from this handle are charged.
    /// Connections of one IP address are counted separately, so that one cannot starve the others.
    connection: u64,
}

/// An amount that a client holds of a budget, or is queued for. Dropping the permit returns the
/// amount, or leaves the queue.
pub struct BudgetPermit {
    accounts: Rc<RefCell<BudgetAccounts>>,
    holder: PermitHolder,
    amount: usize,
    /// The number that identifies this permit's request in the queue of waiting requests, if it had
    /// to wait. While that request is queued, `amount` is only requested and not yet held.
    claim: Option<u64>,
    /// The amount that was temporarily returned to the budget. [`resume`](BudgetPermit::resume)
    /// acquires it again.
    suspended: usize,
}

/// The kind of request for more of a budget. A client (an IP address) normally gets at most half of
/// the budget, and the kind decides how far it may exceed that.
#[derive(Clone, Copy)]
enum PermitGrowth {
    /// A request that waits in a queue if the budget has no room for it. It may be large, so it
    /// gets the smallest allowance beyond its client's half of the budget.
    Claim,
    /// A request that cannot wait: it is rejected unless the budget has room for it now.
    Immediate,
    /// A request for the memory of a lease renewal, which cannot wait. Its client may hold up to
    /// 7/8 of the budget instead of half, so that writes cannot crowd out renewals.
    Renewal,
}

/// One connection of a client.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PermitHolder {
    connection: u64,
    client: IpAddr,
}

/// The sort key of a connection that waits for the budget, among the connections of its client. The
/// smallest is served first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct QueuePosition {
    /// The amount that the connection holds.
    held: usize,
    /// The number of the connection's oldest waiting request. Numbers rise in the order of arrival.
    number: u64,
    /// The amount that this request waits for.
    amount: usize,
    holder: PermitHolder,
}

/// One thread's bookkeeping for a budget (a limited resource, such as memory): the amount that each
/// client holds, and the requests that wait for an amount.
#[derive(Default)]
struct BudgetAccounts {
    capacity: usize,
    /// The part of the capacity that this thread may always use, even if the other threads that
    /// share the budget have used it up.
    own_capacity: usize,
    /// The sum of `used` over all executors, each rounded down to [`REPORTED_STEP`].
    total_used: Arc<AtomicUsize>,
    /// The sum of `held_by_client`. Only [`BudgetPermit::charge`] raises it above the capacity.
    used: usize,
    /// The amount that each client holds. A client that holds nothing has no entry.
    held_by_client: BTreeMap<IpAddr, usize>,
    /// The amount that each connection holds. A connection that holds nothing has no entry.
    held_by_connection: BTreeMap<PermitHolder, usize>,
    /// For each connection, its requests that wait for an amount of the budget, keyed by their
    /// number in the order of arrival. A connection with none has no entry.
    queues: BTreeMap<PermitHolder, BTreeMap<u64, BudgetClaim>>,
    /// For each client address, its connections that wait for the budget, in the order in which
    /// they are served. With this index, choosing the next request to grant need not visit the
    /// thousands of connections of a proxy.
    positions: BTreeMap<IpAddr, BTreeSet<QueuePosition>>,
    last_claim_number: u64,
}

/// A request that waits for `amount` of the budget, and the callback that runs when the amount is
/// granted.
struct BudgetClaim {
    amount: usize,
    on_grant: Box<dyn FnOnce()>,
}

impl FairBudget {
    /// Creates a budget of this size.
    #[must_use]
    pub fn new(capacity: usize) -> FairBudget {
        FairBudget::shared(capacity, capacity, Arc::default())
    }

    /// Creates one executor's view of a budget that all executors share. `total_used` counts their
    /// total use.
    ///
    /// This executor can always use `own_capacity`, even if the total then exceeds `capacity`.
    #[must_use]
    pub fn shared(
        capacity: usize,
        own_capacity: usize,
        total_used: Arc<AtomicUsize>,
    ) -> FairBudget {
        let own_capacity = own_capacity.min(capacity);
        let accounts =
            BudgetAccounts { capacity, own_capacity, total_used, ..BudgetAccounts::default() };
        FairBudget { accounts: Rc::new(RefCell::new(accounts)), connection: 0 }
    }

    /// Returns a handle to the same budget whose permits are charged to `connection`. The
    /// connections of a client must have different numbers.
    #[must_use]
    pub fn for_connection(&self, connection: u64) -> FairBudget {
        FairBudget { accounts: Rc::clone(&self.accounts), connection }
    }

    /// Returns the capacity that is available to this executor, after subtracting what the other
    /// executors use.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.accounts.borrow().current_capacity()
    }

    /// Returns an empty permit for a client.
    #[must_use]
    pub fn permit(&self, client: IpAddr) -> BudgetPermit {
        let holder = PermitHolder { connection: self.connection, client };
        BudgetPermit {
            accounts: Rc::clone(&self.accounts),
            holder,
            amount: 0,
            claim: None,
            suspended: 0,
        }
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

    /// Returns whether `client` could take `amount` of the budget now, without waiting. Takes
    /// nothing.
    #[must_use]
    pub fn has_capacity(&self, client: IpAddr, amount: usize) -> bool {
        let holder = PermitHolder { connection: self.connection, client };
        !self.is_contended() && self.accounts.borrow().admits(holder, amount, PermitGrowth::Claim)
    }

    /// Returns whether any request is waiting for an amount of this budget.
    #[must_use]
    pub fn is_contended(&self) -> bool {
        !self.accounts.borrow().queues.is_empty()
    }
}

impl BudgetPermit {
    /// Changes the held amount without waiting. Returns false, and changes nothing, if the client
    /// would then hold too much.
    #[must_use]
    pub fn resize(&mut self, amount: usize) -> bool {
        self.resize_for(false, amount)
    }

    /// Like [`resize`](BudgetPermit::resize), but allows the client a larger share if `is_renewal`
    /// is true.
    #[must_use]
    pub fn resize_for(&mut self, is_renewal: bool, amount: usize) -> bool {
        let growth = if is_renewal { PermitGrowth::Renewal } else { PermitGrowth::Immediate };
        let fits = amount <= self.amount
            || self.accounts.borrow().admits(self.holder, amount - self.amount, growth);
        if fits {
            self.set(amount);
        }
        fits
    }

    /// Takes `amount` if it fits and no other claim is waiting. Returns false if the caller must
    /// queue.
    ///
    /// A permit that already holds an amount was admitted before, so it changes to `amount` without
    /// waiting again.
    #[must_use]
    pub fn try_acquire(&mut self, amount: usize) -> bool {
        let accounts = self.accounts.borrow();
        let is_granted = match self.amount {
            0 => {
                accounts.queues.is_empty()
                    && accounts.admits(
                        self.holder,
                        accounts.clamp_claim(amount),
                        PermitGrowth::Claim,
                    )
            }
            _ => !self.is_waiting(),
        };
        drop(accounts);

        if is_granted {
            self.charge(amount);
        }
        is_granted
    }

    /// Queues a request for `amount` after [`try_acquire`](BudgetPermit::try_acquire) has failed.
    /// Does nothing if this permit has already queued one.
    ///
    /// `on_grant` is called once the permit holds the amount. The callback must not use the budget,
    /// which is borrowed while it runs.
    pub fn enqueue(&mut self, amount: usize, on_grant: impl FnOnce() + 'static) {
        if self.claim.is_some() {
            return;
        }

        let accounts = &mut *self.accounts.borrow_mut();
        accounts.last_claim_number += 1;
        self.amount = accounts.clamp_claim(amount);
        self.claim = Some(accounts.last_claim_number);
        let claim = BudgetClaim { amount: self.amount, on_grant: Box::new(on_grant) };
        accounts.change(self.holder, |accounts| {
            accounts
                .queues
                .entry(self.holder)
                .or_default()
                .insert(accounts.last_claim_number, claim);
        });
        accounts.grant();
    }

    /// Sets the held amount without waiting, even if the budget is exhausted. Use this for memory
    /// that is already allocated. Like any claim, the amount is capped at a share of the budget.
    pub fn charge(&mut self, amount: usize) {
        let amount = self.accounts.borrow().clamp_claim(amount);
        self.set(amount);
    }

    /// Returns the held amount to the budget, and remembers it for
    /// [`resume`](BudgetPermit::resume). A blocked put does this so that it does not hold up the
    /// delete that would unblock it.
    pub(in crate::service) fn suspend(&mut self) {
        self.suspended += self.amount;
        self.set(0);
    }

    /// Acquires again the amount that `suspend` has temporarily returned to the budget. Returns
    /// false, and holds nothing, if that amount is not available at once.
    pub(in crate::service) fn resume(&mut self) -> bool {
        let amount = std::mem::take(&mut self.suspended);
        amount == 0 || self.try_acquire(amount)
    }

    /// Returns the amount that the permit holds, or waits for.
    #[must_use]
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Returns whether this permit holds some of the budget while other requests wait for it. A
    /// call whose client reads too slowly is ended in that case.
    #[must_use]
    pub fn blocks_others(&self) -> bool {
        self.amount > 0 && !self.is_waiting() && !self.accounts.borrow().queues.is_empty()
    }

    /// Returns whether this permit has requested an amount that the budget has not granted yet.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.claim.is_some_and(|claim| {
            let queues = &self.accounts.borrow().queues;
            queues.get(&self.holder).is_some_and(|queue| queue.contains_key(&claim))
        })
    }

    /// Sets the amount that this permit holds, and cancels its own waiting request, if any. Then
    /// grants the waiting requests of other permits for which the budget now has room.
    fn set(&mut self, amount: usize) {
        if amount == self.amount && self.claim.is_none() {
            return;
        }

        let mut accounts = self.accounts.borrow_mut();
        accounts.change(self.holder, |accounts| {
            let withdrawn =
                self.claim.take().and_then(|claim| accounts.dequeue(self.holder, claim));
            let held = if withdrawn.is_some() { 0 } else { self.amount };
            accounts.update_balances(self.holder, held, amount);
        });

        self.amount = amount;
        accounts.grant();
    }
}

impl Drop for BudgetPermit {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl BudgetAccounts {
    fn held_by(&self, client: IpAddr) -> usize {
        self.held_by_client.get(&client).copied().unwrap_or(0)
    }

    fn held_by_connection(&self, holder: PermitHolder) -> usize {
        self.held_by_connection.get(&holder).copied().unwrap_or(0)
    }

    fn current_capacity(&self) -> usize {
        // A request that waits for the budget is reconsidered only when this thread releases some
        // of it. If this thread holds nothing, no release will come. So ignore what the other
        // threads use, or the request would wait forever.
        if self.used == 0 {
            return self.capacity;
        }
        let others = self.total_used.load(Ordering::Relaxed) - round_to_step(self.used);
        self.capacity.saturating_sub(others).max(self.own_capacity)
    }

    /// Limits `amount` to a third of the budget, so that an oversized request can still be granted.
    /// A client, which may hold half, then has room for one such request at a time, and for smaller
    /// ones beside it.
    fn clamp_claim(&self, amount: usize) -> usize {
        amount.min(self.capacity.div_ceil(3))
    }

    /// Returns whether the connection `holder` may take `more` of the budget in addition to what it
    /// holds. The amount must be free, and a client that already holds some must normally leave at
    /// least as much free as it then holds.
    fn admits(&self, holder: PermitHolder, more: usize, growth: PermitGrowth) -> bool {
        let Some(left) = self.current_capacity().checked_sub(self.used + more) else {
            return false;
        };
        let held = self.held_by(holder.client);
        if held == 0 || held + more <= left {
            return true;
        }

        // The client (an IP address) would hold more than remains free. That is allowed only for a
        // lease renewal, or for a connection that holds little while others of its address, such as
        // programs behind the same proxy, hold more.
        let own = self.held_by_connection(holder);
        let holds_little =
            own < held && (own == 0 || own + more <= self.capacity / SMALL_HOLDING_DIVISOR);
        match growth {
            PermitGrowth::Claim => holds_little && left >= self.clamp_claim(usize::MAX),
            PermitGrowth::Immediate => {
                holds_little && held + more <= left.saturating_mul(SMALL_HOLDING_FACTOR)
            }
            PermitGrowth::Renewal => held + more <= left.saturating_mul(RENEWAL_FACTOR),
        }
    }

    /// Runs `change`, which modifies the amount that the connection `holder` holds or waits for.
    /// Those amounts are its sort key among the waiting connections, so then updates its entry in
    /// `positions`.
    fn change<T>(
        &mut self,
        holder: PermitHolder,
        change: impl FnOnce(&mut BudgetAccounts) -> T,
    ) -> T {
        let before = self.position_of(holder);
        let result = change(self);
        let after = self.position_of(holder);

        if before != after {
            let positions = self.positions.entry(holder.client).or_default();
            assert!(
                before.is_none_or(|position| positions.remove(&position)),
                "each queue has its turn"
            );
            positions.extend(after);
            if positions.is_empty() {
                self.positions.remove(&holder.client);
            }
        }
        result
    }

    /// Returns the sort key of `holder` in the fair queue, or `None` if it does not wait.
    fn position_of(&self, holder: PermitHolder) -> Option<QueuePosition> {
        let (number, claim) = self.queues.get(&holder)?.first_key_value()?;
        Some(QueuePosition {
            held: self.held_by_connection(holder),
            number: *number,
            amount: claim.amount,
            holder,
        })
    }

    /// Changes one permit's amount from `before` to `after`, in the totals of its connection, its
    /// client and the budget.
    fn update_balances(&mut self, holder: PermitHolder, before: usize, after: usize) {
        debug_assert!(
            before <= self.held_by_connection(holder),
            "a connection returns only what it holds"
        );
        replace_part(&mut self.held_by_client, holder.client, before, after);
        replace_part(&mut self.held_by_connection, holder, before, after);

        let was_reported = round_to_step(self.used);
        self.used = self.used - before + after;
        if round_to_step(self.used) != was_reported {
            // Both operations wrap, so adding the difference also works when the use has decreased.
            let change = round_to_step(self.used).wrapping_sub(was_reported);
            self.total_used.fetch_add(change, Ordering::Relaxed);
        }
    }

    fn dequeue(&mut self, holder: PermitHolder, number: u64) -> Option<BudgetClaim> {
        let queue = self.queues.get_mut(&holder)?;
        let claim = queue.remove(&number);
        if queue.is_empty() {
            self.queues.remove(&holder);
        }
        claim
    }

    /// Grants the requests that wait for the budget, starting with the client that holds least,
    /// until the next one does not fit.
    fn grant(&mut self) {
        while let Some(QueuePosition { holder, number, amount, .. }) = self.next_to_grant() {
            let claim = self.change(holder, |accounts| {
                accounts.update_balances(holder, 0, amount);
                accounts.dequeue(holder, number).expect("it heads its queue")
            });
            (claim.on_grant)();
        }
    }

    /// Returns the waiting request that gets its amount of the budget next, or `None` if none can
    /// be granted now.
    ///
    /// While a client that holds nothing is waiting, clients that already hold some of the budget
    /// get no more. Otherwise their many small requests could starve its large one.
    fn next_to_grant(&self) -> Option<QueuePosition> {
        // Compare the first waiting request of each client. Prefer the client that holds least of
        // the budget, then a request that can be granted now, then the older request.
        let heads = self.positions.iter().filter_map(|(client, positions)| {
            let position = positions.first()?;
            let held = self.held_by(*client);
            let fits = self.admits(position.holder, position.amount, PermitGrowth::Claim);
            (fits || held == 0).then_some((held, !fits, position.number, position))
        });
        let (_, is_blocked, _, position) = heads.min()?;
        (!is_blocked).then_some(*position)
    }
}

/// Subtracts `before` from the sum of `key` and adds `after`. Removes the entry if the sum becomes
/// zero.
fn replace_part<K: Ord>(sums: &mut BTreeMap<K, usize>, key: K, before: usize, after: usize) {
    match sums.get(&key).unwrap_or(&0) - before + after {
        0 => sums.remove(&key),
        sum => sums.insert(key, sum),
    };
}

fn round_to_step(used: usize) -> usize {
    used - used % REPORTED_STEP
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::prng::Prng;

    fn client(last: u8) -> IpAddr {
        [127, 0, 0, last].into()
    }

    fn claim(budget: &FairBudget, last: u8, amount: usize) -> BudgetPermit {
        let mut permit = budget.permit(client(last));
        if !permit.try_acquire(amount) {
            permit.enqueue(amount, || {});
        }
        permit
    }

    #[test]
    fn one_client_gets_half_and_the_next_half_of_the_rest() {
        let budget = FairBudget::new(100);
        let mut permits = [1, 2, 3].map(|last| budget.permit(client(last)));
        let most = permits.each_mut().map(|permit| (1..).take_while(|n| permit.resize(*n)).count());
        assert_eq!(most, [50, 25, 12]);
    }

    #[test]
    fn an_executor_uses_what_the_others_leave_and_always_its_own_part() {
        let total_used = Arc::<AtomicUsize>::default();
        let budget =
            || FairBudget::shared(64 * REPORTED_STEP, 8 * REPORTED_STEP, total_used.clone());
        let mut permits = [(); 5].map(|()| budget().permit(client(1)));
        let most = |permit: &mut BudgetPermit| {
            (1..).take_while(|n| permit.resize(n * REPORTED_STEP)).count()
        };
        assert_eq!(permits.each_mut().map(most), [32, 16, 8, 4, 4]);
        // An executor that holds nothing admits the claim, because a release on another executor
        // could not wake it.
        assert!(!claim(&budget(), 1, 20 * REPORTED_STEP).is_waiting());
        drop(permits);
        assert_eq!(total_used.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn the_claims_of_a_client_keep_their_order_and_delay_no_other_client() {
        let budget = FairBudget::new(90);
        let [huge, second, small] = [1000, 30, 1].map(|amount| claim(&budget, 1, amount));
        assert_eq!([&huge, &second, &small].map(BudgetPermit::is_waiting), [false, true, true]);
        assert!(!claim(&budget, 2, 30).is_waiting());
        drop(huge);
        assert!(!second.is_waiting() && !small.is_waiting());
    }

    #[test]
    fn a_connection_that_holds_the_half_of_its_address_blocks_no_other() {
        let budget = FairBudget::new(3200);
        let [frozen, other] = [1, 2].map(|connection| budget.for_connection(connection));
        let stuck = [100; 30].map(|amount| claim(&frozen, 1, amount));
        assert_eq!(budget.used(), 1600);

        // Small claims are granted together, and large claims one after the other.
        let small = [10; 11].map(|amount| claim(&other, 1, amount));
        assert_eq!(small.iter().position(BudgetPermit::is_waiting), Some(10));
        drop(small);
        let [first, second] = [500, 500].map(|amount| claim(&other, 1, amount));
        assert!(!first.is_waiting() && second.is_waiting());
        drop(first);
        assert!(!second.is_waiting());

        // The amount that the stalled connection returns goes to the connection that holds less.
        let third = claim(&other, 1, 500);
        let _rest = Vec::from_iter(stuck.into_iter().skip(10));
        assert_eq!((third.is_waiting(), budget.used()), (false, 1600));
    }

    #[test]
    fn a_leaking_connection_leaves_capacity_for_others_at_its_address() {
        let budget = FairBudget::new(32_000);
        let leak = |connection| {
            let permits =
                std::iter::repeat_with(|| budget.for_connection(connection).permit(client(1)));
            Vec::from_iter(permits.map_while(|mut permit| permit.resize(100).then_some(permit)))
        };

        assert_eq!([1, 2, 3].map(leak).map(|permits| permits.len()), [160, 10, 10]);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn many_connections_of_an_address_leave_capacity_for_its_renewals_and_for_others() {
        let budget = FairBudget::new(800);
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
        let budget = FairBudget::new(90);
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
        let budget = FairBudget::new(100);
        let mut prng = Prng::new(1);
        let mut permits = Vec::new();
        for _ in 0..2000 {
            let connection = budget.for_connection(prng.below(3));
            permits.push(claim(&connection, prng.below(5) as u8, 1 + prng.below(60) as usize));
            if permits.len() > 20 {
                permits.swap_remove(prng.below(20) as usize);
            }
            let held: usize =
                permits.iter().filter(|it| !it.is_waiting()).map(BudgetPermit::amount).sum();
            assert!(held == budget.used() && held <= 100);
        }
        while let Some(holder) = permits.iter().position(|permit| !permit.is_waiting()) {
            permits.remove(holder);
        }
        assert_eq!((permits.len(), budget.used(), budget.is_contended()), (0, 0, false));
        let accounts = budget.accounts.borrow();
        assert!(accounts.held_by_connection.is_empty() && accounts.positions.is_empty());
    }
}

//! Rebuilds a store from the intact parts of corrupt files.
//!
//! A *gap* is a run of lost log entries, or a lost part of the snapshot. Intact commands may depend
//! on lost ones: on the upgrade to their format, on the grant of their lease, on the permissions of
//! their user, or on a delete that freed space in a quota. The store would reject such commands,
//! and intact data would be dropped. So after the first gap, the salvage supplies or waives
//! whatever a command depends on. It never guesses what a change to users or roles needs, and
//! reports the failed change instead.
//!
//! A salvage needs neither the member's identity nor its vote. It reports the missing entries or
//! versions, but cannot name their keys. `--salvage=all` saves the intact parts of a corrupt
//! snapshot only if that file's header is readable.

use std::collections::BTreeSet;

use super::rebuild::{RebuildError, RebuiltStore};
use crate::proto::etcdserverpb::TxnRequest;
use crate::proto::etcdserverpb::request_op::Request;
use crate::storage::{SalvageFinding, SnapshotPart};
use crate::store::{Store, has_extensions};
use crate::types::{
    AuthChange, ClusterId, Command, Entry, Index, Lease, LeaseCommand, Revision, StoreFormat,
    UserId,
};

/// The time to live that a lease gets if its grant is lost. The lease's holder learns the new value
/// with its next renewal.
const PLACEHOLDER_TTL_S: u64 = 3_600;

/// A store that is being salvaged.
#[derive(Debug)]
pub struct SalvagedStore {
    state: RebuiltStore,
    repairs: SalvageRepairs,
}

/// Tracks what the salvage has substituted for lost data, and what it must report.
#[derive(Debug, Default)]
struct SalvageRepairs {
    /// A log entry or a part of the snapshot has been lost to corruption. Later commands may depend
    /// on it, so from then on they run without permission checks, and missing leases are recreated.
    has_gap: bool,
    /// The store's revision at the first lost log entry. Later revisions may differ from the
    /// original ones, and so may the ids of the key leases that are created at them.
    last_exact_revision: Option<Revision>,
    /// The leases that have existed in the store since the last gap. If one of them is missing now,
    /// an intact entry has ended it, so it must not be recreated.
    known_leases: BTreeSet<i64>,
    /// The leases that the salvage has created because their grants are lost.
    placeholder_leases: Vec<i64>,
    findings: Vec<SalvageFinding>,
}

impl SalvagedStore {
    /// Returns an empty store.
    #[must_use]
    pub fn new(cluster: ClusterId, hash_seed: u64) -> SalvagedStore {
        SalvagedStore {
            state: RebuiltStore::new(cluster, hash_seed),
            repairs: SalvageRepairs::default(),
        }
    }

    /// Adds an intact part of a snapshot.
    pub fn load(&mut self, part: SnapshotPart) {
        if let SnapshotPart::Items(items) = &part {
            let leases = items.iter().map(|item| item.lease);
            self.repairs.known_leases.extend(leases.filter(|id| *id != 0));
        }
        self.state.load(part);
    }

    /// Finishes loading the snapshot. Unless it `is_whole`, recreates the leases that its keys
    /// refer to but that are missing.
    pub fn loaded(&mut self, is_whole: bool) {
        let store = &mut self.state.store;
        store.finish_load();
        if is_whole {
            return;
        }

        let named = std::mem::take(&mut self.repairs.known_leases);
        self.repairs.note_gap(store);
        for id in named {
            if store.leased_keys(id).next().is_some() {
                self.repairs.provide_lease(store, id);
            }
        }
    }

    /// Applies a log entry. There may be a gap between the previous entry and this one.
    ///
    /// # Errors
    /// When the entry is malformed, or was written by a later release.
    pub fn apply(&mut self, entry: &Entry) -> Result<(), RebuildError> {
        let SalvagedStore { state, repairs } = self;
        if entry.index() > state.meta.index.next() {
            repairs.last_exact_revision.get_or_insert(state.store.revision());
            repairs.note_gap(&mut state.store);
        }

        if repairs.has_gap {
            state.apply_with(entry, |store, command| repairs.replay(store, entry.index(), command))
        } else {
            state.apply(entry)
        }
    }

    /// Returns the salvaged store, and the problems to report to the operator: leases that had to
    /// be recreated, and changes to users or roles that could not be applied. The caller reports
    /// the lost log entries and key versions itself.
    #[must_use]
    pub fn finish(self) -> (RebuiltStore, Vec<SalvageFinding>) {
        let SalvagedStore {
            mut state,
            repairs: SalvageRepairs { mut placeholder_leases, mut findings, .. },
        } = self;
        placeholder_leases.retain(|id| state.store.lease(*id).is_some());
        findings.retain(|finding| {
            *finding != SalvageFinding::MissingRootUser || !state.store.auth().is_enabled()
        });
        if !placeholder_leases.is_empty() {
            findings
                .push(SalvageFinding::MissingLeases(placeholder_leases.len(), PLACEHOLDER_TTL_S));
            renew(&mut state.store, placeholder_leases);
        }
        (state, findings)
    }
}

impl SalvageRepairs {
    /// Records that log entries or parts of the snapshot are lost to corruption at this point.
    /// Later commands may depend on the lost data, such as a delete that freed quota, so this
    /// relaxes the store's checks to keep it from rejecting them.
    fn note_gap(&mut self, store: &mut Store) {
        self.has_gap = true;
        self.known_leases = store.lease_ids().collect();
        store.waive_quotas();

        // The lost entries may have included a format upgrade, without which the store ignores
        // commands for leases and users. They may also have included lease renewals. So upgrade the
        // store, and renew its leases.
        store.replay(Command::Upgrade(StoreFormat::AUTOMATIC));
        let replaced = BTreeSet::from_iter(self.placeholder_leases.iter().copied());
        renew(store, self.known_leases.difference(&replaced).copied().collect());
    }

    /// Applies a command of the entry at `index`, after earlier data was lost to corruption. If the
    /// command uses a lease whose grant may be among the lost data, creates that lease first, so
    /// that the store does not reject the command.
    fn replay(&mut self, store: &mut Store, index: Index, command: Command) {
        let command = if let Command::AsUser(_, command) = command { *command } else { command };

        match &command {
            Command::Lease(LeaseCommand::Grant { id, .. }) => _ = self.known_leases.insert(*id),
            Command::Claim(claim) => self.provide_lease(store, claim.lease),
            // The id may have gone to the lease of another key, which a revoke would delete.
            Command::Lease(LeaseCommand::Revoke(id)) if self.is_renumbered(store, *id) => return,
            Command::Txn(txn) => {
                // The extensions prove that the upgrade was finalized, perhaps in a lost entry.
                if store.format() < StoreFormat::EXTENDED_TXNS && has_extensions(txn) {
                    store.replay(Command::Upgrade(StoreFormat::EXTENDED_TXNS));
                }
                self.provide_leases(store, txn);
            }
            _ => {}
        }

        // Run the command as the server, without permission checks. Its user, or the permission
        // that allowed it, may be among the lost data.
        let changes_users = matches!(command, Command::Auth(_));
        let enables =
            matches!(&command, Command::Auth(change) if matches!(**change, AuthChange::Enable(_)));
        let command = command.with_user(UserId::SERVER);
        if !changes_users {
            store.replay(command);
        } else if let Err(cause) = store.apply(&command).result {
            self.findings.push(SalvageFinding::AuthChange(index, cause.to_string()));
            self.findings.extend(enables.then_some(SalvageFinding::MissingRootUser));
        }
    }

    /// Returns whether `id` names a key lease that was created after a lost log entry.
    fn is_renumbered(&self, store: &Store, id: i64) -> bool {
        self.last_exact_revision.is_some_and(|exact| Lease::created_at(id) > Some(exact))
            && store.lease(id).is_some_and(|lease| lease.belongs_to_key())
    }

    /// Creates the leases that the puts of `txn` refer to, if their grants may be lost.
    fn provide_leases(&mut self, store: &mut Store, txn: &TxnRequest) {
        for operation in txn.success.iter().chain(&txn.failure) {
            match &operation.request {
                Some(Request::RequestPut(put)) => self.provide_lease(store, put.lease),
                Some(Request::RequestTxn(nested)) => self.provide_leases(store, nested),
                _ => {}
            }
        }
    }

    /// Creates the lease `id` if its grant may be lost.
    fn provide_lease(&mut self, store: &mut Store, id: i64) {
        // A put with a TTL creates its lease without a grant, so a lease can exist and be unknown.
        if id == 0 || !self.known_leases.insert(id) || store.lease(id).is_some() {
            return;
        }

        // The lease's real time to live is unknown, and may be longer than the placeholder's. So
        // give it unlimited time while the log is replayed. `finish` renews it, which starts its
        // countdown.
        store
            .load_leases(&[Lease { left_ms: Some(u64::MAX), ..Lease::new(id, PLACEHOLDER_TTL_S) }]);
        self.placeholder_leases.push(id);
    }
}

fn renew(store: &mut Store, ids: Vec<i64>) {
    store.replay(Command::Lease(LeaseCommand::Renew(ids)).with_user(UserId::SERVER));
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::proto::etcdserverpb::{AuthUserGrantRoleRequest, PutRequest, RequestOp};
    use crate::proto::mvccpb::KeyValue;
    use crate::types::{AuthUser, EntryBuilder, EntryKind, HistoryStart, SnapshotMeta, Term};

    fn grant(id: i64, ttl_s: u64) -> Command {
        Command::Lease(LeaseCommand::Grant { id, ttl_s })
    }

    fn tick(elapsed_s: u64) -> Command {
        Command::Lease(LeaseCommand::Tick(elapsed_s * 1000))
    }

    fn put(key: &'static str, lease: i64) -> Command {
        txn_of(PutRequest { key: key.into(), lease, ..PutRequest::default() })
    }

    fn put_with_ttl(key: &'static str) -> Command {
        txn_of(PutRequest { key: key.into(), ttl: Some(60), ..PutRequest::default() })
    }

    fn txn_of(put: PutRequest) -> Command {
        let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
        Command::Txn(Box::new(TxnRequest { success, ..TxnRequest::default() }))
    }

    fn add_user(name: &str) -> Command {
        let user = AuthUser { name: name.to_owned(), ..AuthUser::default() };
        Command::Auth(Box::new(AuthChange::AddUser(user)))
    }

    /// Salvages a log with one command in each entry, without the entry at position `lost`.
    fn salvage(log: &[Command], lost: usize) -> (Store, Vec<SalvageFinding>) {
        let mut salvaged = SalvagedStore::new(ClusterId(1), 0);
        for (position, command) in log.iter().enumerate().filter(|(at, _)| *at != lost) {
            let mut builder = EntryBuilder::new(EntryKind::Commands, 0);
            builder.push(command);
            salvaged.apply(&builder.seal(Index(position as u64 + 1), Term(1))).unwrap();
        }
        let (state, findings) = salvaged.finish();
        (state.store, findings)
    }

    #[test]
    fn leases_and_users_outlast_a_lost_upgrade() {
        let log =
            [Command::Upgrade(StoreFormat::LATEST), grant(7, 60), put("a", 7), add_user("alice")];
        let (store, findings) = salvage(&log, 0);
        assert_eq!(store.leased_keys(7).count(), 1);
        assert_eq!(store.lease(7).unwrap().ttl_s, 60);
        assert!(store.auth().user("alice").is_some());
        assert_eq!((store.format(), findings), (StoreFormat::AUTOMATIC, vec![]));
    }

    #[test]
    fn a_key_outlasts_the_lost_grant_of_its_lease_and_still_expires() {
        let day = || tick(86_400);
        let log =
            [Command::Upgrade(StoreFormat::LATEST), grant(7, 999_999), put("a", 7), day(), day()];
        let (mut store, findings) = salvage(&log, 1);
        assert!(store.get(b"a").is_some());
        assert_eq!(findings, [SalvageFinding::MissingLeases(1, PLACEHOLDER_TTL_S)]);

        store.replay(tick(0));
        store.replay(tick(PLACEHOLDER_TTL_S));
        assert!(store.get(b"a").is_none());
    }

    #[test]
    fn a_put_survives_the_lost_delete_that_freed_space_and_a_quota_its_lost_upgrade() {
        let quota =
            Command::Quota(crate::types::PrefixQuota { prefix: "a".into(), limit_bytes: 200 });
        let delete = Command::Delete { key: "a1".into() };
        let log =
            [Command::Upgrade(StoreFormat::LATEST), quota, put("a1", 0), delete, put("a2", 0)];
        for lost in [0, 3] {
            let (store, _) = salvage(&log, lost);
            assert!(store.get(b"a2").is_some() && store.quota(b"a").is_some(), "{lost}");
        }
    }

    #[test]
    fn a_key_outlasts_a_lost_renewal() {
        let renewal = Command::Lease(LeaseCommand::Renew(vec![7]));
        let before = [Command::Upgrade(StoreFormat::LATEST), grant(7, 10), put("a", 7), tick(0)];
        let log = [&before[..], &[tick(8), renewal, tick(1), tick(5)]].concat();
        assert!(salvage(&log, 5).0.get(b"a").is_some());
    }

    #[test]
    fn a_lease_that_ends_in_intact_entries_stays_ended() {
        let revoke = Command::Lease(LeaseCommand::Revoke(7));
        let log =
            [Command::Upgrade(StoreFormat::LATEST), grant(7, 60), put("a", 7), revoke, put("b", 7)];
        for lost in [0, 1, 2] {
            let (store, findings) = salvage(&log, lost);
            assert_eq!((store.len(), store.lease_count(), findings), (0, 0, vec![]), "{lost}");
        }
    }

    #[test]
    fn a_key_with_a_ttl_outlasts_a_lost_upgrade_and_keeps_its_own_lease() {
        let id = Lease::first_id_at(Revision(2));
        let log = [Command::Upgrade(StoreFormat::LATEST), put_with_ttl("a"), put("a", id)];
        let (store, findings) = salvage(&log, 0);
        assert_eq!((store.format(), findings), (StoreFormat::EXTENDED_TXNS, vec![]));
        assert_eq!(store.leased_keys(id).count(), 1);
        assert!(store.lease(id).is_some_and(|lease| lease.belongs_to_key() && lease.ttl_s == 60));
    }

    #[test]
    fn a_revoke_deletes_no_key_that_has_taken_over_the_id_of_a_lost_one() {
        let revoke =
            |revision| Command::Lease(LeaseCommand::Revoke(Lease::first_id_at(Revision(revision))));
        let puts = ["before", "lost", "after"].map(put_with_ttl);
        let log =
            [&[Command::Upgrade(StoreFormat::LATEST)][..], &puts, &[revoke(2), revoke(3)]].concat();
        let (store, _) = salvage(&log, 2);
        assert!(store.len() == 1 && store.get(b"after").is_some());
    }

    #[test]
    fn a_change_of_a_lost_user_is_reported() {
        let grant = AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
        let [grant, enable] = [AuthChange::GrantRole(grant), AuthChange::Enable(Bytes::new())]
            .map(|change| Command::Auth(Box::new(change)));
        let (_, findings) =
            salvage(&[Command::Upgrade(StoreFormat::LATEST), add_user("root"), grant, enable], 1);
        let [
            SalvageFinding::AuthChange(Index(3), _),
            SalvageFinding::AuthChange(Index(4), _),
            SalvageFinding::MissingRootUser,
        ] = findings[..]
        else {
            panic!("{findings:?}");
        };
    }

    #[test]
    fn keys_of_a_snapshot_without_its_leases_get_new_ones() {
        let compacted = Some(HistoryStart { format: StoreFormat::LATEST, revision: Revision(2) });
        let meta = SnapshotMeta { revision: Revision(2), ..SnapshotMeta::default() };
        let item = KeyValue {
            key: "a".into(),
            create_revision: 2,
            mod_revision: 2,
            version: 1,
            lease: 7,
            ..KeyValue::default()
        };

        for (is_whole, leases) in [(true, 0), (false, 1)] {
            let mut salvaged = SalvagedStore::new(ClusterId(1), 0);
            let cluster = ClusterId(1);
            let meta = meta.clone();
            salvaged.load(SnapshotPart::Header { cluster, meta, compacted, keys: 1 });
            salvaged.load(SnapshotPart::Items(vec![item.clone()]));
            salvaged.loaded(is_whole);
            let (state, findings) = salvaged.finish();
            assert_eq!((state.store.lease_count(), findings.len()), (leases, leases));
        }
    }
}

//! The reference model of lock claims. A claim records which `Lock` and `Campaign` calls asked for
//! a lock's key, so that the key is deleted only when the last of those calls is withdrawn.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::StoreModel;
use mokv::proto::etcdserverpb::TxnRequest;
use mokv::proto::etcdserverpb::request_op::Request;
use mokv::store::{CommandEffect, StoreError};
use mokv::types::{ClaimWithdrawal, LockClaim};

#[derive(Clone, Debug, Default)]
pub(super) struct ClaimModel {
    epoch: u64,
    by_key: BTreeMap<Bytes, BTreeSet<u64>>,
}

impl ClaimModel {
    pub(super) fn clear(&mut self, key: &Bytes) {
        self.by_key.remove(key);
    }

    /// Drops the claims on all keys that `txn` may put, in either branch.
    pub(super) fn clear_for_txn(&mut self, txn: &TxnRequest) {
        for operation in txn.success.iter().chain(&txn.failure) {
            if let Some(Request::RequestPut(put)) = &operation.request {
                self.clear(&put.key);
            }
        }
    }
}

impl StoreModel {
    pub(super) fn claim(&mut self, claim: &LockClaim) -> Result<CommandEffect, StoreError> {
        if claim.epoch < self.claims.epoch {
            return Ok(CommandEffect::Unchanged);
        }
        let before = match self.get(&claim.key, i64::MAX) {
            Some(_) => self.claims.by_key.get(&claim.key).cloned(),
            None => Some(BTreeSet::new()),
        };
        let response = self.txn(&claim.txn())?;
        self.claims.clear(&claim.key);
        if let Some(mut ids) = before
            && claim.granted.is_none_or(|granted| !ids.contains(&granted))
        {
            ids.insert(claim.id);
            self.claims.by_key.insert(claim.key.clone(), ids);
        }
        Ok(CommandEffect::Txn(Box::new(response)))
    }

    pub(super) fn withdraw(
        &mut self,
        ClaimWithdrawal { key, id, min_epoch }: &ClaimWithdrawal,
    ) -> CommandEffect {
        self.claims.epoch = self.claims.epoch.max(*min_epoch);
        let is_last =
            self.claims.by_key.get_mut(key).is_some_and(|ids| ids.remove(id) && ids.is_empty());
        self.withdrawn.extend(self.get(key, i64::MAX).map(|version| (version.clone(), is_last)));
        if !is_last {
            return CommandEffect::Unchanged;
        }
        self.revision += 1;
        self.delete(key);
        CommandEffect::Changed
    }
}

//! Runs the steps of a start in order, and queries other servers where a step depends on their
//! response.
//!
//! The queries travel as *push-pulls*: single request-response exchanges on the peer port, which
//! need no common cluster. They go to the *seeds*, the configured addresses of other servers, and
//! to known members.
//!
//! A *forced recovery* makes a new cluster from this member alone. A server with corrupt data asks
//! to *heal*: to rejoin under a new id, and copy the data again.

use bytes::Bytes;

use super::address::LocalIpLookup;
use super::decision::StartDecision;
use super::directory::files::{DataDirFiles, DurableFileOps, EtcdMember, FolderDisk};
use super::directory::layout;
use super::directory::switch;
use super::error::StartError;
use super::force_check::ForceCheck;
use super::healing::HealRequester;
use super::replica_start::{ReplicaStart, StartEvent};
use super::restore_listener::RestorePeerListener;
use super::steps::StartStepExecutor;
use super::table::{LegacyConversion, StartOptions, StartStep};
use crate::replica::lifecycle::membership::recovery::RECOVERY_POLL_MS;
use crate::replica::seeds::ResolvedSeeds;
use crate::storage::read_metadata;
use crate::types::{
    ClusterMember, DiscoveryReply, DiscoveryRequest, LifecycleState, NodeId, ServerDescription,
};

/// The state machine for one start of a server.
///
/// The driver calls [`advance`](StartSequence::advance). While that returns `None`, the driver
/// resolves the seeds and the [additional addresses](StartSequence::extra_addrs), sends the
/// [requests](StartSequence::requests) as push-pulls, and calls again after
/// [`INTERVAL_MS`](StartSequence::INTERVAL_MS).
#[derive(Debug)]
pub struct StartSequence {
    steps: StartStepExecutor,
    /// The first startup step, if the caller has already read the data directory and chosen it.
    /// Using it avoids reading the directory and the log a second time.
    first_decision: Option<Box<StartDecision>>,
    query: Option<StartupQuery>,
    /// A server that was restored from a backup and has no seeds first listens for other servers
    /// with the same backup. This is set once it has done so, so that it does not listen again
    /// before it creates its cluster.
    has_listened: bool,
}

/// An exchange with other servers that must end before the start can continue.
#[derive(Debug)]
enum StartupQuery {
    /// Checks that the old cluster no longer works, before a forced recovery.
    ForcedRecovery(Box<ForceCheck>),
    /// Listens for other servers with the same backup, before a restored server bootstraps alone.
    RestorePeers(Box<RestorePeerListener>),
    /// Asks for permission to heal. The error is returned if that is not granted.
    Heal(Box<HealRequester>, StartError),
    /// Asks whether the other members have migrated from etcd without this etcd member, and have
    /// reserved its id. The other fields are this server's peer address, the deadline once the
    /// first requests are sent, and the error to return after the deadline.
    ReservedEntry(EtcdMember, String, Option<u64>, StartError),
}

impl StartSequence {
    /// The pause between two rounds of requests.
    pub const INTERVAL_MS: u64 = 250;

    /// Begins a start. New ids derive from `seed`, and the revision of a forced cluster from the
    /// wall clock `unix_ms`.
    #[must_use]
    pub fn new(options: StartOptions, seed: u64, unix_ms: u64) -> StartSequence {
        let steps = StartStepExecutor::new(options, seed, unix_ms);
        StartSequence { steps, first_decision: None, query: None, has_listened: false }
    }

    /// Uses `decision`, which the caller has already derived from the data directory, as the first
    /// startup step. That avoids reading the directory and the log twice. The decision must have
    /// been made with the same options, and the directory must not have changed since.
    #[must_use]
    pub fn with_decision(self, decision: StartDecision) -> StartSequence {
        StartSequence { first_decision: Some(decision.into()), ..self }
    }

    /// Executes steps until the replica can run. Returns `None` while the start waits for other
    /// servers.
    ///
    /// # Errors
    /// When the server must not start, or the directory cannot be read or written.
    pub fn advance(
        &mut self,
        files: &mut impl DataDirFiles,
        lookup: LocalIpLookup<'_>,
        now_ms: u64,
    ) -> Result<Option<ReplicaStart>, StartError> {
        self.run(files, lookup, now_ms).or_else(|start_error| {
            let Some(order) = self.steps.options.recovery.take() else {
                return Err(self.steps.mark_force_spent(files, start_error)?);
            };

            // `mokv recover` has failed, so the next call starts the member in its old cluster.
            // Also disable `force-new-cluster`, which must not do what the command's checks have
            // rejected.
            self.steps.order = Some((order, start_error.to_string()));
            self.steps.has_forced = true;
            Ok(None)
        })
    }

    /// Acts on the result of the current query to other servers, if it has one. Otherwise leaves
    /// the query running.
    fn finish_query(
        &mut self,
        files: &mut impl DataDirFiles,
        now_ms: u64,
    ) -> Result<(), StartError> {
        match self.query.take() {
            None => switch::sync_all_dirs(files)?,
            Some(StartupQuery::ForcedRecovery(check)) if check.is_decided() => {
                self.steps.force(files, &check)?
            }
            Some(StartupQuery::ForcedRecovery(mut check)) => {
                check.evaluate(now_ms)?;
                self.query = Some(StartupQuery::ForcedRecovery(check));
            }
            Some(StartupQuery::Heal(requester, start_error)) => match requester.outcome(now_ms) {
                None => self.query = Some(StartupQuery::Heal(requester, start_error)),
                Some(Ok(identity)) => self.steps.heal(files, identity, requester.members())?,
                Some(Err(reason)) => {
                    self.steps.events.push_back(StartEvent::CannotHeal(reason));
                    return Err(start_error);
                }
            },
            Some(StartupQuery::ReservedEntry(member, ..))
                if self.steps.new_identity.cluster.is_some() =>
            {
                self.steps.seeds.extend(member.others);
                self.steps.join_migrated_cluster(files)?;
            }
            Some(StartupQuery::ReservedEntry(.., Some(end_ms), start_error))
                if now_ms >= end_ms =>
            {
                return Err(start_error);
            }
            Some(StartupQuery::RestorePeers(listening)) if listening.is_over(now_ms) => {
                self.has_listened = true;
                self.steps.options.has_others |= listening.peer.is_some();
                self.steps.seeds.extend(listening.peer);
            }
            query @ Some(StartupQuery::ReservedEntry(..) | StartupQuery::RestorePeers(_)) => {
                self.query = query
            }
        }
        Ok(())
    }

    /// Reads the directory and executes the next step, until the replica can run or a step has to
    /// query other servers. Returns `None` in the second case.
    fn run(
        &mut self,
        files: &mut impl DataDirFiles,
        lookup: LocalIpLookup<'_>,
        now_ms: u64,
    ) -> Result<Option<ReplicaStart>, StartError> {
        self.finish_query(files, now_ms)?;

        while self.query.is_none() {
            let mut options = self.steps.options.clone();
            options.settings.force_new_cluster &= !self.steps.has_forced;
            let decision = match self.first_decision.take() {
                Some(first) => *first,
                None => StartDecision::read(files, &options, lookup)?,
            };

            let StartDecision { state, advertised, .. } = &decision;
            match decision.step.clone() {
                StartStep::FinishQuarantine(member_dir, path) => {
                    switch::finish_quarantine(files, member_dir, &path)?
                }
                StartStep::DropStaged(member_dir) => {
                    files.remove_if_exists(&member_dir.path(layout::STAGED))?
                }
                StartStep::Switch(member_dir) => {
                    let quarantine = switch::switch(files, member_dir)?;
                    self.steps.events.extend(quarantine.map(StartEvent::Quarantined));
                }
                StartStep::Import => self.steps.import(files, state, advertised)?,
                StartStep::AskToJoinMigrated(start_error) => {
                    let member = state.etcd_member.clone().expect("etcd has run here");
                    self.query = Some(StartupQuery::ReservedEntry(
                        member,
                        advertised.addr.clone(),
                        None,
                        start_error,
                    ));
                }
                StartStep::Convert(LegacyConversion::IgnoreRestore) => {
                    files.create_marker(layout::LEGACY_RESTORE_IMPORTED)?;
                    self.steps.events.push_back(StartEvent::RestoreIgnored);
                }
                StartStep::Convert(LegacyConversion::FinishForce) => {
                    self.steps.finish_legacy_force(files, state, advertised)?
                }
                StartStep::Force => match ForceCheck::new(files, decision, &self.steps.options)? {
                    Some(check) => self.query = Some(StartupQuery::ForcedRecovery(check.into())),
                    None => {
                        // A forced recovery was requested, but the server belongs to no cluster.
                        // Drop the request, and continue with a normal start.
                        self.steps.has_forced = true;
                        self.steps.options.recovery = None;
                    }
                },
                StartStep::Adopt => match self.steps.options.restore_without_peers(state) {
                    Some(copy) if !self.has_listened => {
                        let node = self.steps.new_identity.node;
                        let own = self.steps.options.describe(node, &advertised.addr);
                        let listener = RestorePeerListener::new(&own, copy, now_ms);
                        self.query = Some(StartupQuery::RestorePeers(listener.into()));
                    }
                    _ => self.steps.adopt(files, decision.state)?,
                },
                StartStep::Open => return self.open(files, decision),
                StartStep::Fail(start_error) => return Err(start_error),
            }
        }
        Ok(None)
    }

    /// Returns the next event to log.
    pub fn next_event(&mut self) -> Option<StartEvent> {
        self.steps.events.pop_front()
    }

    /// Returns the node id that this server uses in its requests during the start.
    #[must_use]
    pub fn requester_id(&self) -> NodeId {
        self.steps.new_identity.node
    }

    /// Returns `host:port` of the servers to query in addition to the seeds.
    #[must_use]
    pub fn extra_addrs(&self) -> Vec<String> {
        match &self.query {
            Some(StartupQuery::ForcedRecovery(check)) => check.members.clone(),
            Some(StartupQuery::Heal(requester, _)) => requester.members(),
            Some(StartupQuery::ReservedEntry(member, ..)) => member.others.clone(),
            Some(StartupQuery::RestorePeers(_)) | None => Vec::new(),
        }
    }

    /// Returns the requests to send as push-pulls, given the resolved addresses of the seeds and of
    /// [`extra_addrs`](StartSequence::extra_addrs).
    pub fn requests(&mut self, resolved: &ResolvedSeeds, now_ms: u64) -> Vec<(String, Bytes)> {
        match &mut self.query {
            Some(StartupQuery::ForcedRecovery(check)) => check.requests(resolved, now_ms),
            Some(StartupQuery::Heal(requester, _)) => requester.requests(resolved, now_ms),
            Some(StartupQuery::ReservedEntry(member, addr, end_ms, _)) => {
                end_ms.get_or_insert(now_ms + 3 * RECOVERY_POLL_MS);
                let unnamed = ClusterMember { peer_addr: addr.clone(), ..ClusterMember::default() };
                let own = ServerDescription::new(self.steps.new_identity.node, unnamed)
                    .in_state(LifecycleState::MissedFreeze(member.id));
                let request = DiscoveryRequest::from(own).into_bytes();
                resolved.addrs().into_iter().map(|addr| (addr.clone(), request.clone())).collect()
            }
            Some(StartupQuery::RestorePeers(_)) | None => Vec::new(),
        }
    }

    /// Handles the response of the server at `from`. `None` means that the request failed.
    pub fn handle_response(&mut self, from: &str, reply: Option<Bytes>, now_ms: u64) {
        match &mut self.query {
            Some(StartupQuery::ForcedRecovery(check)) => {
                if let Some(reply) = reply.and_then(|bytes| DiscoveryReply::from_bytes(&bytes)) {
                    check.handle_response(&reply);
                }
            }
            Some(StartupQuery::Heal(requester, _)) => {
                requester.handle_response(from, reply, now_ms)
            }
            Some(StartupQuery::ReservedEntry(member, _, end_ms, _)) => {
                // This server is asking whether its etcd peers have migrated without it. The
                // initial deadline is long, in case the network is only slow. Once any request has
                // been answered or has failed, shorten it.
                *end_ms = (*end_ms).min(Some(now_ms + RECOVERY_POLL_MS));
                if let Some(reply) = reply.and_then(|bytes| DiscoveryReply::from_bytes(&bytes))
                    && reply.reserved_id == Some(member.id)
                {
                    self.steps.new_identity.cluster = reply.from.cluster();
                }
            }
            Some(StartupQuery::RestorePeers(_)) | None => {}
        }
    }

    /// Handles a push-pull request from another server. Returns the response, if there is one to
    /// send.
    pub fn handle_request(&mut self, request: &[u8]) -> Option<Bytes> {
        let request = DiscoveryRequest::from_bytes(request);
        match self.query.as_mut()? {
            StartupQuery::ForcedRecovery(check) => return Some(check.handle_request(&request?)),
            StartupQuery::ReservedEntry(member, ..) => member.record_requester(request?.from),
            StartupQuery::RestorePeers(listening) => {
                return Some(listening.handle_request(request?));
            }
            StartupQuery::Heal(requester, _) => requester.confirm_address(),
        }
        None
    }

    /// Once a forced recovery is decided, returns the response to send to every
    /// [`DiscoveryRequest`] until the replica runs. The driver needs it in advance, because the
    /// next call of [`advance`](StartSequence::advance) may block for minutes.
    #[must_use]
    pub fn fixed_response(&self) -> Option<Bytes> {
        let Some(StartupQuery::ForcedRecovery(check)) = &self.query else { return None };
        check.is_decided().then(|| check.reply())
    }

    /// Records the sender of a gossip packet, which a server with corrupt data can ask for
    /// permission to heal.
    pub fn record_gossip_sender(&mut self, addr: String) {
        if let Some(StartupQuery::Heal(requester, _)) = &mut self.query {
            requester.record_gossip_sender(addr);
        }
    }

    /// Prepares the replica from the recovered data. If the data is corrupt, starts asking for
    /// permission to heal instead.
    fn open(
        &mut self,
        files: &mut impl DataDirFiles,
        decision: StartDecision,
    ) -> Result<Option<ReplicaStart>, StartError> {
        let StartDecision { state, advertised, copy_status, log, .. } = decision;
        let member_dir = state.member_dir;
        let (start_error, finding) = match (self.steps.options.corruption.take(), log) {
            (Some(finding), _) => (StartError::corrupt(&finding, member_dir), finding),
            (None, Ok(recovered_log)) => {
                return self
                    .steps
                    .prepare_replica(files, state, advertised, copy_status, recovered_log)
                    .map(Some);
            }
            (None, Err(error)) if !error.is_corruption() => {
                return Err(StartError::from_recovery_error(&error, member_dir));
            }
            (None, Err(error)) => {
                (StartError::from_recovery_error(&error, member_dir), error.without_advice())
            }
        };
        if self.steps.options.settings.heal_timeout_ms == 0 {
            return Err(start_error);
        }

        self.steps.events.push_back(StartEvent::Corrupt(finding));
        let disk = FolderDisk(&*files, member_dir.relative_path());
        let remains = read_metadata(&disk)
            .map_err(|error| StartError::from_recovery_error(&error, member_dir))?;
        let requester = HealRequester::new(
            self.steps.new_identity.node,
            &self.steps.options,
            &advertised,
            copy_status,
            remains,
            files.free_bytes(),
        );
        self.query = Some(StartupQuery::Heal(requester.into(), start_error));
        Ok(None)
    }
}

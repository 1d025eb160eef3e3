//! Implements `mokv recover --rejoin`, which prepares a fenced or stopped member to join the
//! cluster that has replaced its own, the *successor*. The command checks that the successor has a
//! leader, and then *quarantines* the member's old files: it moves them to a separate folder.
//!
//! A member is *fenced* once it has detected that a forced recovery has replaced its cluster. It
//! then stops at each start.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;

use crate::replica::lifecycle::startup::{
    self, DataDirFiles, MemberDir, RejoiningMember, StartSequence, find_member_dir,
};
use crate::rpc::peer::{PeerConfig, PeerEvents, PeerTransport};
use crate::runtime::{self, AsyncTimer, IoBackend, private, wait};
use crate::server::data_dir::{LOCK_FILE, StdFiles, lock_to_read};
use crate::server::error::{ServeError, cannot_open};
use crate::server::host::machine::random_u64;
use crate::server::names;
use crate::server::retry::retry;
use crate::server::settings::ServerSettings;
use crate::types::{NodeId, ServerDescription};

/// How long `mokv recover --rejoin` waits for the lock of the data directory. A member whose
/// cluster was replaced runs for some seconds before it detects that and exits. A supervisor may
/// keep restarting it, so the lock may be free only between two runs.
const LOCK_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait for a response from a member of the new cluster.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of `mokv recover --rejoin`. That command moves a member's old data aside, so that its
/// next start joins the cluster that a forced recovery has created in place of its own.
#[derive(Debug)]
pub struct RejoinOutcome {
    /// The `host:port` at which a member of the new cluster has responded. `None` if an earlier run
    /// of the command already found that cluster, so that this run did not search.
    pub seed: Option<String>,
    /// The folder to which this run has moved the old files.
    pub quarantine: Option<PathBuf>,
    /// True if the member runs with etcd's flags, or its data directory has etcd's layout. The
    /// operator must then add it to the new cluster with `member add`.
    pub is_managed: bool,
}

/// Quarantines the files of a stopped member, if the cluster that has replaced its own has a
/// leader.
///
/// # Errors
/// When the member's server is running, no such cluster responds, or the directory cannot be
/// written.
pub fn rejoin(settings: &ServerSettings, is_dry_run: bool) -> Result<RejoinOutcome, ServeError> {
    let dir = &settings.data_dir;
    let mut files = StdFiles::new(settings);
    let member_dir = find_member_dir(&files, MemberDir::DataDir).map_err(cannot_open)?;
    let path = files.path(member_dir.relative_path());
    let _lock = retry(LOCK_TIMEOUT, || lock_to_read(dir)).map_err(|error| {
        format!("{}; only a member that is fenced or stopped can rejoin", error.problem)
    })?;

    let former = RejoiningMember::read(&files).map_err(|start_error| start_error.to_string())?;
    let successor = former.as_ref().map(|former| find_successor(former, settings)).transpose()?;
    let rejoined = RejoinOutcome {
        seed: successor.map(|server| server.peer_addr),
        quarantine: None,
        is_managed: settings.member.is_managed || member_dir == MemberDir::EtcdSubdir,
    };
    if is_dry_run {
        return Ok(rejoined);
    }

    // If root runs this command, the files that it creates must be given to the server's user. Find
    // that user from the owner of the lock file, because the directory of a mounted volume often
    // belongs to root.
    let owner = path.join(LOCK_FILE).metadata().or_else(|_| path.metadata())?;
    let quarantine = match former {
        Some(former) => former.move_to_quarantine(&mut files).map(Some),
        None => RejoiningMember::finish(&mut files).map(|()| None),
    };
    let names = files
        .list(member_dir.relative_path())?
        .into_iter()
        .filter(|name| startup::is_own_file(name));
    private::chown_like(&owner, names.map(|name| path.join(name)))?;
    Ok(RejoinOutcome {
        quarantine: quarantine?.map(|quarantine| files.path(&quarantine)),
        ..rejoined
    })
}

/// Finds a server whose cluster has a leader, and was created by a forced recovery to replace the
/// cluster of the member `former`. Queries the configured seeds and that member's old peers,
/// without listening on a port.
fn find_successor(
    former: &RejoiningMember,
    settings: &ServerSettings,
) -> Result<ServerDescription, ServeError> {
    let peers = [&settings.member.start_join_addrs[..], &former.peers].concat();
    let (seeds, _) = names::resolve_seeds(&peers, &BTreeSet::new());
    let tls = settings.network.start_tls()?.peers;
    if let Some(tls) = &tls {
        tls.set_members(peers.clone());
    }
    let node = NodeId(random_u64().max(1));
    let config = PeerConfig {
        listeners: Vec::new(),
        host: Default::default(),
        node,
        seed: random_u64(),
        tls,
        tunnel_from: None,
    };

    runtime::block_on(IoBackend::Epoll, async {
        let replies = Rc::new(PushPullReplies::default());
        let transport = PeerTransport::start(config, Rc::clone(&replies) as _)?;
        let ask = async {
            let mut idle = Vec::from_iter(seeds.addrs().into_iter().cloned());
            loop {
                idle.drain(..).for_each(|addr| transport.push_pull(addr, former.request()));
                AsyncTimer::new(Duration::from_millis(StartSequence::INTERVAL_MS)).await;
                for (addr, reply) in replies.0.take() {
                    match reply.and_then(|bytes| former.successor_in(&bytes)) {
                        Some(successor) => return successor,
                        None => idle.push(addr),
                    }
                }
            }
        };
        let successor = wait::within(RESPONSE_TIMEOUT, ask).await;
        transport.shutdown().await;

        Ok(successor.ok_or_else(|| {
            format!(
                "no cluster that has replaced this member's answers with a leader at {}, so nothing was changed. If the \
                 recovered member has another address, add that to {}. With TLS, give this member's settings, such as \
                 its --config-file. If no survivor is recovered yet, or that one is lost too, see docs/lost-majority.md",
                Vec::from_iter(BTreeSet::from_iter(peers)).join(", "),
                settings.member.flag_names.seeds
            )
        })?)
    })?
}

/// The results of completed push-pull exchanges (one request and its reply on the peer port): each
/// peer's address with its reply, or with `None` after a failure.
#[derive(Default)]
struct PushPullReplies(RefCell<Vec<(String, Option<Bytes>)>>);

impl PeerEvents for PushPullReplies {
    fn push_pull_request(&self, _: &str, _: Bytes) -> Option<Bytes> {
        None
    }

    fn push_pull_reply(&self, to: &str, result: Result<Bytes, String>) {
        self.0.borrow_mut().push((to.to_owned(), result.ok()));
    }
}

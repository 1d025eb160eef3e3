//! Tracks the cluster's members and the connections to them, and chooses the member for each
//! attempt of a call.
//!
//! The *seeds* are the endpoints that the program has passed to the client. All other addresses are
//! discovered from the cluster, and are used only after the server there has reported the same
//! cluster id.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::Instant;

use crate::connection::{ClusterIdentity, MemberConnection, TlsSource};
use crate::failure::{CallKind, Error};
use crate::options::Options;
use crate::pipeline::PipelineSet;
use crate::proto::api::Server;

/// For this long after its connection has failed, a member is tried last, so that calls do not keep
/// waiting for a dead member.
const COOL_DOWN: Duration = Duration::from_secs(1);
/// The age at which the list of members is requested again.
pub(crate) const MEMBER_REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// The addresses, connections and recent failures, shared by all clones of a client.
#[derive(Debug)]
pub(crate) struct MemberPool {
    seeds: Vec<String>,
    options: Options,
    pub(crate) tls: Option<TlsSource>,
    state: Mutex<MemberPoolState>,
}

#[derive(Debug, Default)]
struct MemberPoolState {
    /// The id of the cluster to which the client is bound: that of the first seed that responded.
    /// Only [`MemberPool::end_cluster_poll`] switches to another cluster.
    cluster: Option<String>,
    /// True while a background task requests the cluster id at all known addresses.
    is_polling_clusters: bool,
    /// The leader's address in the last response to `GetServers`.
    leader: Option<String>,
    /// The other voters' addresses.
    followers: Vec<String>,
    /// True if the seeds are non-voters. Reads then prefer the seeds, because the voters may be far
    /// away.
    prefers_seeds: bool,
    /// The connection to each address in use. A refresh of the member list drops those that are
    /// neither seeds nor members.
    connections: BTreeMap<String, MemberConnection>,
    /// True if discovered addresses may need a check of their cluster id: the member list was
    /// updated, or a connection has failed, since the last [`MemberPool::claim_unverified`].
    is_verification_due: bool,
    /// The addresses whose cluster id is being requested in the background.
    verifying: BTreeSet<String>,
    /// Addresses whose connection failed, and when each becomes an ordinary candidate again.
    cool_downs: BTreeMap<String, Instant>,
    /// The number of choices so far. It is the offset for the round robin over the addresses.
    rotation: usize,
    /// The time of the last request for the member list.
    members_requested_at: Option<Instant>,
}

impl MemberPool {
    /// Creates a pool that knows only the given addresses, `host:port` each.
    pub(crate) fn new(endpoints: Vec<String>, options: Options) -> Result<MemberPool, Error> {
        // This check comes first because the other errors quote an endpoint. If a list was split at
        // a comma within a password, an endpoint without the `@` holds a part of that password.
        endpoints.iter().try_for_each(|endpoint| reject_userinfo(endpoint))?;
        let seeds: Vec<String> =
            endpoints.iter().map(|text| normalize(text)).collect::<Result<_, _>>()?;
        if seeds.is_empty() {
            return Err(Error::Invalid { message: "no endpoint was given".to_owned() });
        }
        let is_https = |endpoint: &String| endpoint.trim().starts_with("https://");
        if options.tls.is_none() && endpoints.iter().any(is_https) {
            let message = "an endpoint with https:// needs a CA certificate; give one (--cacert)";
            return Err(Error::Invalid { message: message.to_owned() });
        }
        Ok(MemberPool { seeds, options: options.checked()?, tls: None, state: Mutex::default() })
    }

    /// Returns the addresses that the client was given.
    pub(crate) fn seeds(&self) -> &[String] {
        &self.seeds
    }

    /// Returns the options of the client.
    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    /// Returns the address for the next attempt, and advances the round robin. `failed` is the
    /// address of the previous attempt, which is avoided.
    pub(crate) fn choose(&self, kind: CallKind, failed: Option<&str>) -> String {
        self.best(kind, failed, 1)
    }

    /// Returns an address as `choose` does, but does not advance the round robin. Otherwise a
    /// refresh between two retries would make the retries skip members.
    pub(crate) fn peek(&self, kind: CallKind, failed: Option<&str>) -> String {
        self.best(kind, failed, 0)
    }

    fn best(&self, kind: CallKind, failed: Option<&str>, rotation_step: usize) -> String {
        let mut state = self.lock();
        state.cool_downs.retain(|_, until| *until > Instant::now());
        let best = state.best(kind, failed, &self.seeds).clone();
        state.rotation = state.rotation.wrapping_add(rotation_step);
        best
    }

    /// Chooses the member for the first attempt of a call. Returns the pipelines of its connection,
    /// and whether a background verification or refresh of the members is due.
    ///
    /// Returns `None` unless the member runs mökv, and has an open connection that is verified to
    /// belong to this client's cluster.
    pub(crate) fn choose_pipelines(
        &self,
        kind: CallKind,
        now: Instant,
    ) -> Option<(Arc<PipelineSet>, bool)> {
        let mut state = self.lock();
        state.cool_downs.retain(|_, until| *until > now);
        let connection = state.connections.get(state.best(kind, None, &self.seeds))?;
        if connection.is_closed()
            || connection.cluster()?.is_empty()
            || !state.is_of_cluster(connection)
        {
            return None;
        }
        let pipelines = Arc::clone(&connection.pipelines);
        state.rotation = state.rotation.wrapping_add(1);
        Some((pipelines, state.is_verification_due || self.options.discover && state.is_stale(now)))
    }

    /// Returns each known address once, in the order of preference for a read.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let state = self.lock();
        let mut seen = BTreeSet::new();
        state
            .candidates(CallKind::Read, &self.seeds)
            .filter(|addr| seen.insert(*addr))
            .cloned()
            .collect()
    }

    /// Returns the connection to `addr`. Replaces one that is closed.
    pub(crate) fn connection(&self, addr: &str) -> Result<MemberConnection, Error> {
        let mut state = self.lock();
        let addr: Cow<'_, str> = if state.connections.contains_key(addr) {
            addr.into()
        } else {
            normalize(addr)?.into()
        };
        if let Some(connection) =
            state.connections.get(&*addr).filter(|existing| !existing.is_closed())
        {
            return Ok(connection.clone());
        }
        let connection = MemberConnection::new(&addr, &self.options, self.tls.as_ref())?;
        state.connections.insert(addr.into_owned(), connection.clone());
        Ok(connection)
    }

    /// Returns whether the connection to `addr` belongs to this client's cluster, and drops it if
    /// not. The first seed that responds determines that cluster.
    pub(crate) fn admit(&self, addr: &str, connection: &MemberConnection) -> bool {
        let mut state = self.lock();
        let is_seed = self.seeds.iter().any(|seed| seed == addr);
        if is_seed && state.cluster.as_deref().is_none_or(str::is_empty) {
            state.cluster = connection.cluster().map(str::to_owned);
            return true;
        }
        // A proxy may hide the cluster id, so a seed with an empty id is accepted.
        let is_admitted =
            state.is_of_cluster(connection) || is_seed && connection.cluster() == Some("");
        if !is_admitted {
            state.connections.remove(addr);
        }
        is_admitted
    }

    /// Begins a poll of the cluster ids at all known addresses, and returns those addresses.
    /// Returns `None` if a poll is already running. The caller must then call
    /// [`MemberPool::end_cluster_poll`].
    pub(crate) fn claim_cluster_poll(&self) -> Option<BTreeSet<String>> {
        let mut state = self.lock();
        let is_claimed = std::mem::replace(&mut state.is_polling_clusters, true);
        (!is_claimed).then(|| state.candidates(CallKind::Read, &self.seeds).cloned().collect())
    }

    /// Ends a poll of cluster ids, and switches to another cluster if no address belongs to the
    /// current one any more. `clusters` has the identity that each address reported.
    ///
    /// An unrelated cluster may have taken over one address during an outage, so all seeds must
    /// report the new cluster. The exception is a recovery from a lost majority, after which most
    /// seeds never respond again: one seed is enough if its cluster lists the current one as a
    /// former id.
    pub(crate) fn end_cluster_poll(&self, clusters: &BTreeMap<String, ClusterIdentity>) {
        let mut state = self.lock();
        state.is_polling_clusters = false;
        let is_current = |id: &String| state.cluster.as_ref() == Some(id);
        if clusters.values().any(|cluster| is_current(&cluster.id)) {
            return;
        }

        let at_seeds = Vec::from_iter(self.seeds.iter().filter_map(|seed| clusters.get(seed)));
        let is_proven = at_seeds.len() == self.seeds.len()
            || at_seeds.iter().any(|cluster| cluster.former_ids.iter().any(is_current));
        if is_proven && at_seeds.iter().all(|cluster| cluster.id == at_seeds[0].id) {
            *state = MemberPoolState {
                cluster: Some(at_seeds[0].id.clone()),
                ..MemberPoolState::default()
            };
        }
    }

    /// Returns the discovered voters whose cluster id is not verified yet, and marks them as being
    /// verified. The caller must request their ids, and then call [`MemberPool::end_verification`]
    /// for each.
    pub(crate) fn claim_unverified(&self) -> Vec<String> {
        let mut state = self.lock();
        if !std::mem::take(&mut state.is_verification_due) {
            return Vec::new();
        }
        let mut addrs: Vec<String> = state.leader.iter().chain(&state.followers).cloned().collect();
        addrs.retain(|addr| {
            !self.seeds.contains(addr)
                && !state.is_verified(addr)
                && state.verifying.insert(addr.clone())
        });
        addrs
    }

    /// Ends the verification of `addr`, and drops its connection unless it belongs to this client's
    /// cluster. A real member may take over the address later, and then needs a new connection.
    pub(crate) fn end_verification(&self, addr: &str) {
        let mut state = self.lock();
        state.verifying.remove(addr);
        if !state.is_verified(addr) {
            state.connections.remove(addr);
        }
    }

    /// Stores the member list that the server at `from` has returned. Ignores the list if it comes
    /// from another `cluster`, or has no valid address.
    pub(crate) fn update_members(
        &self,
        from: &str,
        cluster: &str,
        servers: &[Server],
        non_voters: &[Server],
    ) {
        // Keep calling a sole member at the address where it responded. It may run on a copy of
        // another server's data directory, and then has the same ids and advertises the original's
        // address.
        let servers = match servers {
            [sole] if self.may_be_at(sole, from) => {
                &[Server { rpc_addr: from.to_owned(), ..sole.clone() }]
            }
            _ => servers,
        };

        let usable = |server: &&Server| normalize(&server.rpc_addr).is_ok();
        let servers: Vec<&Server> = servers.iter().filter(usable).collect();
        if servers.is_empty() || !self.options.discover {
            return;
        }

        let mut state = self.lock();
        if state.cluster.get_or_insert_with(|| cluster.to_owned()) != cluster {
            return;
        }

        state.members_requested_at = Some(Instant::now());
        state.is_verification_due = true;
        state.leader = servers.iter().find(|s| s.is_leader).map(|s| s.rpc_addr.clone());
        state.followers = servers
            .iter()
            .filter(|server| server.is_voter && !server.is_leader)
            .map(|server| server.rpc_addr.clone())
            .collect();

        // Detect whether the program was pointed at non-voters. A non-voter appears in `servers`
        // only in its own response, and only a seed can have led to it. That test also works if the
        // seed is spelled differently from the advertised address.
        let is_given =
            |server: &Server| self.seeds.contains(&server.rpc_addr) || servers.contains(&server);
        let has_voter_seed =
            servers.iter().any(|server| server.is_voter && self.seeds.contains(&server.rpc_addr));
        state.prefers_seeds |= !has_voter_seed && non_voters.iter().any(is_given);

        let known: BTreeSet<&String> =
            servers.iter().map(|server| &server.rpc_addr).chain(&self.seeds).collect();
        state.connections.retain(|addr, _| known.contains(addr));
    }

    /// Returns false if the server at `addr` is known not to be `member`, for example because it is
    /// joining or leaving the cluster.
    fn may_be_at(&self, member: &Server, addr: &str) -> bool {
        let state = self.lock();
        let identity = state.connections.get(addr).and_then(MemberConnection::cluster_identity);
        identity.is_none_or(|identity| {
            identity.node_id.is_empty() || identity.node_id == member.node_id
        })
    }

    /// Records that the connection to `addr` has failed, so that the address is tried last for
    /// `COOL_DOWN`.
    pub(crate) fn start_cool_down(&self, addr: &str) {
        let mut state = self.lock();
        state.is_verification_due = true;
        state.cool_downs.insert(addr.to_owned(), Instant::now() + COOL_DOWN);
    }

    /// Returns `true` if the member list is due for a refresh, which the caller must then make.
    /// Only one caller per interval gets `true`.
    pub(crate) fn claim_refresh(&self) -> bool {
        let mut state = self.lock();
        let now = Instant::now();
        let due = self.options.discover && state.is_stale(now);
        if due {
            state.members_requested_at = Some(now);
        }
        due
    }

    fn lock(&self) -> MutexGuard<'_, MemberPoolState> {
        self.state.lock().expect("no code panics while it holds the pool's lock")
    }
}

impl MemberPoolState {
    /// Returns the most preferred address that is a seed or verified. Avoids `failed` and the
    /// addresses that are cooling down, unless there is no other.
    fn best<'a>(&'a self, kind: CallKind, failed: Option<&str>, seeds: &'a [String]) -> &'a String {
        let usable = || {
            self.candidates(kind, seeds)
                .filter(|addr| seeds.contains(addr) || self.is_verified(addr))
        };
        let failures =
            |addr: &&String| (failed == Some(addr.as_str()), self.cool_downs.contains_key(*addr));
        // `find` and `min_by_key` both return the first of equal candidates, which keeps the order
        // of preference.
        let best = usable().find(|addr| failures(addr) == (false, false));
        best.or_else(|| usable().min_by_key(failures)).expect("a pool has a seed")
    }

    /// Returns whether the member list is due for a refresh.
    fn is_stale(&self, now: Instant) -> bool {
        self.members_requested_at.is_none_or(|at| now >= at + MEMBER_REFRESH_INTERVAL)
    }

    fn is_verified(&self, addr: &str) -> bool {
        self.connections.get(addr).is_some_and(|connection| self.is_of_cluster(connection))
    }

    fn is_of_cluster(&self, connection: &MemberConnection) -> bool {
        self.cluster.is_some() && connection.cluster() == self.cluster.as_deref()
    }

    /// Returns all addresses in order of preference: the leader first for a write, and the next
    /// follower for a read.
    ///
    /// The seeds come last, as a fallback in case all known members have been replaced. If the
    /// seeds are non-voters, they come before the followers, which may be far away.
    fn candidates<'a>(
        &'a self,
        kind: CallKind,
        seeds: &'a [String],
    ) -> impl Iterator<Item = &'a String> {
        let rotated = |addrs: &'a [String]| {
            let (earlier, later) = addrs.split_at(self.rotation % addrs.len().max(1));
            later.iter().chain(earlier)
        };
        let first = self.leader.iter().filter(move |_| kind != CallKind::Read);
        let near = rotated(if self.prefers_seeds { seeds } else { &[] });
        first.chain(near).chain(rotated(&self.followers)).chain(&self.leader).chain(rotated(seeds))
    }
}

/// Rejects an endpoint of the form `user:password@host`, without quoting it. Most other errors
/// quote their endpoint, and would leak the password.
fn reject_userinfo(endpoint: &str) -> Result<(), Error> {
    if endpoint.contains('@') {
        let message = "an endpoint has an @; write host:port, and give the user as credentials";
        return Err(Error::Invalid { message: message.to_owned() });
    }
    Ok(())
}

/// Returns the `host:port` of an endpoint, which may have spaces, a scheme and a slash at the end.
fn normalize(endpoint: &str) -> Result<String, Error> {
    reject_userinfo(endpoint)?;
    let addr = endpoint.trim();
    let scheme = ["http://", "https://"].into_iter().find(|scheme| addr.starts_with(scheme));
    let addr = addr[scheme.map_or(0, str::len)..].trim_end_matches('/');
    let problem = |why: &str| {
        Err(Error::Invalid { message: format!("endpoint {endpoint:?} {why}; write host:port") })
    };
    if addr.contains("://") {
        return problem("has a scheme that is not supported");
    }
    match addr.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok_and(|p| p > 0) => {
            Ok(addr.to_owned())
        }
        Some(_) => problem("has no valid host and port"),
        None => problem("has no port"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(addr: &str, is_leader: bool, is_voter: bool) -> Server {
        Server { rpc_addr: addr.to_owned(), is_leader, is_voter, ..Server::default() }
    }

    fn learn(pool: &MemberPool, servers: &[Server]) {
        pool.update_members("seed:1", "ours", servers, &[]);
        for addr in pool.claim_unverified() {
            pool.connection(&addr).expect("valid").assume_cluster("ours");
            pool.end_verification(&addr);
        }
    }

    fn identity_at(addr: &str, id: &str, former_ids: &[&str]) -> (String, ClusterIdentity) {
        let former_ids = former_ids.iter().map(ToString::to_string).collect();
        (
            addr.to_owned(),
            ClusterIdentity { id: id.to_owned(), former_ids, ..ClusterIdentity::default() },
        )
    }

    fn pool_of_three() -> MemberPool {
        let pool = MemberPool::new(vec!["seed:1".to_owned()], Options::default()).expect("valid");
        learn(
            &pool,
            &[
                server("a:1", false, true),
                server("b:1", true, true),
                server("c:1", false, true),
                server("learner:1", false, false),
            ],
        );
        pool
    }

    #[tokio::test]
    async fn writes_go_to_the_leader_and_reads_rotate_among_the_followers() {
        let pool = pool_of_three();
        for _ in 0..3 {
            assert_eq!(pool.choose(CallKind::Write, None), "b:1");
        }
        let first = pool.choose(CallKind::Read, None);
        let second = pool.choose(CallKind::Read, None);
        let mut both = [first, second];
        both.sort();
        assert_eq!(both, ["a:1", "c:1"]);
    }

    /// Returns a pool whose seed is the node `a1`, and whose member list has only the member
    /// `node_id`.
    fn pool_of_one(node_id: &str) -> MemberPool {
        let pool = MemberPool::new(vec!["seed:1".to_owned()], Options::default()).expect("valid");
        pool.connection("seed:1").expect("valid").assume_cluster("ours");
        learn(&pool, &[Server { node_id: node_id.to_owned(), ..server("a:1", true, true) }]);
        pool
    }

    #[tokio::test]
    async fn a_sole_member_is_called_where_it_has_answered_until_its_cluster_grows() {
        let pool = pool_of_one("a1");
        assert_eq!(pool.addresses(), ["seed:1"]);
        assert_eq!(pool.choose(CallKind::Write, Some("seed:1")), "seed:1");

        learn(&pool, &[server("a:1", false, true), server("b:1", true, true)]);
        assert_eq!(pool.choose(CallKind::Write, None), "b:1");
    }

    #[tokio::test]
    async fn a_server_that_has_left_passes_its_clients_to_the_last_member() {
        assert_eq!(pool_of_one("b2").choose(CallKind::Write, None), "a:1");
    }

    #[tokio::test]
    async fn a_discovered_address_is_chosen_only_after_it_reports_the_same_cluster_id() {
        let pool = MemberPool::new(vec!["seed:1".to_owned()], Options::default()).expect("valid");
        pool.update_members(
            "seed:1",
            "ours",
            &[server("foreign:1", true, true), server("silent:1", false, true)],
            &[],
        );
        pool.connection("foreign:1").expect("valid").assume_cluster("theirs");
        for kind in [CallKind::Read, CallKind::Write] {
            assert_eq!(pool.choose(kind, Some("seed:1")), "seed:1");
        }
    }

    #[tokio::test]
    async fn another_cluster_is_admitted_only_if_it_has_all_seeds_and_the_old_one_is_gone() {
        let pool =
            MemberPool::new(vec!["a:1".into(), "b:1".into()], Options::default()).expect("valid");
        learn(&pool, &[server("a:1", true, true), server("c:1", false, true)]);
        for (answers, is_admitted) in [
            (&[("b:1", "new")][..], false),
            (&[("a:1", "third"), ("b:1", "new")], false),
            (&[("a:1", "new"), ("b:1", "new"), ("c:1", "ours")], false),
            (&[("a:1", "new"), ("b:1", "new")], true),
        ] {
            pool.end_cluster_poll(
                &answers.iter().map(|&(addr, id)| identity_at(addr, id, &[])).collect(),
            );
            let connection = pool.connection("b:1").expect("valid");
            connection.assume_cluster("new");
            assert_eq!(pool.admit("b:1", &connection), is_admitted, "{answers:?}");
        }
    }

    #[tokio::test]
    async fn a_recovered_cluster_is_admitted_at_one_seed_once_the_old_one_is_gone() {
        let pool =
            MemberPool::new(vec!["a:1".into(), "b:1".into()], Options::default()).expect("valid");
        learn(&pool, &[server("a:1", true, true), server("c:1", false, true)]);
        let recovered = || identity_at("b:1", "new", &["ours", "interim"]);
        for (answers, cluster) in [
            (vec![identity_at("b:1", "new", &["theirs"])], "ours"),
            (vec![recovered(), identity_at("c:1", "ours", &[])], "ours"),
            (vec![recovered(), identity_at("a:1", "rival", &["ours"])], "ours"),
            (vec![recovered()], "new"),
        ] {
            pool.end_cluster_poll(&answers.into_iter().collect());
            assert_eq!(pool.lock().cluster.as_deref(), Some(cluster));
        }
    }

    #[test]
    fn a_client_that_knows_no_member_asks_its_seeds() {
        let pool = MemberPool::new(vec!["seed:1".to_owned()], Options::default()).expect("valid");
        assert_eq!(pool.choose(CallKind::Write, None), "seed:1");
        assert_eq!(pool.choose(CallKind::Read, Some("seed:1")), "seed:1");
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_whose_connection_failed_is_asked_last_until_it_cooled_down() {
        let pool = pool_of_three();
        pool.start_cool_down("b:1");
        assert_ne!(pool.choose(CallKind::Write, None), "b:1");
        tokio::time::advance(COOL_DOWN).await;
        assert_eq!(pool.choose(CallKind::Write, None), "b:1");
    }

    #[tokio::test]
    async fn the_member_that_just_failed_is_not_chosen_again_while_there_is_another() {
        let pool = pool_of_three();
        assert_ne!(pool.choose(CallKind::Write, Some("b:1")), "b:1");
    }

    #[tokio::test]
    async fn a_member_without_a_usable_address_is_skipped() {
        let pool = pool_of_three();
        learn(&pool, &[server("", true, true), server("d:1", false, true)]);
        assert_eq!(pool.choose(CallKind::Write, None), "d:1");
        learn(&pool, &[server("nowhere", true, true), server("", false, true)]);
        assert_eq!(pool.choose(CallKind::Write, None), "d:1");
    }

    #[test]
    fn an_https_endpoint_needs_a_ca() {
        let endpoints = || vec!["a:1".to_owned(), "https://b:1".to_owned()];
        assert!(MemberPool::new(endpoints(), Options::default()).is_err());
        let options = Options { tls: Some(Default::default()), ..Options::default() };
        assert!(MemberPool::new(endpoints(), options).is_ok());
    }

    #[test]
    fn endpoints_may_have_a_scheme_a_slash_and_spaces() {
        assert_eq!(normalize("http://127.0.0.1:8400/"), Ok("127.0.0.1:8400".to_owned()));
        assert_eq!(normalize(" [::1]:8400 "), Ok("[::1]:8400".to_owned()));
        assert_eq!(normalize("https://h:1"), Ok("h:1".to_owned()));
        for bad in ["localhost", "ftp://h:1", ":8400", "h:0", "h:99999", ""] {
            assert!(normalize(bad).is_err(), "{bad:?} must be refused");
        }
    }

    #[tokio::test]
    async fn an_endpoint_with_a_password_is_rejected_and_not_quoted() {
        let client = crate::Client::new(["a:1"], Options::default()).expect("valid");
        for endpoints in ["http://ann:hunter2@a:1", "ftp://ann:hunter2@a", "ann:hunter2,x@a:1"] {
            let new = crate::Client::new(endpoints.split(','), Options::default()).map(drop);
            for result in [new, client.status(endpoints).await.map(drop)] {
                let error = format!("{:?}", result.expect_err(endpoints));
                assert!(error.contains("has an @") && !error.contains("hunter2"), "{error}");
            }
        }
    }
}

//! Finds the members of an etcd cluster for `mokv migrate`, and connects to each of them.
//!
//! To *probe* an address is to ask it whether it runs etcd or mökv, and which member it is. This
//! module probes the endpoints that the user passed first, and then the client URLs of the members
//! that those did not reach. An address may lead to any server, for example through a load
//! balancer, so a response is attributed to a member only if it carries that member's id and the
//! cluster's id.

use futures_util::future::join_all;
use mokv_client::etcdserverpb::{self as pb, MemberListResponse, ResponseHeader};
use mokv_client::{Client, Error, RangeRequest};

use crate::cli::client::ClientConnector;
use crate::cli::exit::{CliError, failed, usage};
use crate::cli::output::escape;
use crate::cli::quoting::quote;

/// What a member of the etcd cluster is currently running.
#[derive(Clone)]
pub(super) enum EtcdMemberState {
    /// The member runs etcd, and has served a linearizable read. The client connects to this member
    /// only.
    Etcd(Client),
    /// The member has already been switched to mökv.
    Mokv,
    /// The member is down, unreachable, or without a quorum. The string describes the cause.
    Unavailable(String),
}

pub(super) struct EtcdClusterMember {
    /// The member's entry in etcd's member list.
    pub(super) listed: pb::Member,
    pub(super) endpoint: String,
    pub(super) state: EtcdMemberState,
}

pub(super) struct EtcdCluster {
    id: u64,
    /// The members are sorted by name.
    pub(super) members: Vec<EtcdClusterMember>,
}

/// What a probe of one address found: etcd with its member list, or mökv with its node name.
enum EndpointProbe {
    Etcd { list: MemberListResponse, state: EtcdMemberState },
    Mokv { name: String },
}

impl EndpointProbe {
    async fn probe(connector: &ClientConnector, endpoint: &str) -> Result<EndpointProbe, CliError> {
        let client = connector.single_member_client(endpoint)?;
        // Only mökv implements its native status call, so `Unimplemented` identifies etcd.
        match client.status(endpoint).await {
            Ok(status) => return Ok(EndpointProbe::Mokv { name: status.name }),
            Err(error) if error.is_unimplemented() => {}
            Err(error) => return Err(error.into()),
        }

        // etcd 3.4 has no linearizable member list. A linearizable read first ensures that the list
        // is current.
        let state = match catch_up(&client).await {
            Ok(_) => EtcdMemberState::Etcd(client.clone()),
            Err(error) if error.is_unauthenticated() || error.is_permission_denied() => {
                return Err(error.into());
            }
            Err(error) => EtcdMemberState::Unavailable(error_text(&error.into())),
        };
        Ok(EndpointProbe::Etcd { list: client.member_list().await?, state })
    }

    /// Returns the state of `member`, or `None` if the probed server is not that member.
    fn state_of(&self, cluster_id: u64, member: &pb::Member) -> Option<EtcdMemberState> {
        match self {
            EndpointProbe::Etcd { list, state } => {
                (header_ids(list.header) == (cluster_id, member.id)).then(|| state.clone())
            }
            EndpointProbe::Mokv { name } => (*name == member.name).then_some(EtcdMemberState::Mokv),
        }
    }
}

impl EtcdCluster {
    /// Probes all `endpoints` concurrently, and then locates the remaining members. Fails unless at
    /// least one endpoint runs etcd.
    pub(super) async fn find(
        connector: &ClientConnector,
        endpoints: Vec<String>,
    ) -> Result<EtcdCluster, CliError> {
        let mut probes = Vec::new();
        let mut failure = None;
        let probe_endpoint = async |endpoint: String| {
            EndpointProbe::probe(connector, &endpoint).await.map(|result| (endpoint, result))
        };
        for probe in join_all(endpoints.into_iter().map(probe_endpoint)).await {
            match probe {
                Ok(probe) => probes.push(probe),
                Err(CliError::Client(error))
                    if !error.is_unauthenticated() && !error.is_permission_denied() =>
                {
                    failure.get_or_insert(error);
                }
                Err(error) => return Err(error),
            }
        }

        if probes.is_empty()
            && let Some(error) = failure
        {
            return Err(error.into());
        }

        let list = current_list(&probes)?;
        let (id, _) = header_ids(list.header);

        let locate = async |listed: &pb::Member| {
            let known = probes.iter().find_map(|(endpoint, probe)| {
                Some((endpoint.clone(), probe.state_of(id, listed)?))
            });
            let (endpoint, state) = match known {
                Some(known) => known,
                None => probe_client_urls(connector, id, listed).await,
            };
            EtcdClusterMember { listed: listed.clone(), endpoint, state }
        };
        let mut members = join_all(list.members.iter().map(locate)).await;
        members.sort_by(|a, b| a.listed.name.cmp(&b.listed.name));
        Ok(EtcdCluster { id, members })
    }

    /// Returns the client of one voter. Fails unless a majority of the voters still serves as etcd.
    pub(super) fn quorum_client(&self) -> Result<Client, CliError> {
        let voters = self.members.iter().filter(|member| !member.listed.is_learner);
        let clients = Vec::from_iter(voters.clone().filter_map(EtcdClusterMember::client));
        let serving_count = clients.len();
        let voter_count = voters.clone().count();
        if serving_count > voter_count / 2 {
            return Ok(clients[0].clone());
        }

        let problems = Vec::from_iter(voters.filter_map(EtcdClusterMember::problem)).join("; ");
        let remedy = match self.migrated_member() {
            Some(_) => "to finish the migration, switch the other members to mokv",
            None => {
                "start the others, or give their addresses in --endpoints; for a member that serves \
                 clients only on 127.0.0.1, use port forwarding (ssh -L, kubectl port-forward)"
            }
        };
        Err(CliError::Unreachable(format!(
            "{serving_count} of {voter_count} members serve as etcd, which is no quorum ({problems}); {remedy}"
        )))
    }

    /// Returns a member that runs mökv.
    pub(super) fn migrated_member(&self) -> Option<&EtcdClusterMember> {
        self.members.iter().find(|member| matches!(member.state, EtcdMemberState::Mokv))
    }

    /// Makes each member write all committed entries to its database file, and marks the members
    /// that fail as unavailable. Returns the highest flushed revision.
    pub(super) async fn flush(&mut self) -> u64 {
        let start_flush = |member: &EtcdClusterMember| {
            let client = member.client().cloned();
            let expected_ids = (self.id, member.listed.id);
            async move { Some(flush_member(&client?, expected_ids).await) }
        };
        let results = join_all(self.members.iter().map(start_flush)).await;
        let mut revision = 0;
        for (member, result) in self.members.iter_mut().zip(results) {
            match result {
                Some(Ok(flushed)) => revision = flushed.max(revision),
                Some(Err(error)) => member.state = EtcdMemberState::Unavailable(error_text(&error)),
                None => {}
            }
        }
        revision
    }
}

impl EtcdClusterMember {
    pub(super) fn client(&self) -> Option<&Client> {
        if let EtcdMemberState::Etcd(client) = &self.state { Some(client) } else { None }
    }

    /// Returns a message that names the member and says why it does not serve as etcd, or `None` if
    /// it does.
    pub(super) fn problem(&self) -> Option<String> {
        let name = label(&self.listed);
        match &self.state {
            EtcdMemberState::Etcd(_) => None,
            EtcdMemberState::Mokv => Some(format!("{name} runs mokv")),
            EtcdMemberState::Unavailable(cause) => Some(format!("{name} is unavailable: {cause}")),
        }
    }
}

/// Formats a member for a message: by its name, or by its id if it has not started yet.
pub(super) fn label(member: &pb::Member) -> String {
    match member.name.as_str() {
        "" => format!("member {:x}", member.id),
        name => format!("member {}", quote(name)),
    }
}

/// Picks one member list from the responses of the endpoints, preferring that of a member with a
/// quorum. Fails if no endpoint runs etcd, or if the endpoints belong to different clusters.
/// `probes` must not be empty.
fn current_list(probes: &[(String, EndpointProbe)]) -> Result<&MemberListResponse, CliError> {
    let lists = probes.iter().filter_map(|(endpoint, probe)| match probe {
        EndpointProbe::Etcd { list, state } => {
            Some((endpoint, list, matches!(state, EtcdMemberState::Etcd(_))))
        }
        EndpointProbe::Mokv { .. } => None,
    });
    let Some((endpoint, list, _)) = lists.clone().max_by_key(|(.., is_current)| *is_current) else {
        // Every endpoint runs mökv, so name the first.
        return Err(failed!(
            "{} already runs mokv; give a member that runs etcd in --endpoints, or see `mokv status`",
            probes[0].0
        ));
    };
    let is_foreign = |(_, probe): &&(String, EndpointProbe)| match probe {
        EndpointProbe::Etcd { list: other, .. } => {
            let (other_cluster_id, _) = header_ids(other.header);
            let (cluster_id, _) = header_ids(list.header);
            other_cluster_id != cluster_id
        }
        EndpointProbe::Mokv { name } => list.members.iter().all(|member| member.name != *name),
    };
    match probes.iter().find(is_foreign) {
        Some((other, _)) => Err(usage!(
            "{other} is not in the cluster of {endpoint}; give the members of one in --endpoints"
        )),
        None => Ok(list),
    }
}

/// Probes the client URLs of `member` one after another, until one leads to that member. Returns
/// the last URL that it tried, and the member's state.
async fn probe_client_urls(
    connector: &ClientConnector,
    cluster_id: u64,
    member: &pb::Member,
) -> (String, EtcdMemberState) {
    let mut last = (String::new(), "it has no client URL".to_owned());
    for url in &member.client_urls {
        last = match EndpointProbe::probe(connector, url)
            .await
            .map(|probed| probed.state_of(cluster_id, member))
        {
            Ok(Some(state)) => return (url.clone(), state),
            Ok(None) => (url.clone(), format!("another server answers at {}", quote(url))),
            Err(error) => (url.clone(), error_text(&error)),
        };
    }
    let (last_url, problem) = last;
    (last_url, EtcdMemberState::Unavailable(problem))
}

/// Waits until the member has applied all committed entries, by making a linearizable read.
async fn catch_up(client: &Client) -> Result<Option<ResponseHeader>, Error> {
    Ok(client.range(RangeRequest::new("\0").count_only()).await?.header)
}

/// Makes one member commit its pending writes to its database file, and returns the revision that
/// the file then has at least. `expected_ids` are the ids of the cluster and of the member.
///
/// etcd commits its database only periodically, and before it sends a snapshot, so this requests a
/// snapshot and reads only its first chunk. `Hash` would also commit, but it then reads the whole
/// database while writes are paused.
async fn flush_member(client: &Client, expected_ids: (u64, u64)) -> Result<u64, CliError> {
    let read = catch_up(client).await?;
    client.backup().await?.next().await?;
    // Behind a load balancer, the snapshot request may have reached another member, and this
    // member's database would not be flushed. To detect that, require the expected cluster id and
    // member id in the reads before and after it.
    if [read, catch_up(client).await?].map(header_ids) != [expected_ids; 2] {
        return Err(failed!("its address also leads to other members"));
    }
    Ok(read.unwrap_or_default().revision.cast_unsigned())
}

/// Returns the ids of the cluster and of the member.
fn header_ids(header: Option<ResponseHeader>) -> (u64, u64) {
    header.map_or((0, 0), |present_header| (present_header.cluster_id, present_header.member_id))
}

/// Returns the text of an error, without the client's usual remark that nothing was changed. That
/// remark would be false once `mokv migrate freeze` has raised its alarm.
pub(super) fn error_text(error: &CliError) -> String {
    let text = match error {
        CliError::Client(
            Error::Unavailable { message, .. } | Error::DeadlineExceeded { message },
        ) => message.clone(),
        other => other.to_string(),
    };
    escape(text.as_bytes()).into_owned()
}

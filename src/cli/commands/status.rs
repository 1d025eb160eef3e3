//! Fetches the status of every member, and checks that they form one healthy cluster:
//! `mokv status`.
//!
//! A *fault* is a problem that makes the command fail. Members may be briefly behind or without a
//! leader, so the command polls until they *settle* (show no fault), or a time limit has passed.
//!
//! The endpoint may be a *tunnel*, such as `kubectl port-forward`, through which only one member
//! can be reached. The members *beyond the tunnel* count as healthy if the leader reports that they
//! follow its log.

use std::io::Write;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use mokv_client::{Client, Error, MemberProgress, Server, Status};
use serde::Serialize;

use crate::cli::client::{ClientArgs, check_credentials, has_lost_majority, lost_majority_message};
use crate::cli::exit::{CliError, note, warning};
use crate::cli::output::{OutputFormat, OutputPrinter, escape, print_with};

/// The minimum time for which `mokv status` keeps polling before it reports a member as lagging or
/// without a leader. A healthy member may be so briefly, while it applies entries or during an
/// election.
const MIN_SETTLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two rounds of status requests while waiting for the members to settle.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The `role` in the status of a server whose data was restored from a backup, and that is waiting
/// for the other restored members to start. `mokv status` prints a note for it instead of failing.
const RESTORED: &str = "restored";
const NON_VOTER: &str = "non-voter";
/// The percentage of the memory limit from which a member gets a warning. The Prometheus alert for
/// filling memory fires at the same level.
const FILLING_PERCENT: u64 = 80;

const STATUS_HELP: &str = "\
Queries every endpoint, and every member that those endpoints know of. Through a tunnel or \
port-forward, an unreachable member counts as healthy if it responds to the leader and has stored \
the committed log.

Output:
  table  one line per member; a member that does not respond is marked, and has no endpoint if its
         address is unconfirmed after a move (the default)
  plain  the same, tab-separated, without a header
  json   a list of {\"endpoint\", \"error\", \"status\"}, where either error or status is null; status
         has name, node_id, cluster_id, role, leader, term, commit_index, applied_index, last_index,
         snapshot_index, revision, keys, version, slow_disk_ms, slow_link_ms, store_format
         and clock_skew_ms; revision and keys are null during a recovery;
         slow_disk_ms and slow_link_ms are null unless the member is slow; store_format
         is null if unknown; clock_skew_ms is how far another member's clock is
         ahead (negative if behind), and null below one second; certificate_warnings is a list,
         omitted if empty; lacks_inodes is true or omitted

Slow disks or links, clock skew, expiring certificates and restored members that are still waiting \
only cause warnings on stderr. The lag of each non-voter is also printed there.

Exits with 4 if no member responds. Exits with 1 and reports the cause if a member does not \
respond, belongs to another cluster or to none, has no leader or a different one, is not serving \
requests, has a NOSPACE or CORRUPT alarm, or lags behind for a second (longer if members are \
slow). It also exits with 1 if members of a cluster that was replaced with --force-new-cluster are \
still running, or if a second cluster responds at the address of a seed or a member.";

/// Prints the status of every member.
#[derive(Debug, clap::Args)]
#[command(after_help = STATUS_HELP)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    client: ClientArgs,
}

/// The status of a member, or the error of the request, in JSON.
#[derive(Serialize)]
struct MemberStatusJson<'a> {
    endpoint: &'a str,
    error: Option<String>,
    status: Option<StatusJsonFields<'a>>,
}

#[derive(Serialize)]
struct StatusJsonFields<'a> {
    name: &'a str,
    node_id: &'a str,
    cluster_id: &'a str,
    role: &'a str,
    leader: &'a str,
    term: u64,
    commit_index: u64,
    applied_index: u64,
    last_index: u64,
    snapshot_index: u64,
    revision: Option<u64>,
    keys: Option<u64>,
    version: &'a str,
    slow_disk_ms: Option<u64>,
    slow_link_ms: Option<u64>,
    store_format: Option<u32>,
    clock_skew_ms: Option<i64>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    certificate_warnings: &'a [String],
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    lacks_inodes: bool,
}

/// The address of a member, and the result of requesting its status.
type StatusResponse = (String, Result<Status, Error>);

pub(crate) fn run(mut args: StatusArgs) -> Result<(), CliError> {
    args.client.fill_from_etcd_env();
    args.client.run_at_each(|mut clients| async move {
        clients.sort_by(|(addr, _), (other, _)| addr.cmp(other));
        clients.dedup_by(|(addr, _), (other, _)| addr == other);
        let (_, client) = &clients[0];
        let mut responses =
            fetch_statuses(client, clients.iter().map(|(addr, _)| addr.clone())).await;

        // Take the member list from the most up-to-date endpoint.
        let newest =
            ok_responses(&responses).max_by_key(|(_, status)| (status.term, status.commit_index));
        let newest = newest.and_then(|(addr, status)| {
            let (_, client) = clients.iter().find(|(endpoint, _)| endpoint == addr)?;
            Some((client, status.clone()))
        });

        let mut members = Vec::new();
        let mut beyond_tunnel = Vec::new();
        if let Some((client, status)) = newest {
            members = client.servers().await?;
            beyond_tunnel = discover(client, &status, &members, &mut responses).await;
        }

        let mut faults = poll_until_settled(client, &mut responses).await;
        let unlocated = members_without_address(&members, &responses);
        faults.splice(..0, unlocated.iter().map(|member| no_address_message(member)));

        let mut all_responses = [&responses[..], &beyond_tunnel].concat();
        all_responses.sort_by(|(addr, _), (other, _)| addr.cmp(other));
        let format = args.client.output.unwrap_or(OutputFormat::Table);
        let printed = print_with(|out| print_status(out, format, &all_responses, &unlocated));
        if !beyond_tunnel.is_empty() {
            let count = beyond_tunnel.len();
            let total = members.len();
            note!(
                "{count} of {total} members are alive but cannot be reached from here; \
                 the leader reports that they have stored its log"
            );
        }

        ok_responses(&responses).for_each(|(_, status)| print_warnings(status));
        print_non_voter_lags(&responses);
        members.retain(|member| beyond_tunnel.iter().all(|(addr, _)| *addr != member.rpc_addr));
        check_health(
            &responses,
            &Vec::from_iter(members.iter().map(|member| &*member.node_id)),
            faults,
        )?;
        check_credentials(client).await?;
        // Return an output error only if there was no fault. A closed pipe makes `mokv` exit with
        // 0, which would hide the fault.
        printed
    })
}

/// Returns the members whose status cannot be requested: they are listed without an address, and
/// none of the endpoints turned out to be them.
fn members_without_address<'a>(
    members: &'a [Server],
    responses: &[StatusResponse],
) -> Vec<&'a Server> {
    let is_silent = |member: &Server| {
        ok_responses(responses).all(|(_, status)| status.node_id != member.node_id)
    };
    members.iter().filter(|member| member.rpc_addr.is_empty() && is_silent(member)).collect()
}

fn no_address_message(member: &Server) -> String {
    format!("{} has no confirmed address: the server that lists it has not reached it", member.id)
}

/// Prints how many committed entries each non-voter has yet to apply.
fn print_non_voter_lags(responses: &[StatusResponse]) {
    let committed =
        ok_responses(responses).map(|(_, status)| status.commit_index).max().unwrap_or(0);
    let non_voters = ok_responses(responses)
        .filter(|(_, status)| status.role == NON_VOTER && !status.leader.is_empty());
    for (_, status) in non_voters {
        let lag = committed.saturating_sub(status.applied_index);
        note!("the non-voter {} has a lag of {lag} entries", escape(status.name.as_bytes()));
    }
}

/// Prints the notes and warnings in a member's status that do not affect the exit code.
fn print_warnings(status: &Status) {
    let Status { slow_disk_ms, slow_link_ms, .. } = status;
    let name = escape(status.name.as_bytes());
    let peer = escape(status.slow_peer.as_bytes());

    if status.role == RESTORED {
        note!("{name} takes no write yet: {}", escape(status.unready.as_bytes()));
    }
    if status.unready.is_empty() && !status.unready_caveat.is_empty() {
        note!("on {name}, {}", escape(status.unready_caveat.as_bytes()));
    }
    if !status.foreign_servers.is_empty() && !status.has_lasting_foreign_server {
        note!("{}", escape(second_cluster_message(status).as_bytes()));
    }
    for warning in &status.certificate_warnings {
        warning!("{name}: {}", escape(warning.as_bytes()));
    }

    let percent =
        status.occupied_memory_bytes.saturating_mul(100).checked_div(status.max_memory_bytes);
    if let Some(percent @ FILLING_PERCENT..) = percent {
        warning!(
            "{name} uses {percent}% of its memory limit; see docs/runbook.md#mokvmemoryfilling"
        );
    }
    if status.lacks_inodes {
        warning!("the disk of {name} is out of inodes; see docs/runbook.md#mokvdiskfilling");
    }
    if *slow_disk_ms > 0 {
        note!("{name} has a slow disk: a durable write took {slow_disk_ms} ms");
    }
    if *slow_link_ms > 0 {
        let peer = if peer.is_empty() { "a server outside the cluster" } else { &peer };
        note!("{name} has a slow link to {peer}: it took {slow_link_ms} ms");
    }
    if status.clock_skew_ms != 0 {
        let peer = escape(status.clock_skew_peer.as_bytes());
        let ms = status.clock_skew_ms.unsigned_abs();
        let side = if status.clock_skew_ms > 0 { "behind" } else { "ahead of" };
        note!("clock skew: {name} is {ms} ms {side} {peer}; synchronize the clocks");
    }
}

/// Requests the status at all addresses concurrently. Sorts the responses by address.
async fn fetch_statuses(
    client: &Client,
    addrs: impl Iterator<Item = String>,
) -> Vec<StatusResponse> {
    let fetch_one = |addr: String| async move { (addr.clone(), client.status(&addr).await) };
    let mut responses = join_all(addrs.map(fetch_one)).await;
    responses.sort_by(|(addr, _), (other, _)| addr.cmp(other));
    responses
}

/// Returns the address and status of each request that succeeded.
fn ok_responses(responses: &[StatusResponse]) -> impl Iterator<Item = (&String, &Status)> + Clone {
    responses.iter().filter_map(|(addr, response)| Some((addr, response.as_ref().ok()?)))
}

/// Fetches the status of the `members` that are not in `responses` yet, and adds them. `source` is
/// the status of the endpoint that `client` calls.
///
/// If that endpoint is a tunnel, such as a port-forward, other members may be healthy but
/// unreachable from here. Those that the leader reports as following its log are returned instead
/// of added, so that they do not count as failed.
async fn discover(
    client: &Client,
    source: &Status,
    members: &[Server],
    responses: &mut Vec<StatusResponse>,
) -> Vec<StatusResponse> {
    let is_asked = |member: &Server| {
        responses.iter().any(|(addr, response)| match response {
            Ok(status) => status.node_id == member.node_id,
            Err(_) => *addr == member.rpc_addr,
        })
    };

    let located = members.iter().filter(|member| !member.rpc_addr.is_empty() && !is_asked(member));
    let asked = located.map(|server| async {
        (fetch_member_status(client, server, &source.cluster_id).await, server.clone())
    });
    let results = join_all(asked).await;

    let mut alive = Vec::new();
    // Members may be unreachable only because the user connects through a tunnel to one of them,
    // such as `kubectl port-forward`. Assume that only if even the member that has responded is
    // unreachable at its advertised address, and then ask the leader which members are alive.
    // Otherwise this machine can reach the members' network, so an unreachable member has really
    // failed.
    if results.iter().any(|(response, _)| response.is_err())
        && let Some(own) = members.iter().find(|member| member.node_id == source.node_id)
        && fetch_member_status(client, own, &source.cluster_id).await.is_err()
    {
        alive = caught_up_node_ids(client, source.commit_index).await;
    }

    let mut beyond_tunnel = Vec::new();
    for (response, member) in results {
        match response.is_err() && alive.contains(&member.node_id) {
            true => beyond_tunnel.push((member.rpc_addr, response)),
            false => responses.push((member.rpc_addr, response)),
        }
    }
    beyond_tunnel
}

/// Asks the leader which members are healthy, for use when this machine cannot reach them directly.
/// Returns the node ids of those that have stored the log up to index `committed`, and that send
/// the leader a message during this call.
async fn caught_up_node_ids(client: &Client, committed: u64) -> Vec<String> {
    let start = Instant::now();
    loop {
        let waited = start.elapsed();
        let Ok(mut members) = client.progress().await else { return Vec::new() };
        let count = members.len();
        members.retain(|member| is_following_leader(member, committed, waited));
        if members.len() == count || waited >= MIN_SETTLE_TIMEOUT {
            return members.into_iter().map(|member| member.node_id).collect();
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether the leader's report on `member` shows that it has the log up to `committed`, and
/// is alive. `waited` is how long the caller has been polling the leader. The leader must have
/// heard from the member in the second half of that time, because an earlier message may have been
/// sent just before the member died.
fn is_following_leader(member: &MemberProgress, committed: u64, waited: Duration) -> bool {
    member.match_index >= committed
        && waited >= POLL_INTERVAL
        && Duration::from_millis(member.silent_ms) < waited / 2
}

/// Requests the status at a member's advertised address. Fails if another server responds there.
async fn fetch_member_status(
    client: &Client,
    member: &Server,
    cluster: &str,
) -> Result<Status, Error> {
    let status = client.status(&member.rpc_addr).await?;
    let other = match status.cluster_id == cluster {
        true if status.node_id == member.node_id => return Ok(status),
        true => "another server",
        false => "a server outside this cluster",
    };
    let message = format!("{other} answers at {}, the address of {}", member.rpc_addr, member.id);
    Err(Error::Unavailable { message, is_tls_failure: false })
}

/// Polls the members until all are healthy, and returns the problems that remain at the deadline,
/// such as a member that lags or knows no leader. The polling keeps a brief lag or an election from
/// failing `mokv status`.
async fn poll_until_settled(client: &Client, responses: &mut Vec<StatusResponse>) -> Vec<String> {
    let committed =
        ok_responses(responses).map(|(_, status)| status.commit_index).max().unwrap_or(0);
    let settle_ms = ok_responses(responses).map(|(_, status)| status.settle_ms).max().unwrap_or(0);
    let deadline = Instant::now() + MIN_SETTLE_TIMEOUT.max(Duration::from_millis(settle_ms));
    loop {
        let mut problems = find_faults(responses, committed);
        if problems.is_empty() {
            for (addr, status) in ok_responses(responses) {
                if client.health(addr, "").await != Ok(true) {
                    problems.push(format!("{} ({addr}) does not serve; see its log", status.name));
                } else if client.health(addr, "integrity").await == Ok(false) {
                    problems.push(format!(
                        "{} ({addr}) has the alarm CORRUPT; see its log",
                        status.name
                    ));
                }
            }
        }

        // If at most half of the members responded, poll until the deadline even if those look
        // healthy. A leader that has just lost its quorum takes some time to notice, and reports no
        // problem until then.
        let is_minority = (1..=responses.len() / 2).contains(&ok_responses(responses).count());
        if problems.is_empty() && !is_minority || Instant::now() >= deadline {
            return problems;
        }

        tokio::time::sleep(POLL_INTERVAL).await;
        let addrs =
            responses.extract_if(.., |(_, response)| response.is_ok()).map(|(addr, _)| addr);
        let again = fetch_statuses(client, addrs).await;
        responses.extend(again);
    }
}

/// Returns the reasons why the servers that responded are not one healthy cluster that has applied
/// the log up to `committed`.
fn find_faults(responses: &[StatusResponse], committed: u64) -> Vec<String> {
    let mut joined = ok_responses(responses).filter(|(_, status)| !status.cluster_id.is_empty());
    if let Some((addr, first)) = joined.next()
        && let Some((other, _)) = joined.find(|(_, status)| status.cluster_id != first.cluster_id)
    {
        return vec![format!("{addr} and {other} belong to different clusters")];
    }

    // If the cluster has lost its majority, add one message with the recovery instructions. It
    // includes each member's `unready_caveat`, a note on why the usual remedy is not enough for
    // that member. The per-member messages below then omit that note, so that it is not printed
    // twice.
    let statuses = ok_responses(responses).map(|(_, status)| status);
    let is_majority_lost = has_lost_majority(statuses.clone());
    let remedy = is_majority_lost.then(|| lost_majority_message(statuses));

    let with_leader = ok_responses(responses).filter(|(_, status)| !status.leader.is_empty());
    let term = with_leader.map(|(_, status)| status.term).max().unwrap_or(0);
    let fault = |(addr, status): (&String, &Status)| {
        let problem = match status.role.as_str() {
            "joining" => "has not joined a cluster".to_owned(),
            "removed" => "was removed from the cluster".to_owned(),
            RESTORED => return None,
            _ if status.leader.is_empty() => "knows no leader".to_owned(),
            _ if status.term < term => format!("is still in term {}, not {term}", status.term),
            _ if status.applied_index < committed => {
                format!("is behind: it has applied {} of {committed} entries", status.applied_index)
            }
            _ if status.recovering => "is recovering its data".to_owned(),
            _ if !status.unready.is_empty() => "does not serve".to_owned(),
            _ => return None,
        };
        let has_own_cause = !status.unready.is_empty() && !status.leader.is_empty();
        let cause = if has_own_cause {
            format!(" ({})", status.unready)
        } else if !status.unready_caveat.is_empty() && !is_majority_lost {
            format!(" ({})", status.unready_caveat)
        } else {
            String::new()
        };
        Some(format!("{} ({addr}) {problem}{cause}", status.name))
    };

    let with_former_members =
        ok_responses(responses).filter(|(_, status)| !status.former_members.is_empty());
    let former = with_former_members.map(|(_, status)| {
        let name = &status.name;
        let servers = status.former_members.join(", ");
        format!("former members still run in the cluster from which {name} was forced: {servers}; stop them")
    });
    let second = ok_responses(responses).find(|(_, status)| status.has_lasting_foreign_server);
    let others = former.chain(second.map(|(_, status)| second_cluster_message(status)));

    ok_responses(responses)
        .filter_map(fault)
        .chain(no_space_faults(responses))
        .chain(others)
        .chain(remedy)
        .collect()
}

/// Describes the NOSPACE alarms, which make the cluster reject new values.
fn no_space_faults(responses: &[StatusResponse]) -> impl Iterator<Item = String> {
    let memory =
        ("memory", "the memory is full or the quota is reached", "delete keys, or raise the limit");
    let disk = if ok_responses(responses).any(|(_, status)| status.lacks_inodes) {
        let remedy = "delete files of other programs there, or enlarge the volumes";
        ("disk", "a disk is out of inodes", remedy)
    } else {
        let remedy = "delete keys, or enlarge the volumes; the log names any quarantined copies";
        ("disk", "a disk is full", remedy)
    };

    [memory, disk].into_iter().filter_map(|(alarm, cause, remedy)| {
        let raised = ok_responses(responses).filter(|(_, member_status)| {
            member_status.alarms.iter().any(|raised_alarm| raised_alarm == alarm)
        });
        let names = Vec::from_iter(raised.map(|(_, status)| status.name.as_str())).join(", ");
        (!names.is_empty()).then(|| {
            format!("alarm NOSPACE on {names}: {cause}, so new values are refused; {remedy}")
        })
    })
}

fn second_cluster_message(Status { name, foreign_servers, .. }: &Status) -> String {
    format!(
        "{name} finds a second cluster among its seeds or members: {}; see docs/runbook.md#mokvsecondcluster",
        foreign_servers.join(", ")
    )
}

/// Returns an error if a member did not respond or has a fault, so that scripts can check the exit
/// code. Members are counted by their `node_ids`, because several endpoints may lead to the same
/// member.
fn check_health(
    responses: &[StatusResponse],
    node_ids: &[&str],
    mut faults: Vec<String>,
) -> Result<(), CliError> {
    let silent: Vec<_> =
        responses.iter().filter_map(|(_, response)| response.as_ref().err()).collect();
    if let Some(first) = silent.first() {
        let count = silent.len();
        let total = responses.len();
        if count == total && first.is_unimplemented() {
            return Err(CliError::Unreachable(format!(
                "{first}; this command does not work on etcd or behind its gRPC proxy; use `etcdctl endpoint status`"
            )));
        }
        if count == total {
            return Err(CliError::Unreachable(format!(
                "no member answered ({first}); --endpoints names the members, and `mokv dev` starts a cluster on this machine"
            )));
        }

        let is_silent = |id: &str| ok_responses(responses).all(|(_, status)| status.node_id != id);
        let who = match node_ids.iter().filter(|id| is_silent(id)).count() {
            0 => format!("{count} of {total} endpoints"),
            members => format!("{members} of {} members", node_ids.len()),
        };
        faults.insert(0, format!("{who} did not answer ({first})"));
    }

    if faults.is_empty() {
        return Ok(());
    }
    Err(CliError::Failed(escape(faults.join("; ").as_bytes()).into_owned()))
}

fn print_status(
    printer: &mut OutputPrinter<impl Write>,
    format: OutputFormat,
    responses: &[StatusResponse],
    unlocated: &[&Server],
) -> Result<(), CliError> {
    let unlocated_lines = unlocated.iter().map(|member| MemberStatusJson {
        endpoint: "",
        error: Some(no_address_message(member)),
        status: None,
    });
    let lines = Vec::from_iter(responses.iter().map(status_line).chain(unlocated_lines));

    let unlocated_rows = unlocated.iter().map(|member| unreachable_row("-", &member.id));
    let mut rows = responses.iter().map(status_row).chain(unlocated_rows);
    match format {
        OutputFormat::Plain => {
            rows.try_for_each(|row| printer.line(format_args!("{}", row.join("\t"))))
        }
        OutputFormat::Table | OutputFormat::Json => {
            printer.rows(format, &STATUS_HEADER, rows, &lines)
        }
    }
}

/// Returns the version of the data format of a member's store. Returns `None` if the member is
/// still replaying its log and is not at the latest format yet, because a later entry may upgrade
/// the format.
fn store_format(status: &Status) -> Option<u32> {
    let may_be_higher = status.recovering && status.store_format < status.latest_store_format;
    (!may_be_higher).then_some(status.store_format)
}

const STATUS_HEADER: [&str; 9] =
    ["ENDPOINT", "NAME", "ROLE", "LEADER", "TERM", "COMMIT", "APPLIED", "KEYS", "VERSION"];

fn status_row((endpoint, response): &StatusResponse) -> [String; 9] {
    let Ok(status) = response else { return unreachable_row(endpoint, "-") };
    let leader = if status.leader.is_empty() { "-" } else { &status.leader };
    let keys = if status.recovering { "-".to_owned() } else { status.keys.to_string() };
    let [term, commit, applied] =
        [status.term, status.commit_index, status.applied_index].map(|number| number.to_string());
    [endpoint, &status.name, &status.role, leader, &term, &commit, &applied, &keys, &status.version]
        .map(|field: &str| escape(field.as_bytes()).into_owned())
}

fn unreachable_row(endpoint: &str, name: &str) -> [String; 9] {
    [endpoint, name, "unreachable", "-", "-", "-", "-", "-", "-"]
        .map(|field| escape(field.as_bytes()).into_owned())
}

fn status_line((endpoint, response): &StatusResponse) -> MemberStatusJson<'_> {
    match response {
        Ok(status) => {
            let fields = StatusJsonFields {
                name: &status.name,
                node_id: &status.node_id,
                cluster_id: &status.cluster_id,
                role: &status.role,
                leader: &status.leader,
                term: status.term,
                commit_index: status.commit_index,
                applied_index: status.applied_index,
                last_index: status.last_index,
                snapshot_index: status.snapshot_index,
                revision: (!status.recovering).then_some(status.revision),
                keys: (!status.recovering).then_some(status.keys),
                version: &status.version,
                slow_disk_ms: Some(status.slow_disk_ms).filter(|ms| *ms > 0),
                clock_skew_ms: Some(status.clock_skew_ms).filter(|ms| *ms != 0),
                slow_link_ms: Some(status.slow_link_ms).filter(|ms| *ms > 0),
                store_format: store_format(status),
                certificate_warnings: &status.certificate_warnings,
                lacks_inodes: status.lacks_inodes,
            };
            MemberStatusJson { endpoint, error: None, status: Some(fields) }
        }
        Err(error) => MemberStatusJson { endpoint, error: Some(error.to_string()), status: None },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::output::printed;

    /// Returns the status of a healthy member after `change`.
    fn status(change: impl FnOnce(&mut Status)) -> Status {
        let mut status = Status::default();
        status.name = "n".into();
        status.cluster_id = "c".into();
        status.leader = "l".into();
        status.term = 3;
        status.applied_index = 10;
        change(&mut status);
        status
    }

    fn responses() -> [StatusResponse; 2] {
        let status = status(|it| {
            it.version = "0.1.0".into();
            it.name = "node-1".into();
            it.node_id = "a1".into();
            it.cluster_id = "c1".into();
            it.role = "candidate".into();
            it.leader = String::new();
            it.commit_index = 10;
            it.applied_index = 9;
            it.last_index = 12;
            it.snapshot_index = 4;
            it.revision = 8;
            it.keys = 5;
        });
        let silent = mokv_client::Error::Unavailable {
            message: "it is down".to_owned(),
            is_tls_failure: false,
        };
        [("a:1".to_owned(), Ok(status)), ("b:1".to_owned(), Err(silent))]
    }

    #[test]
    fn each_fault_of_a_member_that_answers_is_named() {
        let healthy = || status(|_| {});
        for (status, expected) in [
            (healthy(), ""),
            (
                status(|it| it.applied_index = 9),
                "n (b:1) is behind: it has applied 9 of 10 entries",
            ),
            (status(|it| (it.leader, it.term) = (String::new(), 4)), "n (b:1) knows no leader"),
            (status(|it| it.recovering = true), "n (b:1) is recovering its data"),
            (status(|it| it.term = 2), "n (b:1) is still in term 2, not 3"),
            (status(|it| it.role = "joining".into()), "n (b:1) has not joined a cluster"),
            (
                status(|it| it.former_members = vec!["0a at h".into()]),
                "former members still run in the cluster from which n was forced: 0a at h; stop them",
            ),
            (status(|it| it.foreign_servers = vec!["s at h:1".into()]), ""),
            (
                status(|it| {
                    (it.foreign_servers, it.has_lasting_foreign_server) =
                        (vec!["s at h:1".into()], true)
                }),
                "n finds a second cluster among its seeds or members: s at h:1; see docs/runbook.md#mokvsecondcluster",
            ),
            (status(|it| it.cluster_id = "d".into()), "a:1 and b:1 belong to different clusters"),
        ] {
            let responses = [("a:1".to_owned(), Ok(healthy())), ("b:1".to_owned(), Ok(status))];
            let found = find_faults(&responses, 10);
            assert_eq!(found.concat(), expected);
            assert_eq!(check_health(&responses, &[], found).is_ok(), expected.is_empty());
        }
    }

    #[test]
    fn only_a_cluster_without_a_majority_gets_its_remedy() {
        let leaderless = |reason: &str| {
            status(|it| {
                it.leader = String::new();
                it.unready = "any words".into();
                it.unready_reason = reason.into();
            })
        };
        let alone = || leaderless("NO_MAJORITY");
        for (statuses, expected) in [
            (vec![alone()], true),
            (vec![alone(), leaderless("NO_LEADER")], true),
            (vec![leaderless("NO_LEADER")], false),
            (vec![alone(), status(|_| {})], false),
        ] {
            let responses =
                Vec::from_iter(statuses.into_iter().map(|it| ("a:1".to_owned(), Ok(it))));
            assert_eq!(
                find_faults(&responses, 10).concat().contains("--force-new-cluster"),
                expected
            );
        }
    }

    #[test]
    fn a_member_beyond_a_tunnel_must_answer_the_leader_and_have_its_log() {
        for (match_index, silent_ms, expected) in [(10, 40, true), (9, 40, false), (10, 990, false)]
        {
            let mut member = MemberProgress::default();
            member.match_index = match_index;
            member.silent_ms = silent_ms;
            assert_eq!(
                is_following_leader(&member, 10, MIN_SETTLE_TIMEOUT),
                expected,
                "{member:?}"
            );
        }
    }

    #[test]
    fn a_silent_member_has_a_line_of_its_own() {
        assert_eq!(
            printed(|p| print_status(p, OutputFormat::Plain, &responses(), &[])),
            "a:1\tnode-1\tcandidate\t-\t3\t10\t9\t5\t0.1.0\n\
             b:1\t-\tunreachable\t-\t-\t-\t-\t-\t-\n"
        );
        assert_eq!(
            printed(|p| print_status(p, OutputFormat::Json, &responses(), &[])),
            "[{\"endpoint\":\"a:1\",\"error\":null,\"status\":{\"name\":\"node-1\",\"node_id\":\"a1\",\
             \"cluster_id\":\"c1\",\"role\":\"candidate\",\"leader\":\"\",\"term\":3,\"commit_index\":10,\
             \"applied_index\":9,\"last_index\":12,\"snapshot_index\":4,\"revision\":8,\"keys\":5,\
             \"version\":\"0.1.0\",\"slow_disk_ms\":null,\"slow_link_ms\":null,\
             \"store_format\":0,\"clock_skew_ms\":null}},\
             {\"endpoint\":\"b:1\",\
             \"error\":\"unavailable, nothing was changed: it is down\",\"status\":null}]\n"
        );
    }

    #[test]
    fn a_silent_endpoint_is_not_counted_as_an_extra_member() {
        let [one, other] = responses();
        let responses = [one, ("alias:1".to_owned(), other.1.clone()), other];
        for (node_ids, expected) in
            [(&["a1", "b1"][..], "1 of 2 members"), (&["a1"], "2 of 3 endpoints")]
        {
            let error = check_health(&responses, node_ids, Vec::new()).expect_err("two are silent");
            assert!(error.to_string().starts_with(expected), "{error}");
        }
    }

    #[test]
    fn the_exit_code_shows_whether_some_or_all_members_are_unreachable() {
        use crate::cli::exit::CliExitCode;
        let [one, other] = responses();
        assert!(check_health(std::slice::from_ref(&one), &["a1"], Vec::new()).is_ok());
        let some = check_health(&[one, other.clone()], &["a1", "b1"], Vec::new())
            .expect_err("one is silent");
        assert_eq!(CliExitCode::from(&some), CliExitCode::Failure);
        let all = check_health(&[other], &[], Vec::new()).expect_err("all are silent");
        assert_eq!(CliExitCode::from(&all), CliExitCode::Unavailable);
    }
}

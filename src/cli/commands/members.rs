//! Lists and changes the members of a cluster: `mokv servers`, `member add`, `leave`, `remove` and
//! `transfer-leadership`.
//!
//! A new server normally joins by itself. `member add` only reserves an entry in the member list
//! for its address, which some clusters require first. In the client's `Server`, `id` is the
//! member's name, and `node_id` its unique id.

use std::io::{self, IsTerminal, Write};

use mokv_client::etcdserverpb::{Member, RangeRequest};
use mokv_client::{Client, Server};
use serde::Serialize;

use crate::cli::client::{ClientArgs, check_credentials};
use crate::cli::exit::{CliError, failed, usage};
use crate::cli::output::{self, OutputFormat, OutputPrinter, escape, print_with};
use crate::cli::quoting::{display_name, quote};
use crate::server::{are_valid_urls, urls_overlap};

const SERVERS_HELP: &str = "\
Output:
  table  NAME, ADDRESS, ROLE, NODE ID; the role is leader, voter, learner or non-voter (the default)
  plain  the same, tab-separated, without a header
  json   a list of {\"name\", \"rpc_addr\", \"role\", \"node_id\"}

A server that has moved to a new address omits the address of any member that it has not reached \
yet. The address is then - in a table and \"\" in JSON.";

/// Prints the members of the cluster.
#[derive(Debug, clap::Args)]
#[command(after_help = SERVERS_HELP)]
pub(crate) struct ServersArgs {
    #[command(flatten)]
    client: ClientArgs,
}

const ADD_HELP: &str = "\
If authentication is enabled and peers do not use TLS, the leader admits only servers that were \
added with this command. Other clusters do not require this step. You can run it before or after \
starting the new server. It also succeeds if the address already belongs to the cluster.";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum MemberCommand {
    /// Allow the server at an address to join the cluster and receive all keys
    Add(MemberAddArgs),
}

/// Reserves a place in the cluster for a new server.
#[derive(Debug, clap::Args)]
#[command(after_help = ADD_HELP)]
pub(crate) struct MemberAddArgs {
    /// The new server's --bind-addr as HOST:PORT, or its peer URL
    #[arg(value_name = "ADDRESS", value_parser = peer_url)]
    url: String,
    /// Cancel an earlier `member add` if the server has not joined yet
    #[arg(long)]
    cancel: bool,
    #[command(flatten)]
    client: ClientArgs,
}

const LEAVE_HELP: &str = "\
--endpoints must contain only the address of the member to remove. Once the removal is committed, \
the member stops and quarantines its data. If that takes longer than --timeout, it remains a \
member. To stop a member temporarily, send SIGTERM instead; it does not have to leave for a \
restart.";

/// Removes one member from its cluster for good.
#[derive(Debug, clap::Args)]
#[command(after_help = LEAVE_HELP)]
pub(crate) struct LeaveArgs {
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Leave even if fewer voters would remain than the servers' --min-voters
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    client: ClientArgs,
}

const REMOVE_HELP: &str = "\
Use this command for a member that will not return. The member must be dead, and a majority of the \
other voters must be healthy. If the removed server starts again, it quarantines its data and \
stops; on the following start, it joins as a new member. To remove a running member, use `mokv \
leave`.";

/// Removes a dead member from its cluster for good.
#[derive(Debug, clap::Args)]
#[command(after_help = REMOVE_HELP)]
pub(crate) struct MemberRemoveArgs {
    /// The member's name, as shown by `mokv servers`
    name: String,
    /// Remove the member even if fewer voters would remain than the servers' --min-voters
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// Hands leadership to another member.
#[derive(Debug, clap::Args)]
pub(crate) struct TransferLeadershipArgs {
    /// The name of the new leader [default: chosen by the current leader]
    #[arg(default_value = "", hide_default_value = true)]
    name: String,
    #[command(flatten)]
    client: ClientArgs,
}

/// One member in the JSON output of `mokv servers`.
#[derive(Serialize)]
struct ServerLine<'a> {
    name: &'a str,
    rpc_addr: &'a str,
    role: &'static str,
    node_id: &'a str,
}

pub(crate) fn servers(mut args: ServersArgs) -> Result<(), CliError> {
    args.client.fill_from_etcd_env();
    let format = args.client.output.unwrap_or(OutputFormat::Table);
    args.client.run(|client| async move {
        let (mut servers, non_voters) = client.servers_and_non_voters().await?;
        servers.extend(non_voters.clone());
        servers.sort_by(|a, b| (&a.id, &a.node_id).cmp(&(&b.id, &b.node_id)));
        print_with(|out| print_servers(out, format, &servers, &non_voters))?;
        check_credentials(&client).await
    })
}

pub(crate) fn member(MemberCommand::Add(args): MemberCommand) -> Result<(), CliError> {
    let urls = &[args.url];
    args.client.run(|client| async move {
        if args.cancel {
            cancel_add(&client, urls).await?;
        } else if let Err(error) = client.member_add(urls).await
            && !error.is_url_taken()
        {
            return Err(error.into());
        }
        output::print(b"OK\n")
    })
}

/// Removes the member entry that `member add` reserved for these URLs. Fails if a server has
/// already joined with it.
async fn cancel_add(client: &Client, urls: &[String; 1]) -> Result<(), CliError> {
    // Make a linearizable read first. Otherwise a follower's member list might lack the latest
    // change.
    client.range(RangeRequest::new("\0")).await?;

    let members = client.member_list().await?.members;
    let servers = client.servers().await?;

    // Remove only a placeholder that `mokv member add` created, and never a real member. A
    // placeholder has no client URLs, but neither does a member that has just joined and whose
    // address is not confirmed yet. So also require that its name is not among `servers`, the
    // members that have joined.
    let is_reserved = |member: &Member| {
        member.client_urls.is_empty() && servers.iter().all(|server| server.id != member.name)
    };
    match members.iter().find(|member| urls_overlap(&member.peer_urls, urls)) {
        Some(member) if is_reserved(member) => Ok(client.member_remove(member.id).await?),
        Some(Member { name, .. }) => Err(failed!(
            "{} has joined at that address; remove it with `mokv leave` or `mokv remove`",
            quote(name)
        )),
        None => Err(failed!(
            "no `member add` has named {}; spell the address as it was added",
            display_name(&urls[0])
        )),
    }
}

/// Returns the peer URL for an address. Adds `http://` if it has no scheme, which is right even if
/// the peers use TLS, because the scheme does not decide that.
fn peer_url(addr: &str) -> Result<String, String> {
    let url = if addr.contains("://") { addr.to_owned() } else { format!("http://{addr}") };
    if are_valid_urls(std::slice::from_ref(&url)) {
        Ok(url)
    } else {
        Err("give the server's address for peers, such as 10.0.0.4:8401".to_owned())
    }
}

pub(crate) fn leave(args: LeaveArgs) -> Result<(), CliError> {
    let [endpoint] = &args.client.endpoints()[..] else {
        return Err(usage!("name the one member that shall leave: --endpoints HOST:PORT"));
    };
    args.client.run(async |client| {
        if !args.yes {
            confirm_leave(&client, endpoint, &args).await?;
        }
        client.leave(endpoint, args.force).await?;
        output::print(b"OK\n")
    })
}

/// Asks on the terminal for confirmation that the member at `endpoint` should leave.
async fn confirm_leave(client: &Client, endpoint: &str, args: &LeaveArgs) -> Result<(), CliError> {
    if !io::stdin().is_terminal() {
        let leave =
            args.client.advice_at("leave", endpoint).flag("yes").flag_if(args.force, "force");
        return Err(usage!(
            "this removes the member at {endpoint} for good, and there is no terminal to confirm it; \
             run `{leave}`"
        ));
    }
    let name = client.status(endpoint).await?.name;
    let _ignored =
        write!(io::stderr(), "Remove {name} ({endpoint}) from its cluster for good? [y/N] ");
    let mut answer = String::new();
    let read = io::stdin().read_line(&mut answer);
    read.map_err(CliError::stdin)?;
    match answer.trim() {
        "y" | "Y" | "yes" => Ok(()),
        _ => Err(failed!("not confirmed; {name} stays a member")),
    }
}

pub(crate) fn remove(args: MemberRemoveArgs) -> Result<(), CliError> {
    args.client.run(|client| async move {
        client
            .remove(&args.name, args.force)
            .await
            .map_err(|error| member_error(&args.name, error))?;
        output::print(b"OK\n")
    })
}

pub(crate) fn transfer_leadership(args: TransferLeadershipArgs) -> Result<(), CliError> {
    args.client.run(|client| async move {
        client
            .transfer_leadership(&args.name)
            .await
            .map_err(|error| member_error(&args.name, error))?;
        output::print(b"OK\n")
    })
}

/// Converts the error of a call about the member `name`, and reports `NotFound` as an unknown
/// member.
fn member_error(name: &str, error: mokv_client::Error) -> CliError {
    match error {
        mokv_client::Error::NotFound => CliError::Missing(format!(
            "the cluster has no member named {}; `mokv servers` lists the members",
            quote(name)
        )),
        error => error.into(),
    }
}

fn print_servers(
    printer: &mut OutputPrinter<impl Write>,
    format: OutputFormat,
    servers: &[Server],
    non_voters: &[Server],
) -> Result<(), CliError> {
    let role =
        |server: &Server| if non_voters.contains(server) { "non-voter" } else { role(server) };
    let row = |server: &Server| {
        let addr = if server.rpc_addr.is_empty() { "-" } else { &server.rpc_addr };
        let fields = [server.id.as_str(), addr, role(server), &server.node_id];
        fields.map(|field| escape(field.as_bytes()).into_owned())
    };
    let header = ["NAME", "ADDRESS", "ROLE", "NODE ID"];
    let lines: Vec<_> = servers.iter().map(|server| server_line(server, role(server))).collect();
    printer.rows(format, &header, servers.iter().map(row), &lines)
}

fn role(server: &Server) -> &'static str {
    match (server.is_leader, server.is_voter) {
        (true, _) => "leader",
        (false, true) => "voter",
        (false, false) => "learner",
    }
}

fn server_line<'a>(server: &'a Server, role: &'static str) -> ServerLine<'a> {
    ServerLine { name: &server.id, rpc_addr: &server.rpc_addr, role, node_id: &server.node_id }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::output::printed;

    fn servers() -> [Server; 3] {
        let server = |id: &str, port, is_leader, is_voter| {
            let mut server = Server::default();
            server.id = id.to_owned();
            server.rpc_addr = format!("127.0.0.1:{port}");
            server.node_id = "00000000000000a1".to_owned();
            server.is_leader = is_leader;
            server.is_voter = is_voter;
            server
        };
        [
            server("node-1", 8400, false, true),
            server("node-2", 8410, true, true),
            server("node-3", 8420, false, false),
        ]
    }

    #[test]
    fn members_are_shown_with_their_roles() {
        assert_eq!(
            printed(|p| print_servers(p, OutputFormat::Table, &servers(), &[])),
            "NAME     ADDRESS          ROLE      NODE ID\n\
             node-1   127.0.0.1:8400   voter     00000000000000a1\n\
             node-2   127.0.0.1:8410   leader    00000000000000a1\n\
             node-3   127.0.0.1:8420   learner   00000000000000a1\n"
        );
        let json = printed(|p| print_servers(p, OutputFormat::Json, &servers()[1..2], &[]));
        assert_eq!(
            json,
            "[{\"name\":\"node-2\",\"rpc_addr\":\"127.0.0.1:8410\",\"role\":\"leader\",\
             \"node_id\":\"00000000000000a1\"}]\n"
        );
    }
}

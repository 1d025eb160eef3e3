//! `etcdserverpb.Cluster`.

use super::admin::removal;
use super::context::{Context, Handled, Reply};
use super::error::Error;
use crate::proto::etcdserverpb as pb;
use crate::replica::ServerView;
use crate::types::{NodeId, Revision};

pub(super) fn member_list(
    request: &pb::MemberListRequest,
    cx: &mut Context<'_>,
) -> Handled<pb::MemberListResponse> {
    if request.linearizable {
        cx.read(false)?;
    }
    let members = members(cx);
    if members.is_empty() {
        // A client that follows the members would drop all its endpoints.
        return Err(Error::NotAMember.into());
    }
    Ok(pb::MemberListResponse { header: Some(header(cx)), members })
}

pub(super) fn member_remove(
    request: &pb::MemberRemoveRequest,
    cx: &mut Context<'_>,
) -> Handled<Reply<pb::MemberRemoveRequest, pb::MemberRemoveResponse>> {
    let id = NodeId(request.id);
    if !cx.replica.raft().configuration().contains(id) {
        return Err(Error::NoSuchMember(id.to_string()).into());
    }
    let respond = |cx: &Context<'_>| pb::MemberRemoveResponse {
        header: Some(header(cx)),
        members: members(cx),
    };
    // etcd has no `min-voters`: its operators remove a dead member before they replace it.
    removal(Some(id), true, respond, cx)
}

/// Refuses `MemberAdd`, `MemberUpdate` and `MemberPromote`.
pub(super) fn member_change((): &(), _: &mut Context<'_>) -> Handled<()> {
    Err(Error::MembersJoinThemselves.into())
}

/// Returns a header without a revision, as etcd does. The members are known before the store is.
fn header(cx: &Context<'_>) -> pb::ResponseHeader {
    cx.header_at(Revision(0))
}

fn members(cx: &Context<'_>) -> Vec<pb::Member> {
    let (scheme, peer_scheme) = (cx.shared.scheme, cx.shared.peer_scheme);
    let member = |server: ServerView| pb::Member {
        id: server.id.0,
        name: server.name,
        peer_urls: vec![format!("{peer_scheme}://{}", server.peer_addr)],
        client_urls: vec![format!("{scheme}://{}", server.rpc_addr)],
        is_learner: !server.is_voter,
    };
    cx.replica.servers().into_iter().map(member).collect()
}

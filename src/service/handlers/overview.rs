//! Handles `mokv.v1.Admin/Overview` and `Leases`, which give the web console the data that etcd's
//! API lacks.
//!
//! `Overview` asks each member for a *report* of its status, and the leader for each member's
//! replication *progress*. It responds when all have arrived, or after a short wait with what it
//! has.

use bytes::Bytes;
use prost::Message;

use super::admin::{alarm_names, certificate_warnings};
use crate::proto::mokv::v1;
use crate::replica::{MemberProgress, MemberStatusReport, NotReadyReason, ServerRole, ServerView};
use crate::service::context::{
    BudgetKind, CallStream, HandlerContext, HandlerReply, HandlerResult, POLL_MS, ReadConsistency,
    StreamStep, Suspend,
};
use crate::store::Version;
use crate::types::{Lease, NodeId};

/// The maximum wait for the reports of the other members, in addition to one round trip.
const MAX_WAIT_MS: u64 = 500;
/// The maximum number of leases in a response that describes their keys.
const MAX_LEASES: usize = 100;
/// The maximum number of leases in a response that omits their keys.
const MAX_BARE_LEASES: usize = 2 << 10;
/// The keys of a lease are counted only up to this number.
const MAX_COUNTED_KEYS: usize = 100;
/// A response includes at most this many bytes of a lease's first key.
const MAX_FIRST_KEY_BYTES: usize = 256;

pub(crate) fn overview(
    _: &v1::OverviewRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<HandlerReply<v1::OverviewRequest, v1::OverviewResponse>> {
    cx.replica.request_reports(cx.now_ms);
    Ok(HandlerReply::Stream(Box::new(OverviewStream { asked_ms: cx.now_ms, progress: None })))
}

/// Returns the longest wait for the reports of the other members.
pub(crate) fn max_wait_ms(cx: &HandlerContext<'_>) -> u64 {
    MAX_WAIT_MS + cx.replica.timing().round_trip_ms()
}

/// Waits for the status reports of the members, and for their replication progress from the leader.
struct OverviewStream {
    asked_ms: u64,
    progress: Option<Vec<MemberProgress>>,
}

impl CallStream<v1::OverviewRequest, v1::OverviewResponse> for OverviewStream {
    fn next(
        &mut self,
        cx: &mut HandlerContext<'_>,
    ) -> HandlerResult<StreamStep<v1::OverviewResponse>> {
        self.progress = self.progress.take().or_else(|| cx.replica.member_progress(cx.now_ms));
        let is_complete = self.progress.is_some() && cx.replica.has_reports(self.asked_ms);
        if !is_complete && cx.now_ms < self.asked_ms + max_wait_ms(cx) {
            return Err(Suspend::Sleep(POLL_MS));
        }

        let status = cx.replica.status();
        let contents = status.store_summary.unwrap_or_default();
        let members = cx.replica.listed_servers().into_iter().map(|server| self.member(server, cx));
        Ok(StreamStep::Last(v1::OverviewResponse {
            cluster_id: status.cluster.map_or_default(|id| id.to_string()),
            node_id: status.id.to_string(),
            leader_id: status.leader.map_or_default(|id| id.to_string()),
            term: status.term.0,
            revision: contents.revision.0,
            compacted_revision: contents.compacted.0,
            keys: contents.keys,
            leases: contents.leases,
            members: members.collect(),
            size_bytes: contents.payload_bytes,
            recovering: status.store_summary.is_none(),
        }))
    }
}

impl OverviewStream {
    /// Describes one member, with its report and its progress if they have arrived.
    fn member(&self, server: ServerView, cx: &HandlerContext<'_>) -> v1::MemberOverview {
        let progress = self.progress.iter().flatten().find(|member| member.id == server.id);
        let entry =
            cx.replica.listed_member_entries().into_iter().find(|entry| entry.node == server.id.0);
        let mut report = cx.replica.report_of(server.id, cx.now_ms);
        if let Some(report) = &mut report
            && report.role.is_learner()
            && server.is_non_voter
        {
            report.role = ServerRole::NonVoter;
        }

        v1::MemberOverview {
            node_id: server.id.to_string(),
            client_url: entry
                .and_then(|entry| entry.client_urls.into_iter().next())
                .unwrap_or_default(),
            is_voter: server.is_voter,
            progress: progress.map(|member| v1::MemberProgress {
                node_id: member.id.to_string(),
                match_index: member.match_index.0,
                silent_ms: member.silent_ms,
            }),
            report: report.map(|report| member_report(report, server.id, cx)),
            name: server.name,
        }
    }
}

fn member_report(
    report: MemberStatusReport,
    id: NodeId,
    cx: &HandlerContext<'_>,
) -> v1::MemberReport {
    let condition = cx.replica.condition_of(id);
    let not_ready =
        condition.not_ready_reason.and_then(|number| NotReadyReason::from_repr(number as usize));
    let buckets = report.traffic.buckets.iter();
    v1::MemberReport {
        version: report.version,
        role: report.role.as_ref().to_owned(),
        alarms: alarm_names(report.alarms, condition.is_corrupt),
        applied_index: report.applied.0,
        memory_bytes: report.memory_bytes,
        max_memory_bytes: report.max_memory_bytes,
        uptime_ms: report.traffic.at_ms,
        calls: buckets
            .map(|bucket| v1::CallBucket {
                max_us: bucket.max_us,
                reads: bucket.reads,
                writes: bucket.writes,
            })
            .collect(),
        slow_disk_ms: condition.slow_disk_ms,
        slow_link_ms: condition.slow_link_ms,
        slow_peer_id: condition.slow_peer.map_or_default(|id| NodeId(id).to_string()),
        data_bytes: condition.data_bytes,
        disk_bytes: condition.disk_bytes,
        free_disk_bytes: condition.free_disk_bytes,
        unready: not_ready.as_ref().map_or_default(NotReadyReason::to_string),
        unready_reason: not_ready.map_or("", Into::into).to_owned(),
        certificate_warnings: certificate_warnings(id, cx),
        exceeds_quota: report.alarms.quota,
    }
}

/// Returns the next leases in the order of their ids. Only root sees which user holds a lease.
pub(crate) fn leases(
    request: &v1::LeasesRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<v1::LeasesResponse> {
    cx.wait_until_readable(ReadConsistency::Linearizable)?;
    cx.wait_for_time_slice()?;
    let store = cx.replica.store();
    let is_root = cx.permissions()?.check_root().is_ok();

    let describe = |lease: Lease| {
        let keys = (!request.omits_keys).then(|| store.leased_keys(lease.id));
        let mut keys = keys.into_iter().flatten().map(Version::key).peekable();
        let first_key =
            keys.peek().map_or(&[][..], |key| &key[..key.len().min(MAX_FIRST_KEY_BYTES)]);
        v1::Lease {
            id: lease.id,
            granted_ttl: lease.ttl_s,
            left_ms: cx.replica.lease_left_ms(lease),
            first_key: Bytes::copy_from_slice(first_key),
            keys: keys.take(MAX_COUNTED_KEYS).count() as u32,
            user: if is_root {
                store.lease_owner(lease.id).map_or_default(str::to_owned)
            } else {
                String::new()
            },
        }
    };

    let max_leases = if request.omits_keys { MAX_BARE_LEASES } else { MAX_LEASES };
    let limit =
        if request.limit == 0 { max_leases } else { max_leases.min(request.limit as usize) };
    let (leases, next) = {
        let mut rest = store.leases_from(request.from);
        let leases = rest.by_ref().take(limit).map(describe).collect();
        let next = rest.next().map_or(0, |lease| lease.id);
        (leases, next)
    };
    let response = v1::LeasesResponse { leases, next, count: store.lease_count() as u64 };
    cx.reserve(BudgetKind::ResponseBytes, response.encoded_len())?;
    Ok(response)
}

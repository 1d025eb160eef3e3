//! Tests of successful unary calls.

use std::assert_matches;

use bytes::Bytes;

use super::client::{Client, framed, get_request};
use super::{Server, run, with_server};
use crate::proto::{api, mokv};
use crate::service::ClientLimits;

#[test]
fn a_written_key_reads_back_and_a_deleted_one_is_not_found() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        let written: api::SetResponse = client.set("greeting", "hello").await.only();
        assert_eq!(written, api::SetResponse { ok: true, revision: 2 });

        let answer = client.get("greeting").await;
        assert_eq!((answer.http_status, answer.headers.len()), (200, 1));
        assert_eq!(answer.headers["content-type"], "application/grpc");
        let read: api::GetResponse = answer.only();
        assert_eq!((read.key.as_str(), read.value.as_ref()), ("greeting", b"hello".as_slice()));
        assert_eq!(read.revision, 2);

        let request = api::DeleteRequest { key: "greeting".to_owned() };
        let deleted: api::DeleteResponse = client.call("/api.KV/Delete", &request).await.only();
        assert_eq!(deleted, api::DeleteResponse { ok: true, revision: 3, deleted: true });
        assert_eq!(client.get("greeting").await.grpc_status(), 5);
    });
}

#[test]
fn admin_calls_and_the_list_of_servers_are_served() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        let servers: api::GetServersResponse = client.call("/api.KV/GetServers", &()).await.only();
        assert_eq!(servers.servers[0].node_id, "0000000000000001");
        assert!(servers.servers[0].is_leader && servers.servers[0].is_voter);

        let asked = mokv::v1::StatusRequest {};
        let status: mokv::v1::StatusResponse =
            client.call("/mokv.v1.Admin/Status", &asked).await.only();
        assert_eq!((status.role.as_str(), status.revision), ("leader", 1));

        let mut transfer = mokv::v1::TransferLeadershipRequest { to: "one".to_owned() };
        let path = "/mokv.v1.Admin/TransferLeadership";
        assert_eq!(client.call(path, &transfer).await.grpc_status(), 0);
        transfer.to = "two".to_owned();
        assert_eq!(client.call(path, &transfer).await.grpc_status(), 5);
        let leave = mokv::v1::LeaveRequest { force: false };
        assert_eq!(client.call("/mokv.v1.Admin/Leave", &leave).await.grpc_status(), 9);
        let remove = mokv::v1::RemoveRequest { name: "two".to_owned(), force: true };
        assert_eq!(client.call("/mokv.v1.Admin/Remove", &remove).await.grpc_status(), 5);
    });
}

#[test]
fn a_request_split_into_single_bytes_is_assembled() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        client.set("greeting", "hello").await;
        let mut call = client.open("/api.KV/Get", &[]).await;
        for byte in framed(&get_request("greeting")) {
            call.body.send_data(Bytes::copy_from_slice(&[byte]), false).unwrap();
        }
        let read: api::GetResponse = call.finish(Bytes::new()).await.only();
        assert_eq!(read.value, "hello");
    });
}

#[test]
fn the_largest_value_fits_the_flow_control_windows() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        let value = Bytes::from(vec![7; crate::types::MAX_VALUE_BYTES]);
        assert_eq!(client.set("large", value.clone()).await.grpc_status(), 0);
        let read: api::GetResponse = client.get("large").await.only();
        assert_eq!(read.value, value);
    });
}

#[test]
fn more_calls_than_a_connection_may_have_open_are_all_answered_in_time() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        let calls: Vec<_> = (0..3_000)
            .map(|number| {
                let client = client.clone();
                tokio::spawn(async move { client.set(&format!("key-{number}"), "value").await })
            })
            .collect();
        let mut revisions = Vec::new();
        for call in calls {
            revisions.push(call.await.unwrap().only::<api::SetResponse>().revision);
        }
        revisions.sort_unstable();
        assert!(revisions.into_iter().eq(2..=3_001), "each write happened once");
    });
}

#[test]
fn a_single_get_makes_few_allocations_from_socket_to_socket() {
    const CALLS: u64 = 2_000;
    /// The allocations allowed per call: the header maps of the request, the response and the
    /// trailers, and the vectors of a ReadIndex round.
    const PER_CALL: u64 = 25;
    let allocations = |calls| {
        let server = Server::start(ClientLimits::default());
        run(async {
            let client = Client::connect(server.addr).await;
            client.set("key", "value").await;
            for _ in 0..calls {
                assert_eq!(client.get("key").await.grpc_status(), 0);
            }
        });
        server.stop_counting().1
    };
    // Take the best of three runs, because timers allocate too, and more of them fire if a busy
    // machine delays a run.
    let each = (0..3).map(|_| allocations(CALLS).saturating_sub(allocations(0)) / CALLS).min();
    assert_matches!(each, Some(1..=PER_CALL));
}

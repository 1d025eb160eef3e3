//! Tests of the events that calls report to the metrics observer. In addition,
//! `RecordingObserver::close` checks in every test that each call has ended.

use super::super::CallEnd;
use super::client::Client;
use super::{Server, run};
use crate::service::{ClientLimits, GrpcCode, Method};

#[test]
fn each_call_is_counted_once_with_its_method_and_code() {
    let server = Server::start(ClientLimits::default());
    let addr = server.addr;
    run(async move {
        let client = Client::connect(addr).await;
        client.set("key", "value").await;
        client.get("key").await;
        client.get("missing").await;
        client.call("/api.KV/Unknown", &()).await;
    });
    let records = server.stop();
    let expected = [
        (Method::Set, CallEnd::Succeeded),
        (Method::Get, CallEnd::Succeeded),
        (Method::Get, CallEnd::Failed(GrpcCode::NotFound)),
    ];
    assert_eq!(records.ends, expected);
    assert_eq!(records.rejected, 1);
}

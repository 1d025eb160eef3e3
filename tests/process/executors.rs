//! Tests a server with four executors, which answer reads and send events by themselves.

use bytes::Bytes;
use mokv_client::etcdserverpb::WatchCreateRequest;
use mokv_client::{Client, Credentials, Options};
use tokio::time::timeout;

use crate::auth::{self, PASSWORD};
use crate::cluster::READY_LIMIT;

/// Each has its own connection, so all executors get some.
const CLIENTS: usize = 16;
const KEYS: usize = 8;
/// Small values, one that needs a budget, and one whose event no executor's queue takes.
const VALUE_BYTES: [usize; 7] = [1, 10, 100, 20_000, 1, 600_000, 10];

#[tokio::test]
async fn every_client_gets_each_event_and_each_value_under_access_control() {
    let (_cluster, addr) = auth::start(1, "shards: 4\n").await;
    auth::enable(&addr).await;
    let connect = |_| {
        let client =
            Client::new([addr.clone()], Options::default()).expect("the address is well formed");
        client.with_credentials(Credentials::new("alice", PASSWORD))
    };
    let (clients, mut watches) = (Vec::from_iter((0..CLIENTS).map(connect)), Vec::new());
    for client in &clients {
        let (key, range_end) = ("app/".into(), "app0".into());
        let request = WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
        watches.push(client.watch(request).await.expect("alice may watch"));
    }
    let mut values: [Option<Bytes>; KEYS] = Default::default();
    for (number, len) in VALUE_BYTES.into_iter().cycle().take(KEYS * VALUE_BYTES.len()).enumerate()
    {
        let (key, value) = (format!("app/{}", number % KEYS), Bytes::from(vec![number as u8; len]));
        let previous = values[number % KEYS].replace(value.clone());
        let revision =
            clients[number % CLIENTS].set(&key, value.clone()).await.expect("alice may write");
        for (client, watch) in clients.iter().zip(&mut watches) {
            let events = timeout(READY_LIMIT, watch.next()).await.expect("an event comes");
            let [event] = &events.expect("the watch goes on")[..] else {
                panic!("one write, one event")
            };
            let kv = event.kv.as_ref().expect("an event has a key");
            assert!(
                kv.mod_revision.cast_unsigned() == revision && kv.value == value,
                "write {number}"
            );
            assert!(
                event.prev_kv.as_ref().map(|it| &it.value) == previous.as_ref(),
                "write {number}"
            );
            assert!(
                client.get(&key).await.expect("alice may read").value == value,
                "write {number}"
            );
        }
    }
}

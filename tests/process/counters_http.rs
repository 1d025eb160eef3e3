//! Tests adds and expiring keys on `/kv/`, through all members of a cluster.

use std::thread;

use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};

/// The number of concurrent clients, each of which adds 1 this many times.
const CLIENTS: usize = 12;
/// The bound of their counter, which stops some of the adds.
const MAX: usize = 100;

/// Sends a request such as `POST n?add=1`. Returns the status, the body and the header `Mokv-TTL`.
fn send(addr: &str, request: &str, body: &str) -> (u16, String, Option<u64>) {
    let (verb, target) = request.split_once(' ').expect("it has a verb");
    let request = http::Request::builder().method(verb).uri(format!("http://{addr}/kv/{target}"));
    let config = ureq::Agent::config_builder().proxy(None).http_status_as_error(false).build();
    let agent = config.new_agent();
    let response = match verb {
        "GET" => agent.run(request.body(()).expect("it is valid")),
        _ => agent.run(request.body(body).expect("it is valid")),
    };

    let mut response = response.expect("the server answers");
    let header = response.headers().get("mokv-ttl");
    let ttl_s = header.and_then(|value| value.to_str().ok()?.parse().ok());
    let body = response.body_mut().read_to_string().expect("it is text");
    (response.status().as_u16(), body, ttl_s)
}

fn assert_each_sum_up_to_the_bound_is_returned_once(addrs: &[&str]) {
    let add = |addr: &str| send(addr, &format!("POST n?add=1&max={MAX}"), "");
    let responses: Vec<_> =
        thread::scope(|scope| {
            let clients =
                Vec::from_iter(addrs.iter().cycle().take(CLIENTS).map(|addr| {
                    scope.spawn(move || Vec::from_iter((0..CLIENTS).map(|_| add(addr))))
                }));
            clients.into_iter().flat_map(|client| client.join().expect("it succeeds")).collect()
        });

    let number = |body: String| body.parse::<usize>().expect("the body is a number");
    let mut found =
        Vec::from_iter(responses.into_iter().map(|(status, body, _)| (status, number(body))));
    found.sort_unstable();

    let mut expected = Vec::from_iter((1..=MAX).map(|sum| (200, sum)));
    expected.resize(CLIENTS * CLIENTS, (409, MAX));
    assert_eq!(found, expected);
}

#[tokio::test]
async fn counters_and_sessions_work_through_any_member_and_with_several_executors() {
    for settings in ["shards: 1\n", "shards: 4\n"] {
        let mut cluster = Cluster::empty();
        cluster.settings = settings.to_owned();
        let cluster = cluster.grow(3).await;
        let [first, second, third] =
            [0, 1, 2].map(|number| cluster.nodes[number].rpc_addr.as_str());
        assert_each_sum_up_to_the_bound_is_returned_once(&[first, second, third]);

        assert_eq!(send(first, "PUT session?ttl=1h", "alice"), (204, String::new(), None));
        assert_eq!(send(second, "GET session?renew", ""), (200, "alice".to_owned(), Some(3_600)));
        let (_, value, ttl_s) = send(third, "GET session?ttl", "");
        assert!(value == "alice" && matches!(ttl_s, Some(3_500..=3_600)), "{value}, {ttl_s:?}");
        assert_eq!(send(third, "GET n?ttl", ""), (200, MAX.to_string(), None));

        let admit = |addr| send(addr, "POST limit?add=1&max=1&ttl=1s", "").0;
        assert_eq!(admit(first), 200);
        poll::until("the rate limit's key expires", READY_LIMIT, async || {
            ensure(admit(second) == 200, ())
        })
        .await;
    }
}

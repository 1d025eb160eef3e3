//! Tests the helpers on which the other tests rely.

use std::net::TcpListener;

use mokv_test_support::child::ignored_test;
use mokv_test_support::cluster::Cluster;
use mokv_test_support::environment::setting;
use mokv_test_support::ports::free_ports;

#[test]
fn another_process_does_not_get_a_port_that_is_not_yet_in_use() {
    let port = free_ports(1)[0];
    let mut other = ignored_test(&[], "harness::take_the_ports_around_a_reserved_one");
    let output = other.env("RESERVED_PORT", port.to_string()).output().expect("it starts");
    assert!(output.status.success(), "{output:?}");
}

#[test]
#[ignore = "runs in another process, which the test above starts"]
fn take_the_ports_around_a_reserved_one() {
    let reserved: u16 = setting("RESERVED_PORT", 0);
    let mut port = 0;
    while port < reserved {
        port = free_ports(1)[0];
        assert_ne!(port, reserved);
    }
}

#[test]
fn a_port_with_a_listener_is_skipped() {
    let mut other = ignored_test(&[], "harness::listen_at_the_next_port");
    let output = other.output().expect("it starts");
    assert!(output.status.success(), "{output:?}");
}

#[test]
#[ignore = "runs in a process without other tests, which the test above starts"]
fn listen_at_the_next_port() {
    let next = free_ports(1)[0] + 1;
    // If the bind fails, another program already listens there, which serves the test just as well.
    let _listener = TcpListener::bind(("127.0.0.1", next));
    assert!(!free_ports(3).contains(&next));
}

#[test]
fn a_second_cluster_does_not_wait_for_the_first_of_the_same_test() {
    let mut other = ignored_test(&["timeout", "60"], "harness::create_two_clusters");
    let output = other.env_remove("CONCURRENT_CLUSTERS").output().expect("it starts");
    assert!(output.status.success(), "{output:?}");
}

#[test]
#[ignore = "runs in a process without other tests, which the test above starts"]
fn create_two_clusters() {
    let first = Cluster::empty();
    let second = Cluster::empty();
    assert_ne!(first.directory(), second.directory());
}

#[test]
#[should_panic(expected = "there is no ignored test harness::renamed")]
fn a_child_process_does_not_pass_without_its_test() {
    ignored_test(&[], "harness::renamed");
}

//! Tests of push-pulls and packets.

use std::net::IpAddr;

use super::*;

#[test]
fn a_push_pull_brings_one_reply() {
    run(async {
        // A new server sends a push-pull to a member, which is how it discovers the cluster.
        let a = Node::outsider(A);
        let b = Node::member(B);
        a.transport.push_pull(b.target(), "hello".into());
        assert_eq!(a.replies(1).await, vec![Ok("you said hello".into())]);
        let large = Bytes::from(vec![1; MAX_PUSH_PULL_BYTES - 100]);
        a.transport.push_pull(b.target(), large.clone());
        let reply = a.replies(1).await.remove(0).expect("it fits");
        assert_eq!(reply.len(), b"you said ".len() + large.len());
    });
}

#[test]
fn a_failed_push_pull_reports_the_cause() {
    run(async {
        let a = Node::member(A);
        let b = Node::member(B);
        a.transport.push_pull(b.target(), "decline me".into());
        let declined = "it declined: it closed without a reply".to_owned();
        assert_eq!(a.replies(1).await, vec![Err(declined)]);

        let outsider = Node::outsider(C);
        outsider.transport.set_cluster(FOREIGN_CLUSTER);
        outsider.transport.push_pull(b.target(), "hello".into());
        let refused =
            "the peer refuses: it belongs to another cluster, 0000000000000007; correct the address, or stop the \
             server that is in the wrong cluster".to_owned();
        assert_eq!(outsider.replies(1).await, vec![Err(refused)]);

        a.transport.push_pull(b.target(), vec![0; MAX_PUSH_PULL_BYTES + 1].into());
        let too_large =
            "the request has 1048577 bytes; a push-pull carries at most 1048576".to_owned();
        assert_eq!(a.replies(1).await, vec![Err(too_large)]);

        b.transport.shutdown().await;
        a.transport.push_pull(b.target(), "hello".into());
        assert!(a.replies(1).await[0].is_err(), "no server listens");
    });
}

#[test]
fn only_push_pulls_over_the_limit_fail() {
    run(async {
        let a = Node::member(A);
        let b = Node::member(B);
        for _ in 0..MAX_OUTGOING_PUSH_PULLS + 3 {
            a.transport.push_pull(b.target(), "hello".into());
        }
        assert!(a.recorded.replies.borrow().is_empty(), "no event comes from inside a call");
        let replies = a.replies(MAX_OUTGOING_PUSH_PULLS + 3).await;
        assert_eq!(replies.iter().filter(|reply| reply.is_err()).count(), 3);
    });
}

#[test]
fn packets_come_with_the_address_of_their_sender() {
    run(async {
        let a = Node::outsider(A);
        let b = Node::outsider(B);
        for i in 0..100_u8 {
            a.transport.send_packet(b.target(), Bytes::from(vec![i; 1 + i as usize]));
        }
        a.transport.send_packet(b.target(), Bytes::from(vec![100; MAX_PACKET_BYTES]));
        until("all came", || b.recorded.packets.borrow().len() == 101).await;
        for (i, (from, packet)) in b.recorded.packets.borrow().iter().enumerate() {
            assert_eq!((from, packet[0] as usize), (&a.target(), i));
        }
        assert_eq!(b.recorded.packets.borrow()[100].1.len(), MAX_PACKET_BYTES);
    });
}

#[test]
fn a_port_of_all_addresses_serves_both_families_and_names() {
    run(async {
        let (a, b) = (Node::outsider(A), Node::at(B, ([0; 4], 0).into()).expect("a free port"));
        let has_ipv6 = std::net::UdpSocket::bind("[::1]:0").is_ok();
        for host in ["127.0.0.1", "localhost"].into_iter().chain(has_ipv6.then_some("[::1]")) {
            a.transport.push_pull(format!("{host}:{}", b.addr().port()), "hello".into());
            assert!(a.replies(1).await[0].is_ok(), "{host}");
        }
        a.transport.send_packet(format!("localhost:{}", b.addr().port()), "ping".into());
        until("the packet came", || !b.recorded.packets.borrow().is_empty()).await;
        assert_eq!(b.recorded.packets.borrow()[0].0, a.target());
        b.transport.send_packet(a.target(), "ack".into());
        until("the answer came", || !a.recorded.packets.borrow().is_empty()).await;
    });
}

#[test]
fn a_server_with_several_addresses_sends_from_that_of_the_route_while_it_has_it() {
    run_on_both(async || {
        let [first, second, near] =
            [[127, 0, 0, 1], [127, 9, 0, 1], [127, 9, 0, 2]].map(IpAddr::from);
        let config = config(A, None);
        let host = config.host.clone();
        host.publish(vec![first, second]);
        let a = Node::with(config).expect("a free port");
        let b = Node::outsider(B);
        let c = Node::at(C, (near, 0).into()).expect("a free port");
        let extra_addr = SocketAddr::new(second, a.addr().port()).to_string();
        let source_at = async |peer: &Node| {
            a.transport.send_packet(peer.target(), "ping".into());
            until("the packet came", || !peer.recorded.packets.borrow().is_empty()).await;
            peer.recorded.packets.take().remove(0).0
        };

        assert_eq!(source_at(&b).await, a.target());
        // The kernel uses the first loopback address as the source for all of loopback, even if
        // another one is closer to the destination.
        assert_eq!(source_at(&c).await, a.target());
        c.transport.send_packet(extra_addr.clone(), "ack".into());
        until("the answer came", || !a.recorded.packets.borrow().is_empty()).await;
        c.transport.push_pull(extra_addr.clone(), "hello".into());
        assert!(c.replies(1).await[0].is_ok());

        host.publish(vec![second]);
        assert_eq!(source_at(&b).await, extra_addr);
    });
}

#[test]
fn a_packet_over_the_limit_is_dropped_not_cut() {
    run(async {
        let b = Node::outsider(B);
        let sender = std::net::UdpSocket::bind("127.0.0.1:0").expect("a free port");
        sender.send_to(&vec![1; MAX_PACKET_BYTES + 1], b.addr()).expect("loopback takes it");
        sender.send_to(b"small", b.addr()).expect("loopback takes it");
        until("one came", || !b.recorded.packets.borrow().is_empty()).await;
        assert_eq!(b.recorded.packets.borrow()[0].1, "small");
    });
}

//! Tests that links deliver messages whole and in order while both ends are running.

use bytes::Buf;
use futures_lite::future::or;
use futures_lite::io::{self, AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::prng::Prng;
use crate::runtime::{self, StreamSocket};

#[test]
fn messages_of_all_sizes_arrive_whole_and_in_order() {
    run(async {
        let a = Node::member(A);
        let b = Node::member(B);
        a.link_to(B, &b).await;
        let sizes = [1, 100, 70_000, 3, 5_000_000, 128 << 10, 1, 999];
        let sent: Vec<Bytes> = sizes.iter().map(|size| vec![*size as u8; *size].into()).collect();
        for body in &sent {
            assert!(a.send(B, body));
        }
        until("all came", || b.recorded.messages.borrow().len() == sent.len()).await;
        assert_eq!(b.recorded.bodies(), sent);
        assert!(b.recorded.messages.borrow().iter().all(|(from, _)| *from == A));
    });
}

#[test]
fn large_appends_arrive_whole_after_partial_writes() {
    run_on_both(async || exchange_large_appends(&Node::member(A), &Node::member(B)).await);
}

#[test]
fn each_direction_has_a_link_of_its_own() {
    run(async {
        let a = Node::member(A);
        let b = Node::member(B);
        a.link_to(B, &b).await;
        assert!(!b.send(A, b"too early"), "b has not dialed");
        b.link_to(A, &a).await;
        assert!(a.send(B, b"ping") && b.send(A, b"pong"));
        until("both came", || !a.recorded.bodies().is_empty() && !b.recorded.bodies().is_empty())
            .await;
        assert_eq!(
            (a.recorded.bodies(), b.recorded.bodies()),
            (vec!["pong".into()], vec!["ping".into()])
        );
    });
}

#[test]
fn a_stopped_peer_refuses_the_next_dial() {
    run(async {
        let a = Node::member(A);
        let b = Node::member(B);
        a.link_to(B, &b).await;
        assert!(a.recorded.refused.borrow().is_empty());
        b.transport.shutdown().await;
        until("the refusal is reported", || a.recorded.refused.borrow().contains(&B)).await;
    });
}

#[test]
fn an_urgent_message_overtakes_those_that_a_peer_does_not_read() {
    run(async {
        let listener = listen();
        let a = Node::member(A);
        a.transport.set_peer(B, listener.addr().to_string());
        let _unread = accept_raw_link(&listener, B).await;
        until("the link is up", || a.recorded.is_up(B)).await;
        assert!(a.send(B, &vec![1; 1 << 20]));
        let repeat = async {
            loop {
                assert!(a.transport.send_urgent(B, message(b"urgent", &[])));
                AsyncTimer::new(Duration::from_millis(1)).await;
            }
        };
        let first = async { accept_raw_link(&listener, B).await.next_frame().await };
        assert_eq!(or(first, repeat).await.expect("a message"), "urgent");
    });
}

#[test]
fn the_parts_of_a_slow_message_are_reported() {
    run(async {
        let b = Node::member(B);
        let link = raw_link(A, &b).await;
        let mut frame = frame::build(|out| out.extend_from_slice(&[1; 10_000]));
        while b.recorded.ages.borrow().len() < 2 {
            link.write_all(frame.split_to(1)).await.expect("it reads");
            AsyncTimer::new(Duration::from_millis(1)).await;
        }
        assert!(b.recorded.bodies().is_empty() && b.recorded.ages.borrow().is_sorted());
    });
}

#[test]
fn messages_sent_without_yielding_leave_in_one_write() {
    run(async {
        let listener = listen();
        let a = Node::member(A);
        a.transport.set_peer(B, listener.addr().to_string());
        let mut stream = listener.accept().await.expect("a dialer comes");
        let answer = HelloResponse {
            predecessor: None,
            latest_format: StoreFormat::LATEST,
            rejection: None,
            version: PROTOCOL_VERSION,
            cluster: None,
            node: B,
        };
        stream.write_all(&frame::build(|out| answer.encode(out))).await.expect("it reads");
        let mut buffer = vec![0; 1 << 16];
        let hello_bytes = stream.read(&mut buffer).await.expect("a hello");
        assert_eq!(hello_bytes, frame::HEADER_BYTES + 32);
        until("the link is up", || a.recorded.is_up(B)).await;
        for _ in 0..100 {
            assert!(a.send(B, b"small"));
        }
        let mut read_bytes = stream.read(&mut buffer).await.expect("the messages");
        if read_bytes == frame::KEEPALIVE.len() {
            // On a busy machine, a keepalive can come before the messages.
            read_bytes = stream.read(&mut buffer).await.expect("the messages");
        }
        assert_eq!(read_bytes, 100 * (frame::HEADER_BYTES + 5));
    });
}

#[test]
fn a_link_recovers_after_a_restart_of_the_peer_without_old_messages() {
    run(async {
        let a = Node::member(A);
        let b = Node::member(B);
        a.link_to(B, &b).await;
        let addr = b.addr();
        b.transport.shutdown().await;
        until("the loss is noticed", || !a.recorded.is_up(B)).await;
        assert!(!a.send(B, b"into the void"));

        let restarted = Node::at(B, addr).expect("lingering connections do not take the port");
        restarted.transport.set_cluster(CLUSTER);
        until("the link is back", || a.recorded.is_up(B)).await;
        assert!(a.send(B, b"welcome back"));
        until("it came", || !restarted.recorded.bodies().is_empty()).await;
        assert_eq!(restarted.recorded.bodies(), vec!["welcome back"]);
    });
}

/// Forwards one connection, and cuts it after `cut_bytes` from the dialer.
async fn forward(listener: &StreamListener, to: SocketAddr, cut_bytes: u64) {
    let dialer = listener.accept().await.expect("a dialer comes");
    let acceptor = StreamSocket::connect(&to.into(), DEADLINE).await.expect("it listens");
    let (from_dialer, to_dialer) = io::split(dialer);
    let (from_acceptor, to_acceptor) = io::split(acceptor);
    let there = io::copy(from_dialer.take(cut_bytes), to_acceptor);
    let back = io::copy(from_acceptor, to_dialer);
    or(there, back).await.expect("neither end breaks first");
}

#[test]
fn a_cut_connection_loses_messages_but_never_corrupts_or_reorders_them() {
    run(async {
        let a = Node::member(A);
        let b = Node::member(B);
        let listener = listen();
        a.transport.set_peer(B, listener.addr().to_string());
        let cutter = {
            let to = b.addr();
            runtime::spawn(async move {
                let mut prng = Prng::new(4);
                for _ in 0..5 {
                    forward(&listener, to, 40 + prng.below(200_000)).await;
                }
                forward(&listener, to, u64::MAX).await;
            })
        };
        let last = u64::MAX;
        let has_last = || b.recorded.bodies().last().is_some_and(|body| numbered(last) == *body);
        let start = Instant::now();
        let mut number = 0;
        while a.recorded.link_changes.borrow().len() < 11 {
            assert!(start.elapsed() < DEADLINE, "timed out: five cuts, six times up");
            a.send(B, &numbered(number));
            number += 1;
            AsyncTimer::new(Duration::from_micros(100)).await;
        }
        assert!(a.send(B, &numbered(last)), "the link is up");
        until("the last one came", has_last).await;
        let bodies = b.recorded.bodies();
        assert!(bodies.len() > 100, "many came");
        assert!(bodies.windows(2).all(|two| two[0] < two[1]), "in order");
        assert!(bodies.iter().all(|body| numbered(body.as_ref().get_u64()) == *body), "whole");
        cutter.cancel().await;
    });
}

/// Returns a message that begins with `number`, which determines its length and bytes.
fn numbered(number: u64) -> Bytes {
    let mut body = BytesMut::new();
    body.put_u64(number);
    body.put_bytes(number as u8, (number % 3000) as usize);
    body.freeze()
}

#[test]
fn a_link_comes_up_once_both_ends_have_joined_the_cluster() {
    run(async {
        let a = Node::outsider(A);
        let b = Node::outsider(B);
        a.transport.set_peer(B, b.addr().to_string());
        a.transport.set_cluster(CLUSTER);
        let dialer = non_member(C, Some(CLUSTER));
        assert!(dial_peer(&dialer, &b.target(), ConnectionPurpose::Link, None).await.is_err());
        assert!(!a.recorded.is_up(B));
        b.transport.set_cluster(CLUSTER);
        until("the link is up", || a.recorded.is_up(B)).await;
    });
}

#[test]
fn a_peer_that_does_not_read_uses_bounded_memory_and_does_not_block_others() {
    run(async {
        let listener = listen();
        let a = Node::member(A);
        let c = Node::member(C);
        a.transport.set_peer(B, listener.addr().to_string());
        let _never_read = accept_raw_link(&listener, B).await;
        until("the link is up", || a.recorded.is_up(B)).await;
        let mebibyte = vec![1; 1 << 20];
        // The size of the socket's buffer does not matter, because nothing is written until this
        // task yields.
        let taken = (0..1000).take_while(|_| a.send(B, &mebibyte)).count();
        assert!((32..=33).contains(&taken), "{taken} MiB were taken in one turn");
        assert!(a.recorded.is_up(B), "a slow peer is not a lost one");

        a.link_to(C, &c).await;
        assert!(a.send(C, b"undisturbed"));
        until("it came", || !c.recorded.bodies().is_empty()).await;
    });
}

#[test]
fn keepalives_keep_an_idle_link_up_and_are_not_delivered() {
    run(async {
        let a = Node::member(A);
        let b = Node::member(B);
        a.link_to(B, &b).await;
        // Wait until a second link without keepalives times out, which shows that more than the
        // idle timeout has passed.
        let silent = raw_link(C, &b).await;
        assert!(is_closed(&silent).await);
        assert!(a.recorded.is_up(B) && b.recorded.bodies().is_empty());
        assert!(a.send(B, b"still here"));
        until("it came", || !b.recorded.bodies().is_empty()).await;
    });
}

#[test]
fn a_link_follows_its_peer_to_a_new_address_and_resolves_names() {
    run(async {
        let a = Node::member(A);
        let old = Node::member(B);
        let new = Node::member(B);
        a.link_to(B, &old).await;
        a.transport.set_peer(B, format!("localhost:{}", new.addr().port()));
        let link_changes = [(B, true), (B, false), (B, true)];
        until("the link is up again", || *a.recorded.link_changes.borrow() == link_changes).await;
        assert!(a.send(B, b"moved"));
        until("it came", || !new.recorded.bodies().is_empty()).await;
        assert!(old.recorded.bodies().is_empty());
    });
}

#[test]
fn messages_sent_before_a_removal_or_a_shutdown_still_arrive() {
    run(async {
        let a = Node::member(A);
        let b = Node::member(B);
        let c = Node::member(C);
        a.link_to(B, &b).await;
        a.link_to(C, &c).await;
        assert!(a.send(B, b"you are removed"));
        a.transport.remove_peer(B);
        assert!(!a.send(B, b"more"), "no link any more");
        let large = vec![7; 8 << 20];
        assert!(a.send(C, &large) && a.send(C, b"goodbye"));
        a.transport.send_packet(c.target(), "leaving".into());
        a.transport.shutdown().await;
        assert!(!a.recorded.is_up(B) && !a.recorded.is_up(C));
        until("all came", || b.recorded.bodies().len() == 1 && c.recorded.bodies().len() == 2)
            .await;
        until("the packet came", || c.recorded.packets.borrow().len() == 1).await;
    });
}

#[test]
fn a_taken_port_is_named() {
    run(async {
        let a = Node::outsider(A);
        let taken = Node::at(B, a.addr()).err().expect("a has the port").to_string();
        assert!(taken.starts_with(&format!("{}/tcp is in use by another", a.addr())), "{taken}");

        // A port that is free for UDP may have a TCP connection, so the port is chosen for TCP.
        let with_udp = || {
            let addr = std::net::TcpListener::bind("127.0.0.1:0").ok()?.local_addr().ok()?;
            Some((addr, std::net::UdpSocket::bind(addr).ok()?))
        };
        let (addr, _udp) = (0..100).find_map(|_| with_udp()).expect("a free port");
        let taken = Node::at(B, addr).err().expect("the socket has the port").to_string();
        assert!(taken.starts_with(&format!("{addr}/udp is in use")), "{taken}");

        let elsewhere = SocketAddr::from(([192, 0, 2, 1], 8401));
        let unbound = Node::at(B, elsewhere).err().expect("not of this machine").to_string();
        assert!(unbound.starts_with("cannot listen on 192.0.2.1:8401: "), "{unbound}");
    });
}

//! Tests of foreign clusters, invalid bytes, floods and silent peers.

use std::assert_matches;

use futures_lite::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::runtime::StreamSocket;

#[test]
fn a_rejected_dialer_learns_the_cause() {
    run(async {
        let member = Node::member(A);
        let outsider = Node::outsider(B);
        let link = |cluster, to| (ConnectionPurpose::Link, cluster, to);
        assert_eq!(
            rejection_message(link(Some(FOREIGN_CLUSTER), Some(A)), &member).await,
            "it belongs to another cluster, 0000000000000007; correct the address, or stop the \
             server that is in the wrong cluster"
        );
        assert_eq!(
            rejection_message(link(Some(CLUSTER), Some(B)), &member).await,
            "its address now belongs to node 000000000000000a"
        );
        assert_eq!(
            rejection_message(link(Some(CLUSTER), Some(B)), &outsider).await,
            "it is not a member of a cluster yet"
        );
        assert_eq!(*outsider.recorded.named_by.borrow(), [CLUSTER], "a cluster knows its id");
        assert_eq!(
            rejection_message((ConnectionPurpose::PushPull, Some(FOREIGN_CLUSTER), None), &member)
                .await,
            "it belongs to another cluster, 0000000000000007; correct the address, or stop the \
             server that is in the wrong cluster"
        );
    });
}

#[test]
fn a_former_member_is_fenced_by_the_cluster_recovered_from_its_peer() {
    run(async {
        let former = Node::member(A);
        let forced = Node::outsider(C);
        forced.transport.set_cluster(FOREIGN_CLUSTER);
        former.transport.set_peer(B, forced.target());
        until("the dial fails", || former.recorded.failed.borrow().contains(&B)).await;
        let host = "127.0.0.1".to_owned();
        let dial = ForeignDial { cluster: CLUSTER, from: A, to: B, host };
        assert_eq!(forced.recorded.foreign_dials.borrow()[0], dial);
        assert!(former.recorded.successors.borrow().is_empty());

        let predecessor = PredecessorLog { cluster: 7, node: B.0, index: 9, term: 2, revision: 5 };
        forced.recorded.predecessor.set(Some(predecessor));
        until("it is told", || !former.recorded.successors.borrow().is_empty()).await;
        let successor = SuccessorCluster { cluster: FOREIGN_CLUSTER, predecessor };
        assert_eq!(former.recorded.successors.borrow()[0], (B, successor));
    });
}

#[test]
fn garbage_ends_its_own_connection_and_no_other() {
    run(async {
        let a = Node::member(A);
        let b = Node::member(B);
        a.link_to(B, &b).await;

        let mut browser =
            StreamSocket::connect(&b.addr().into(), DEADLINE).await.expect("it listens");
        browser.write_all(b"GET / HTTP/1.1\r\nHost: b\r\n\r\n").await.expect("it is read");
        assert_eq!(browser.read(&mut [0; 16]).await.unwrap_or(0), 0, "closed without an answer");

        let oversized = raw_link(C, &b).await;
        let claim = BytesMut::from(&[0xff, 0xff, 0xff, 0x7f, 0, 0, 0, 0][..]);
        oversized.write_all(claim).await.expect("it is read");
        assert!(is_closed(&oversized).await);

        let corrupt = raw_link(C, &b).await;
        let mut bytes = frame::build(|out| out.put_slice(b"damaged"));
        bytes[frame::HEADER_BYTES] ^= 1;
        corrupt.write_all(bytes).await.expect("it is read");
        assert!(is_closed(&corrupt).await);

        assert!(a.send(B, b"undisturbed"));
        until("it came", || !b.recorded.bodies().is_empty()).await;
        assert_eq!(b.recorded.bodies(), vec!["undisturbed"]);
    });
}

#[test]
fn a_dialer_of_another_version_gets_the_version_in_the_rejection() {
    run(async {
        let b = Node::member(B);
        let stream = StreamSocket::connect(&b.addr().into(), DEADLINE).await.expect("it listens");
        let connection =
            PeerConnection::new(MaybeTlsStream::plaintext(stream)).expect("it is connected");
        let hello = frame::build(|out| out.put_slice(b"MOKV\x63\x00 a hello of version 99"));
        connection.write_all(hello).await.expect("it is read");
        let answer = HelloResponse::decode(&connection.next_frame().await.expect("an answer"));
        let answer = answer.expect("answers keep their layout");
        assert_eq!(
            answer.rejection.map(|rejection| answer.explain(rejection)).as_deref(),
            Some("it speaks version 1 of the peer protocol, this node version 1")
        );
        assert!(is_closed(&connection).await);
    });
}

#[test]
fn connections_that_never_say_hello_do_not_keep_peers_out() {
    run(async {
        let a = Node::member(A);
        let b = Node::member(B);
        let mut idle = Vec::new();
        for _ in 0..=MAX_HANDSHAKES {
            idle.push(StreamSocket::connect(&b.addr().into(), DEADLINE).await.expect("it listens"));
        }
        a.link_to(B, &b).await;
        let oldest = wait::within(DEADLINE, idle[0].read(&mut [0])).await;
        assert_matches!(oldest, Some(Ok(0) | Err(_)), "the oldest made room");
        let last = idle.last_mut().expect("there are many");
        let last = wait::within(DEADLINE, last.read(&mut [0])).await;
        assert_matches!(last, Some(Ok(0) | Err(_)), "the others ran out of time");
        assert!(a.recorded.is_up(B));
    });
}

#[test]
fn links_and_push_pulls_over_their_limits_are_rejected_and_open_links_stay_up() {
    run(async {
        let a = Node::member(A);
        let b = Node::member(B);
        a.link_to(B, &b).await;
        let mut others = Vec::new();
        for id in 1..MAX_INBOUND_LINKS as u64 {
            others.push(raw_link(NodeId(1000 + id), &b).await);
        }
        let busy = "it serves as many peers as it may";
        assert_eq!(
            rejection_message((ConnectionPurpose::Link, Some(CLUSTER), None), &b).await,
            busy
        );

        let mut idle_requesters = Vec::new();
        for _ in 0..MAX_INBOUND_PUSH_PULLS {
            let requester = non_member(C, None);
            let called =
                dial_peer(&requester, &b.target(), ConnectionPurpose::PushPull, None).await;
            idle_requesters.push(called.expect("accepted"));
        }
        assert_eq!(rejection_message((ConnectionPurpose::PushPull, None, None), &b).await, busy);
        assert!(
            is_closed(&idle_requesters[0]).await,
            "an asker that asks nothing runs out of time"
        );
        assert!(a.send(B, b"undisturbed"));
        until("it came", || !b.recorded.bodies().is_empty()).await;
    });
}

#[test]
fn a_newer_link_of_a_peer_replaces_its_older_one() {
    run(async {
        let b = Node::member(B);
        let older = raw_link(C, &b).await;
        let newer = raw_link(C, &b).await;
        assert!(is_closed(&older).await);
        newer.write_all(frame::build(|out| out.put_slice(b"new"))).await.expect("it is read");
        until("it came", || !b.recorded.bodies().is_empty()).await;
        assert_eq!(b.recorded.messages.take(), vec![(C, Bytes::from_static(b"new"))]);
    });
}

#[test]
fn silence_ends_a_link_on_either_side() {
    run(async {
        let listener = listen();
        let a = Node::member(A);
        a.transport.set_peer(B, listener.addr().to_string());
        // This test serves both connections, keeps them open and sends nothing.
        let silent_acceptor = accept_raw_link(&listener, B).await;
        let silent_dialer = raw_link(C, &a).await;
        until("the link is up", || a.recorded.is_up(B)).await;
        until("the dialer gives up", || !a.recorded.is_up(B)).await;
        assert!(is_closed(&silent_dialer).await);
        drop(silent_acceptor);
    });
}

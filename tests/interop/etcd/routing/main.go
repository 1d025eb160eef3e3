// Routing uses api.KV as the client of the Go program does that mökv replaces: it dials mokv://HOST:PORT
// with its own resolver and picker. All calls must work before and after the leader is killed, and
// after its return.
//
// usage: routing MOKV_BINARY
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"maps"
	"net"
	"os"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"go.etcd.io/etcd/tests/v3/mokv/cluster"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
)

const (
	// The time in which the client must follow a change of the members.
	followTimeout = 60 * time.Second
	retryPause    = 20 * time.Millisecond
)

type test struct {
	members cluster.Cluster
	client  *grpc.ClientConn
	// The values that the cluster must have.
	values  map[string]string
	lastKey string
}

// emptyAuthority is plaintext that counts the connections with an authority. With one, the test would
// miss its point.
type emptyAuthority struct {
	credentials.TransportCredentials
	others atomic.Int64
}

func (e *emptyAuthority) ClientHandshake(ctx context.Context, authority string, socket net.Conn) (net.Conn, credentials.AuthInfo, error) {
	if authority != "" {
		e.others.Add(1)
	}
	return e.TransportCredentials.ClientHandshake(ctx, authority, socket)
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: routing MOKV_BINARY")
	}
	directory, err := os.MkdirTemp("", "mokv-routing-")
	if err != nil {
		log.Fatal(err)
	}

	t := test{members: cluster.New(os.Args[1], directory), values: map[string]string{}}
	err = t.run()
	t.members.Kill()
	logs := t.members.Logs()
	if err = errors.Join(err, os.RemoveAll(directory)); err != nil {
		log.Fatalf("%s%v", logs, err)
	}
	fmt.Println("writes went to the leader and reads to the followers, before and after a change of leader")
}

func (t *test) run() error {
	if err := t.members.Start(); err != nil {
		return err
	}
	leader, followers, err := roles(t.members)
	if err != nil {
		return err
	}

	// The resolver asks only its target, which must outlive the leader.
	plaintext := &emptyAuthority{TransportCredentials: insecure.NewCredentials()}
	if t.client, err = dial(scheme+"://"+followers[0].Endpoint, plaintext); err != nil {
		return err
	}
	defer t.client.Close()
	if err = t.check("at the start", t.members); err != nil {
		return err
	}

	// The exit status of a killed process is an error.
	_ = leader.Stop(syscall.SIGKILL)
	if err = t.check("without the first leader", followers); err != nil {
		return err
	}

	if err = t.members.Start(); err != nil {
		return err
	}
	if err = t.check("after its return", t.members); err != nil {
		return err
	}

	if plaintext.others.Load() > 0 {
		return errors.New("grpc-go now sends an authority for a target without a path")
	}
	return nil
}

// roles returns the leader among the members, once there is one, and the others.
func roles(members cluster.Cluster) (*cluster.Member, cluster.Cluster, error) {
	for deadline := time.Now().Add(followTimeout); time.Now().Before(deadline); time.Sleep(retryPause) {
		for i, member := range members {
			if isLeader, _ := member.IsLeader(); isLeader {
				return member, slices.Delete(slices.Clone(members), i, i+1), nil
			}
		}
	}
	return nil, nil, errors.New("no member leads")
}

// errNotFollowed marks the failures that are right while the client has old addresses or roles.
var errNotFollowed = errors.New("the client has not followed the members")

// check repeats a round of calls until each has reached the right one of the running members.
func (t *test) check(phase string, running cluster.Cluster) error {
	ctx, cancel := context.WithTimeout(context.Background(), followTimeout)
	defer cancel()

	for ; ; time.Sleep(retryPause) {
		err := t.round(ctx, phase, running)
		if err == nil {
			return nil
		}
		isTemporary := errors.Is(err, errNotFollowed) || status.Code(err) == codes.Unavailable
		if !isTemporary || ctx.Err() != nil {
			return fmt.Errorf("%s: %w", phase, err)
		}
	}
}

// round leaves one further key. It can be repeated after a failure.
func (t *test) round(ctx context.Context, key string, running cluster.Cluster) error {
	leader, followers, err := roles(running)
	if err != nil {
		return err
	}

	t.lastKey = key
	t.values[key] = "the value " + key
	for _, write := range []struct {
		method  string
		request message
	}{
		{setMethod, message{keyField: {key}, valueField: {t.values[key]}}},
		{setMethod, message{keyField: {"deleted"}, valueField: {"value"}}},
		{deleteMethod, message{keyField: {"deleted"}}},
		{deleteMethod, message{keyField: {"missing"}}},
	} {
		var served peer.Peer
		response := message{}
		if err := t.client.Invoke(ctx, write.method, write.request, response, grpc.Peer(&served)); err != nil {
			return fmt.Errorf("%s: %w", write.method, err)
		}
		if !response.isTrue(okField) {
			return fmt.Errorf("%s %v is not ok", write.method, write.request)
		}
		if served.Addr.String() != leader.Endpoint {
			return fmt.Errorf("%w: %s went to %s", errNotFollowed, write.method, served.Addr)
		}
	}

	for _, read := range []func(context.Context, grpc.CallOption) error{t.getPresent, t.getDeleted, t.list} {
		unused := map[string]bool{}
		for _, follower := range followers {
			unused[follower.Endpoint] = true
		}
		for range followers {
			var served peer.Peer
			if err := read(ctx, grpc.Peer(&served)); err != nil {
				return err
			}
			delete(unused, served.Addr.String())
		}
		if len(unused) > 0 {
			return fmt.Errorf("%w: no read went to %v", errNotFollowed, unused)
		}
	}
	return nil
}

func (t *test) getPresent(ctx context.Context, option grpc.CallOption) error {
	key := t.lastKey
	response := message{}
	if err := t.client.Invoke(ctx, getMethod, message{keyField: {key}}, response, option); err != nil {
		return fmt.Errorf("get: %w", err)
	}
	if response.text(keyField) != key || response.text(valueField) != t.values[key] {
		return fmt.Errorf("get of %q returned %v", key, response)
	}
	return nil
}

func (t *test) getDeleted(ctx context.Context, option grpc.CallOption) error {
	err := t.client.Invoke(ctx, getMethod, message{keyField: {"deleted"}}, message{}, option)
	if status.Code(err) != codes.NotFound {
		return fmt.Errorf("get of a deleted key did not end with NOT_FOUND: %w", err)
	}
	return nil
}

func (t *test) list(ctx context.Context, option grpc.CallOption) error {
	stream, err := t.client.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, listMethod, option)
	if err == nil {
		err = errors.Join(stream.SendMsg(message{}), stream.CloseSend())
	}
	if err != nil {
		return fmt.Errorf("list: %w", err)
	}

	listed := map[string]string{}
	for {
		item := message{}
		if err = stream.RecvMsg(item); err != nil {
			break
		}
		listed[item.text(keyField)] = item.text(valueField)
	}
	if err != io.EOF {
		return fmt.Errorf("list: %w", err)
	}
	if !maps.Equal(listed, t.values) {
		return fmt.Errorf("listed %v instead of %v", listed, t.values)
	}
	return nil
}

package main

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/attributes"
	"google.golang.org/grpc/balancer"
	"google.golang.org/grpc/balancer/base"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/resolver"
)

const (
	// The name of the target's scheme, and of the balancer.
	scheme          = "mokv"
	serviceConfig   = `{"loadBalancingConfig": [{"` + scheme + `": {}}]}`
	refreshInterval = 100 * time.Millisecond
)

// leaderKey is the attribute that marks the leader's address.
type leaderKey struct{}

func init() {
	resolver.Register(resolverBuilder{})
	balancer.Register(base.NewBalancerBuilder(scheme, pickerBuilder{}, base.Config{}))
}

func dial(target string, transport credentials.TransportCredentials) (*grpc.ClientConn, error) {
	encoding := grpc.WithDefaultCallOptions(grpc.ForceCodec(codec{}))
	return grpc.NewClient(target, grpc.WithTransportCredentials(transport), encoding)
}

// resolverBuilder has no OverrideAuthority. So grpc-go sends the target's path as the authority, and
// mokv://HOST:PORT has none.
type resolverBuilder struct{}

func (resolverBuilder) Scheme() string { return scheme }

func (resolverBuilder) Build(target resolver.Target, client resolver.ClientConn, _ resolver.BuildOptions) (resolver.Resolver, error) {
	seed, err := dial(target.URL.Host, insecure.NewCredentials())
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithCancel(context.Background())
	r := &memberResolver{seed: seed, client: client, cancel: cancel}
	go r.follow(ctx)
	return r, nil
}

// memberResolver reports the members that GetServers returns at the target.
type memberResolver struct {
	seed   *grpc.ClientConn
	client resolver.ClientConn
	cancel context.CancelFunc
}

func (r *memberResolver) follow(ctx context.Context) {
	var known []server
	for ticker := time.NewTicker(refreshInterval); ctx.Err() == nil; <-ticker.C {
		servers, err := getServers(ctx, r.seed)
		if err != nil {
			r.client.ReportError(err)
			continue
		}
		if slices.Equal(servers, known) {
			continue
		}
		known = servers

		state := resolver.State{ServiceConfig: r.client.ParseServiceConfig(serviceConfig)}
		for _, server := range servers {
			role := attributes.New(leaderKey{}, server.isLeader)
			state.Addresses = append(state.Addresses, resolver.Address{Addr: server.addr, Attributes: role})
		}
		if err := r.client.UpdateState(state); err != nil {
			r.client.ReportError(err)
		}
	}
}

// ResolveNow does nothing, because the next refresh is soon.
func (r *memberResolver) ResolveNow(resolver.ResolveNowOptions) {}

func (r *memberResolver) Close() {
	r.cancel()
	_ = r.seed.Close()
}

type pickerBuilder struct{}

func (pickerBuilder) Build(info base.PickerBuildInfo) balancer.Picker {
	p := &picker{}
	for connection, ready := range info.ReadySCs {
		if ready.Address.Attributes.Value(leaderKey{}) == true {
			p.leader = connection
		} else {
			p.followers = append(p.followers, connection)
		}
	}
	return p
}

// picker sends Set and Delete to the leader, and Get and List to the followers in turn.
type picker struct {
	leader    balancer.SubConn
	followers []balancer.SubConn
	reads     atomic.Uint64
}

func (p *picker) Pick(call balancer.PickInfo) (balancer.PickResult, error) {
	var picked balancer.SubConn
	switch call.FullMethodName {
	case setMethod, deleteMethod:
		picked = p.leader
	case getMethod, listMethod:
		if len(p.followers) > 0 {
			picked = p.followers[p.reads.Add(1)%uint64(len(p.followers))]
		}
	default:
		return balancer.PickResult{}, errors.New("no route for " + call.FullMethodName)
	}

	if picked == nil {
		return balancer.PickResult{}, balancer.ErrNoSubConnAvailable
	}
	return balancer.PickResult{SubConn: picked}, nil
}

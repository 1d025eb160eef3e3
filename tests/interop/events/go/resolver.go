package main

import (
	"context"
	"net"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/client/v3/naming/endpoints"
	"go.etcd.io/etcd/client/v3/naming/resolver"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"
)

const (
	resolverService = "grpc-resolver"
	// So many calls in turn reach each server of a test.
	callsPerRound = 16
)

// balanced starts a gRPC server for each word, and calls the servers through etcd's resolver.
type balanced struct {
	session   *concurrency.Session
	manager   endpoints.Manager
	health    grpc_health_v1.HealthClient
	byAddress sync.Map
}

func startResolver(members []string) (program, error) {
	client, err := clientv3.New(clientv3.Config{Endpoints: members})
	if err != nil {
		return nil, err
	}
	session, err := concurrency.NewSession(client, concurrency.WithTTL(int(leaseTTL.Seconds())))
	if err != nil {
		return nil, err
	}
	manager, err := endpoints.NewManager(client, resolverService)
	if err != nil {
		return nil, err
	}

	builder, err := resolver.NewBuilder(client)
	if err != nil {
		return nil, err
	}
	connection, err := grpc.NewClient("etcd:///"+resolverService,
		grpc.WithResolvers(builder),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultServiceConfig(`{"loadBalancingPolicy": "round_robin"}`))
	if err != nil {
		return nil, err
	}
	running := &balanced{session: session, manager: manager, health: grpc_health_v1.NewHealthClient(connection)}
	return running, running.publish(firstWord)
}

func (p *balanced) publish(word string) error {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	server := grpc.NewServer()
	grpc_health_v1.RegisterHealthServer(server, health.NewServer())
	go server.Serve(listener)

	endpoint := endpoints.Endpoint{Addr: listener.Addr().String()}
	p.byAddress.Store(endpoint.Addr, word)
	return p.manager.AddEndpoint(context.Background(), resolverService+"/"+word, endpoint, clientv3.WithLease(p.session.Lease()))
}

func (p *balanced) words() ([]string, error) {
	var words []string
	for range callsPerRound {
		var server peer.Peer
		if _, err := p.health.Check(context.Background(), &grpc_health_v1.HealthCheckRequest{}, grpc.Peer(&server)); err != nil {
			return nil, err
		}
		if word, ok := p.byAddress.Load(server.Addr.String()); ok {
			words = append(words, word.(string))
		}
	}
	return words, nil
}

package main

import (
	"context"
	"os"
	"sync/atomic"

	"github.com/go-kit/kit/sd"
	"github.com/go-kit/kit/sd/etcdv3"
	"github.com/go-kit/log"
)

const goKitPrefix = "go-kit/"

// goKit registers each word as an instance of a service, and follows the instances.
type goKit struct {
	endpoints []string
	state     atomic.Pointer[sd.Event]
}

func connectGoKit(endpoints []string) (etcdv3.Client, error) {
	return etcdv3.NewClient(context.Background(), endpoints, etcdv3.ClientOptions{})
}

func startGoKit(endpoints []string) (program, error) {
	client, err := connectGoKit(endpoints)
	if err != nil {
		return nil, err
	}
	instancer, err := etcdv3.NewInstancer(client, goKitPrefix, log.NewLogfmtLogger(os.Stderr))
	if err != nil {
		return nil, err
	}

	// The instancer sends its present state first, and then each change.
	running := &goKit{endpoints: endpoints}
	events := make(chan sd.Event, 1)
	instancer.Register(events)
	running.state.Store(new(<-events))
	go func() {
		for event := range events {
			running.state.Store(&event)
		}
	}()
	return running, running.publish(firstWord)
}

func (p *goKit) publish(word string) error {
	// A registration ends the previous one of its client, and that client's watch.
	client, err := connectGoKit(p.endpoints)
	if err != nil {
		return err
	}
	ttl := etcdv3.NewTTLOption(leaseTTL/3, leaseTTL)
	return client.Register(etcdv3.Service{Key: goKitPrefix + word, Value: word, TTL: ttl})
}

func (p *goKit) words() ([]string, error) {
	state := p.state.Load()
	return state.Instances, state.Err
}

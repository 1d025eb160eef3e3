package main

import "github.com/zeromicro/go-zero/core/discov"

const goZeroService = "go-zero"

// goZero registers each word as an instance of a service, and subscribes to that service.
type goZero struct {
	endpoints  []string
	subscriber *discov.Subscriber
}

func startGoZero(endpoints []string) (program, error) {
	subscriber, err := discov.NewSubscriber(endpoints, goZeroService)
	if err != nil {
		return nil, err
	}
	running := goZero{endpoints, subscriber}
	return running, running.publish(firstWord)
}

func (p goZero) publish(word string) error {
	return discov.NewPublisher(p.endpoints, goZeroService, word).KeepAlive()
}

func (p goZero) words() ([]string, error) {
	return p.subscriber.Values(), nil
}

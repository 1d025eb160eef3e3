// Sessions stores a session that expires when it is left idle.
package main

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"mokv"
)

const key = "sessions/7"

func main() {
	endpoints := strings.Split(cmp.Or(os.Getenv("MOKV_ENDPOINTS"), "127.0.0.1:8400"), ",")
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	if err := mokv.Wrap(client); err != nil {
		log.Fatal(err)
	}

	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()

	created, err := mokv.PutWithTTL(ctx, client, key, "alice", 2*time.Second)
	if err != nil {
		log.Fatal(err)
	}

	// Each request from the user reads the session and restarts its TTL.
	session, err := mokv.GetAndRenew(ctx, client, key)
	if err != nil {
		log.Fatal(err)
	}
	if session.Kv != nil {
		fmt.Printf("%s is signed in for %v\n", session.Kv.Value, session.TTL)
	}

	// Watchers see the expiry as a delete.
	deleted := <-client.Watch(ctx, key, clientv3.WithRev(created.Header.Revision), clientv3.WithFilterPut())
	if len(deleted.Events) == 0 {
		log.Fatal(cmp.Or(deleted.Err(), ctx.Err()))
	}
	fmt.Println("the session has expired")
}

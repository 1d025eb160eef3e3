// Ratelimit allows a user three requests per minute, across any number of application servers.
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
	"go.etcd.io/etcd/client/v3/namespace"

	"mokv"
)

const limit = 3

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
	limits := namespace.NewKV(client, "limits/")

	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()

	for request := 1; request <= limit+1; request++ {
		// The first add creates the key limits/alice, which expires a minute later.
		used, err := mokv.Add(ctx, limits, "alice", 1, mokv.WithMax(limit), mokv.WithTTL(time.Minute))
		if err != nil {
			log.Fatal(err)
		}

		outcome := "refused"
		if used.Added {
			outcome = "allowed"
		}
		fmt.Printf("request %d: %s, %d of %d used\n", request, outcome, used.Value, limit)
	}
}

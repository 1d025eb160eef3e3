// This program sets, gets and conditionally writes a key, and watches another one expire.
package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
)

func main() {
	endpoints := cmp.Or(os.Getenv("MOKV_ENDPOINTS"), "127.0.0.1:8400")
	client, err := etcd.New(etcd.Config{Endpoints: strings.Split(endpoints, ",")})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	// Without a deadline, a call waits until a member is reachable.
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
	defer cancel()

	if err := readAndWrite(ctx, client, "example/greeting"); err != nil {
		log.Fatal(err)
	}
	if err := watchExpiry(ctx, client, "example/session"); err != nil {
		log.Fatal(err)
	}
}

func readAndWrite(ctx context.Context, client *etcd.Client, key string) error {
	if _, err := client.Put(ctx, key, "hello"); err != nil {
		return err
	}
	found, err := client.Get(ctx, key)
	if err != nil {
		return err
	}
	if len(found.Kvs) == 0 {
		return errors.New("another client deleted the key")
	}
	fmt.Printf("get: %s\n", found.Kvs[0].Value)

	// Writes only if the key still has the revision that was read, so the second attempt fails.
	unchanged := etcd.Compare(etcd.ModRevision(key), "=", found.Kvs[0].ModRevision)
	for _, value := range []string{"hi", "hey"} {
		txn, err := client.Txn(ctx).If(unchanged).Then(etcd.OpPut(key, value)).Commit()
		switch {
		case err != nil:
			return err
		case txn.Succeeded:
			fmt.Printf("set %s: written\n", value)
		default:
			fmt.Printf("set %s: conflict\n", value)
		}
	}
	return nil
}

func watchExpiry(ctx context.Context, client *etcd.Client, key string) error {
	// The key is deleted with its lease, after 2 seconds. client.KeepAlive would extend that.
	lease, err := client.Grant(ctx, 2)
	if err != nil {
		return err
	}
	put, err := client.Put(ctx, key, "alive", etcd.WithLease(lease.ID))
	if err != nil {
		return err
	}
	// A watch may begin at a past revision, so it misses no change.
	for response := range client.Watch(ctx, key, etcd.WithRev(put.Header.Revision)) {
		if err := response.Err(); err != nil {
			return err
		}
		for _, event := range response.Events {
			if event.Type == etcd.EventTypeDelete {
				fmt.Println("watch: expired")
				return nil
			}
			fmt.Printf("watch: %s\n", event.Kv.Value)
		}
	}
	return ctx.Err()
}

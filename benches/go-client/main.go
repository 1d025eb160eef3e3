// Command go-client makes puts or gets from many goroutines, for the benchmark's part `go-client`.
//
// ../kv/parts/go_client.rs starts the servers, and measures the CPU time of all processes between
// two lines of this program:
//
//	go-client                                    launcher
//	writes the keys, warms up, prints "ready"
//	                                             reads the clocks, writes a line
//	works, prints its calls and median latency
//	                                             reads the clocks again, closes the input
//
// A failed call or a wrong value ends the program with an error.
package main

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	// timeLimit ends a run whose answers do not come.
	timeLimit = 3 * time.Minute
	// A run uses maxKeys keys, or as many as have maxDataBytes.
	maxKeys      = 10_000
	maxDataBytes = 8 << 20
	// fillers is the number of concurrent puts that create the keys.
	fillers = 50
)

var ctx = context.Background()

func main() {
	log.SetFlags(0)
	client := flag.String("client", "etcd", "etcd, mokv (the same with the package) or nats")
	members := flag.String("members", "", "the addresses of the servers")
	call := flag.String("call", "put", "put or get")
	tasks := flag.Int("tasks", 1, "the calls in flight")
	valueBytes := flag.Int("value-bytes", 64, "the size of a value")
	duration := flag.Duration("duration", time.Second, "the length of the measurement")
	flag.Parse()
	time.AfterFunc(timeLimit+*duration, func() { log.Fatal("the run did not end in time") })

	s := connect(*client, strings.Split(*members, ","))
	value := strings.Repeat("v", *valueBytes)
	keys := make([]string, min(maxKeys, maxDataBytes / *valueBytes))
	for i := range keys {
		// Runs share their servers, so each size of values has its own keys.
		keys[i] = fmt.Sprintf("%08d%08d", *valueBytes, i)
	}

	work := func() { check(s.put(keys[rand.N(len(keys))], value)) }
	if *call == "get" {
		fill(s, keys, value)
		work = func() {
			if found := must(s.get(keys[rand.N(len(keys))])); len(found) != len(value) {
				log.Fatalf("a value has %d bytes instead of %d", len(found), len(value))
			}
		}
	}
	repeat(work, *tasks, *duration/4)

	launcher := bufio.NewReader(os.Stdin)
	fmt.Println("ready")
	must(launcher.ReadString('\n'))
	latencies := repeat(work, *tasks, *duration)
	slices.Sort(latencies)
	fmt.Println(len(latencies), latencies[len(latencies)/2].Seconds()*1000)
	must(io.Copy(io.Discard, launcher))
}

// fill gives each key the value.
func fill(s store, keys []string, value string) {
	var group sync.WaitGroup
	for part := range slices.Chunk(keys, len(keys)/fillers+1) {
		group.Go(func() {
			for _, key := range part {
				check(s.put(key, value))
			}
		})
	}
	group.Wait()
}

// repeat runs work in closed loops, and returns the latencies.
func repeat(work func(), tasks int, duration time.Duration) []time.Duration {
	latencies, end := make([][]time.Duration, tasks), time.Now().Add(duration)
	var group sync.WaitGroup
	for task := range tasks {
		group.Go(func() {
			for now := time.Now(); now.Before(end); {
				began := now
				work()
				now = time.Now()
				latencies[task] = append(latencies[task], now.Sub(began))
			}
		})
	}
	group.Wait()
	return slices.Concat(latencies...)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"sync/atomic"
	"time"
)

// The ports of the first member. Nothing else runs in the guest.
const clientPort, peerPort, metricsPort = 8400, 8500, 8600

var client = http.Client{Timeout: time.Minute}

type member struct {
	number   int
	io       string
	process  *os.Process
	isKilled atomic.Bool
	ended    chan struct{}
}

type cluster []*member

type fields map[string]any

type header struct {
	Revision int64  `json:",string"`
	MemberID string `json:"member_id"`
}

func newCluster(io string) cluster {
	return cluster{{number: 0, io: io}, {number: 1, io: io}, {number: 2, io: io}}
}

// start starts the members, and waits until each serves linearizable reads.
func (c cluster) start() {
	for _, it := range c {
		it.spawn()
	}
	for _, it := range c {
		it.ask("kv/range", fields{"key": []byte("any")}, &struct{}{})
	}
}

func (c cluster) kill() {
	for _, it := range c {
		it.isKilled.Store(true)
		must(it.process.Kill())
	}
	for _, it := range c {
		<-it.ended
	}
}

func (c cluster) leader() (leader *member) {
	until("a member leads", func() error {
		for _, leader = range c {
			var status struct {
				Header header
				Leader string
			}
			if leader.ask("maintenance/status", fields{}, &status); status.Leader == status.Header.MemberID {
				return nil
			}
		}
		return errors.New("no leader")
	})
	return leader
}

func (m *member) String() string {
	return fmt.Sprint("member-", m.number)
}

func (m *member) address(firstPort int) string {
	return fmt.Sprint("127.0.0.1:", firstPort+m.number)
}

func (m *member) spawn() {
	output, err := os.OpenFile(m.String()+".log", os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	must(err)
	defer output.Close()
	command := exec.Command("mokv", "serve", "--io="+m.io, "--node-name="+m.String(), "--data-dir=members/"+m.String(),
		"--bind-addr="+m.address(peerPort), fmt.Sprint("--rpc-port=", clientPort+m.number),
		fmt.Sprint("--metrics-port=", metricsPort+m.number), fmt.Sprint("--shards=", 1+m.number%2),
		"--bootstrap-expect=3", "--heartbeat-interval=100ms", "--election-timeout=1s",
		// A small limit makes snapshots frequent.
		"--max-memory-bytes=128Mi", "--history-bytes=4Mi",
		// A rebuild from peers would hide corruption.
		"--heal-timeout=0")
	for _, seed := range newCluster(m.io) {
		command.Args = append(command.Args, "--start-join-addrs="+seed.address(peerPort))
	}
	command.Stdout, command.Stderr = output, output
	must(command.Start())
	m.process, m.ended = command.Process, make(chan struct{})
	m.isKilled.Store(false)
	go func() {
		if err := command.Wait(); !m.isKilled.Load() {
			log.Fatalf("%v ended by itself: %v", m, err)
		}
		close(m.ended)
	}()
}

// checkBackEnd asks the kernel whether the member has a ring that has completed requests.
func (m *member) checkBackEnd() {
	paths, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fdinfo/*", m.process.Pid))
	isUsedRing := regexp.MustCompile(`CqTail:\s*\d{2,}`).Match
	// The kernel may omit the counters while the ring is locked.
	until(fmt.Sprint(m, " runs on ", m.io), func() error {
		found := "epoll"
		for _, path := range paths {
			if info, _ := os.ReadFile(path); isUsedRing(info) {
				found = "uring"
			}
		}
		if found == m.io {
			return nil
		} else if found == "uring" {
			log.Fatalf("%v runs on uring, not on %s", m, m.io)
		}
		return errors.New("it uses no ring")
	})
}

// fillUntilSnapshot writes large values over gRPC until the member has a new snapshot.
func (m *member) fillUntilSnapshot() {
	const index = "mokv_raft_snapshot_index"
	old := m.metric(index)
	until(fmt.Sprint(m, " has a new snapshot"), func() error {
		output, _ := exec.Command("mokv", "bench", "put", "--yes", "--endpoints="+m.address(clientPort), "--timeout=1m",
			"--keys=4", "--concurrency=4", "--value-size=512KiB", "--duration=1s").CombinedOutput()
		if m.metric(index) == old {
			return fmt.Errorf("mokv bench printed: %s", output)
		}
		return nil
	})
}

func (m *member) metric(name string) (value float64) {
	until(fmt.Sprint(m, " reports ", name), func() error {
		text, err := body(client.Get("http://" + m.address(metricsPort) + "/metrics"))
		if err == nil {
			_, rest, _ := bytes.Cut(text, []byte("\n"+name+" "))
			number, _, _ := bytes.Cut(rest, []byte("\n"))
			value, err = strconv.ParseFloat(string(number), 64)
		}
		return err
	})
	return value
}

// ask repeats a read until it succeeds.
func (m *member) ask(route string, request fields, response any) {
	until(fmt.Sprint(m, " answers ", route), func() error { return m.call(route, request, response) })
}

func (m *member) call(route string, request fields, response any) error {
	text, err := json.Marshal(request)
	must(err)
	text, err = body(client.Post("http://"+m.address(clientPort)+"/v3/"+route, "application/json", bytes.NewReader(text)))
	if err != nil {
		return err
	}
	return json.Unmarshal(text, response)
}

func body(response *http.Response, err error) ([]byte, error) {
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s: %s", response.Status, text)
	}
	return text, err
}

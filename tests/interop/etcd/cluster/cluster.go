// Package cluster runs members on loopback. It is compiled in the modules of etcd and Kubernetes, and in tests/interop/go.
package cluster

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

const (
	// Size is the usual number of members.
	Size         = 3
	startTimeout = 30 * time.Second
	firstPort    = 12000
)

// A process has its own loopback address, and each of its members has three ports that no other had.
var (
	host      = fmt.Sprintf("127.%d.%d.%d", 1+os.Getpid()>>16, byte(os.Getpid()>>8), byte(os.Getpid()))
	usedPorts atomic.Int32
)

// Member is one server.
type Member struct {
	Endpoint string
	command  []string
	logPath  string
	process  *exec.Cmd
}

// Cluster is a set of members.
type Cluster []*Member

// NewAddress returns an address for another server beside the members.
func NewAddress() string {
	return fmt.Sprint(host, ":", firstPort+usedPorts.Add(3))
}

// New configures a cluster with its files in directory. Every member gets the flags.
func New(binary, directory string, flags ...string) Cluster {
	return NewOfSize(Size, binary, directory, flags...)
}

// NewOfSize is like New, for any number of members.
func NewOfSize(size int, binary, directory string, flags ...string) Cluster {
	var members Cluster
	var seeds []string
	for i := range size {
		name, port := fmt.Sprint("member-", i), firstPort+usedPorts.Add(3)
		seeds = append(seeds, fmt.Sprint(host, ":", port+1))
		members = append(members, &Member{
			Endpoint: fmt.Sprint(host, ":", port),
			logPath:  filepath.Join(directory, name+".log"),
			command: append([]string{
				binary,
				"--node-name=" + name,
				"--data-dir=" + filepath.Join(directory, name),
				"--bind-addr=" + seeds[i],
				fmt.Sprint("--rpc-port=", port),
				fmt.Sprint("--metrics-port=", port+2),
				fmt.Sprint("--bootstrap-expect=", size),
			}, flags...),
		})
	}
	for _, member := range members {
		member.command = append(member.command, "--start-join-addrs="+strings.Join(seeds, ","))
	}
	return members
}

// Start starts the members that do not run, and waits until all answer linearizable reads.
func (c Cluster) Start() error {
	for _, member := range c {
		if err := member.start(); err != nil {
			return err
		}
	}
	deadline := time.Now().Add(startTimeout)
	for _, member := range c {
		for _, err := member.IsLeader(); err != nil; _, err = member.IsLeader() {
			if time.Now().After(deadline) {
				return fmt.Errorf("%s is not ready: %w", member.Endpoint, err)
			}
			time.Sleep(20 * time.Millisecond)
		}
	}
	return nil
}

// Kill ends all members.
func (c Cluster) Kill() {
	for _, member := range c {
		_ = member.Stop(syscall.SIGKILL)
	}
}

// Logs returns the output of all members.
func (c Cluster) Logs() (logs string) {
	for _, member := range c {
		log, _ := os.ReadFile(member.logPath)
		logs += fmt.Sprintf("log of %s:\n%s", member.Endpoint, log)
	}
	return logs
}

func (m *Member) start() error {
	if m.process != nil {
		return nil
	}
	log, err := os.OpenFile(m.logPath, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	process := exec.Command(m.command[0], m.command[1:]...)
	process.Stdout, process.Stderr = log, log
	// A test that panics or times out runs no cleanup.
	process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err = process.Start(); err == nil {
		m.process = process
	}
	return err
}

// Signal sends a signal to a running member, such as one that freezes it.
func (m *Member) Signal(signal syscall.Signal) error {
	return m.process.Process.Signal(signal)
}

// Stop sends a signal and waits for the exit. Any status but 0 is an error.
func (m *Member) Stop(signal syscall.Signal) error {
	process := m.process
	if process == nil {
		return nil
	}
	m.process = nil
	if err := process.Process.Signal(signal); err != nil {
		return err
	}
	return process.Wait()
}

// IsLeader reports whether the member leads. It fails unless the member answers a linearizable read.
func (m *Member) IsLeader() (bool, error) {
	connection, err := grpc.NewClient(m.Endpoint, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return false, err
	}
	defer connection.Close()
	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()
	if _, err := pb.NewKVClient(connection).Range(ctx, &pb.RangeRequest{Key: []byte("ready")}); err != nil {
		return false, err
	}
	status, err := pb.NewMaintenanceClient(connection).Status(ctx, &pb.StatusRequest{})
	return err == nil && status.Leader == status.Header.MemberId, err
}

package interop

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"runtime/pprof"
	"strings"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"mokv"
	"mokv/interop/cluster"
	"mokv/interop/harness"
)

const packageDirectory = "../../../client/go"

// output runs a command in directory, and returns what it prints.
func output(t *testing.T, directory string, command ...string) string {
	t.Helper()
	process := exec.CommandContext(t.Context(), command[0], command[1:]...)
	process.Dir, process.Stderr = directory, t.Output()
	printed, err := process.Output()
	harness.Check(t, err)
	return string(printed)
}

// codeBlocks returns the blocks of a Markdown page that have a language.
func codeBlocks(t *testing.T, path, language string) (blocks []string) {
	t.Helper()
	page, err := os.ReadFile(path)
	harness.Check(t, err)
	for _, match := range regexp.MustCompile("(?s)```"+language+"\n(.*?)```").FindAllSubmatch(page, -1) {
		blocks = append(blocks, string(match[1]))
	}
	return blocks
}

// certificates creates a CA, the member "server" and the client "alice", and returns their directory.
func certificates(t *testing.T) string {
	directory, program := t.TempDir(), harness.Program(t, "MOKV")
	host, _, _ := net.SplitHostPort(cluster.NewAddress())
	output(t, directory, program, "tls", "ca", "--dir=.")
	output(t, directory, program, "tls", "member", "--dir=.", "server", host)
	output(t, directory, program, "tls", "client", "--dir=.", "alice")
	return directory
}

// tlsFlags returns the flags of a member with those certificates. The harness probes it in plaintext.
func tlsFlags(directory string) []string {
	return []string{
		"--tls-allow-plaintext", "--tls-cert-file=" + directory + "/server/tls.crt", "--tls-key-file=" + directory + "/server/tls.key",
		"--tls-trusted-ca-file=" + directory + "/ca.crt", "--tls-gossip-key-file=" + directory + "/gossip.key",
	}
}

func trusting(t *testing.T, directory string) *tls.Config {
	authority, err := os.ReadFile(filepath.Join(directory, "ca.crt"))
	harness.Check(t, err)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(authority)
	return &tls.Config{RootCAs: roots}
}

func TestAPipelineHasTheUserOfItsCertificateOrPassword(t *testing.T) {
	t.Parallel()
	directory := certificates(t)
	config := harness.Config(harness.StartCluster(t, 1, append(tlsFlags(directory), "--tls-client-cert-auth=optional")...))
	config.TLS = trusting(t, directory)
	harness.EnableAuth(t, harness.Connect(t, config))

	certificate, err := tls.LoadX509KeyPair(directory+"/alice/tls.crt", directory+"/alice/tls.key")
	harness.Check(t, err)
	certified := config
	certified.TLS = trusting(t, directory)
	certified.TLS.Certificates = []tls.Certificate{certificate}

	for name, c := range map[string]struct {
		config          clientv3.Config
		inside, outside error
	}{
		"certificate": {certified, nil, rpctypes.ErrPermissionDenied},
		"password":    {harness.As("alice", config), nil, rpctypes.ErrPermissionDenied},
		"neither":     {config, rpctypes.ErrUserEmpty, rpctypes.ErrUserEmpty},
	} {
		client := harness.ConnectWrapped(t, c.config)
		client.AwaitPipeline(t.Context(), t)
		_, inside := client.Put(t.Context(), "b", "v")
		_, outside := client.Put(t.Context(), "z", "v")
		if inside != c.inside || outside != c.outside {
			t.Errorf("%s: %v and %v", name, inside, outside)
		}
	}
}

func TestNothingChangesOnEtcd(t *testing.T) {
	t.Parallel()
	address, peer := cluster.NewAddress(), "http://"+cluster.NewAddress()
	harness.StartProcess(t, nil, harness.Program(t, "ETCD"), "--log-level=error", "--heartbeat-interval=20", "--election-timeout=200",
		"--listen-client-urls=http://"+address, "--advertise-client-urls=http://"+address,
		"--listen-peer-urls="+peer, "--initial-advertise-peer-urls="+peer, "--initial-cluster=default="+peer)
	client := harness.ConnectWrapped(t, clientv3.Config{Endpoints: []string{address}})
	before, err := client.Put(t.Context(), "n", "1")
	harness.Check(t, err)

	for name, err := range tryOperations(t.Context(), client, "n") {
		if !errors.Is(err, mokv.ErrUnsupported) || !strings.Contains(err.Error(), "it is etcd") {
			t.Errorf("%s: %v", name, err)
		}
	}
	expectRevision(t, client, before.Header.Revision)

	failures := startLoad(t, lenientTimeout, client).finish(client.Client)
	if len(failures[0]) > 0 || client.Answers.Load() > 0 {
		t.Errorf("%d answers in pipelines; errors: %v", client.Answers.Load(), failures[0])
	}
}

// It is not parallel, because it measures the whole process.
func TestAClientKeepsNoMemoryOfItsRequestsAndLeavesNoGoroutine(t *testing.T) {
	const workers, requests, valueBytes = 100, 30, 1900
	client := harness.ConnectWrapped(t, harness.Config(harness.StartCluster(t, 1)))
	client.AwaitPipeline(t.Context(), t)
	liveBytes := func() int64 {
		// The second collection empties gRPC's pools of buffers.
		runtime.GC()
		runtime.GC()
		var stats runtime.MemStats
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc)
	}

	before := liveBytes()
	var group sync.WaitGroup
	for worker := range workers {
		group.Go(func() {
			for range requests {
				// Many callers leave before their result.
				ctx, cancel := context.WithTimeout(t.Context(), time.Duration(1+worker)*time.Millisecond)
				_, _ = client.Put(ctx, "k", strings.Repeat("v", valueBytes))
				cancel()
			}
		})
	}
	group.Wait()
	if grown := liveBytes() - before; grown > workers*requests*valueBytes/4 {
		t.Errorf("the heap has grown by %d bytes", grown)
	}

	hasGoroutines := func() bool {
		var stacks strings.Builder
		harness.Check(t, pprof.Lookup("goroutine").WriteTo(&stacks, 1))
		return strings.Contains(stacks.String(), "\tmokv.")
	}
	client.AwaitPipeline(t.Context(), t)
	if !hasGoroutines() {
		t.Fatal("the test does not recognise the package's goroutines")
	}
	harness.Check(t, client.Close())
	harness.Until(t, "the goroutines have ended", func() bool { return !hasGoroutines() })
}

// It is not parallel, because the compiler would take the CPU time of the other tests' servers.
func TestAModuleOutsideTheCheckoutRunsTheExamples(t *testing.T) {
	endpoint := harness.StartCluster(t, 1)[0].Endpoint
	readme := filepath.Join(packageDirectory, "README.md")
	module, err := filepath.Abs(packageDirectory)
	harness.Check(t, err)

	directory := t.TempDir()
	program := strings.ReplaceAll(codeBlocks(t, readme, "go")[0], "127.0.0.1:8400", endpoint)
	harness.Check(t, os.WriteFile(filepath.Join(directory, "main.go"), []byte(program), 0o600))
	output(t, directory, "go", "mod", "init", "outside")
	output(t, directory, "bash", "-ec", strings.ReplaceAll(codeBlocks(t, readme, "sh")[0], "../mokv/client/go", module))

	t.Setenv("MOKV_ENDPOINTS", endpoint)
	shown := codeBlocks(t, readme, "text")
	for i, target := range []string{".", "mokv/examples/ratelimit", "mokv/examples/sessions"} {
		if printed := output(t, directory, "go", "run", target); printed != shown[i] {
			t.Errorf("%s printed:\n%s", target, printed)
		}
	}
}

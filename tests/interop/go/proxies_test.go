package interop

import (
	"fmt"
	"os"
	"regexp"
	"strings"
	"syscall"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"mokv/interop/cluster"
	"mokv/interop/harness"
)

// A proxy starts at address, in front of members.
type proxy func(t *testing.T, address string, members cluster.Cluster)

// withAddresses replaces the addresses in a configuration of the manual.
func withAddresses(t *testing.T, text, address string, members cluster.Cluster) string {
	text = strings.NewReplacer("bind :2379", "bind "+address, "listen 2379", "listen "+address).Replace(text)
	for i, member := range members {
		text = strings.ReplaceAll(text, fmt.Sprintf("10.0.0.%d:8400", i+1), member.Endpoint)
	}
	if !strings.Contains(text, address) || strings.Contains(text, ":8400") {
		t.Fatalf("an address is not the test's: %s", text)
	}
	return text
}

func haproxy(t *testing.T, address string, members cluster.Cluster) {
	text := withAddresses(t, codeBlocks(t, "../../../docs/proxies.md", "text")[0], address, members)
	harness.StartProcess(t, map[string]string{"proxy.conf": text}, "haproxy", "-db", "-n", "400", "-f", "proxy.conf")
}

// nginx has the manual's configuration, but the default limit of 1 MiB for a request.
func nginx(t *testing.T, address string, members cluster.Cluster) {
	file, err := os.ReadFile("../../../deploy/proxies/nginx.conf")
	harness.Check(t, err)
	text := regexp.MustCompile("client_max_body_size .*").ReplaceAllString(withAddresses(t, string(file), address, members), "")
	for _, kind := range []string{"client_body", "proxy", "fastcgi", "uwsgi", "scgi"} {
		text += fmt.Sprintf("%s_temp_path %[1]s;\n", kind)
	}
	text = "daemon off; master_process off; pid pid; events {} http { access_log off;\n" + text + "}"
	harness.StartProcess(t, map[string]string{"proxy.conf": text}, "nginx", "-e", "stderr", "-p", ".", "-c", "proxy.conf")
}

func traefik(t *testing.T, address string, members cluster.Cluster) {
	routes := "http: {routers: {all: {rule: 'PathPrefix(`/`)', service: mokv}}, " +
		"services: {mokv: {loadBalancer: {servers: [{url: 'h2c://" + members[0].Endpoint + "'}]}}}}"
	harness.StartProcess(t, map[string]string{"routes.yaml": routes}, "traefik", "--entrypoints.web.address="+address,
		"--providers.file.filename=routes.yaml", "--global.checknewversion=false", "--global.sendanonymoususage=false")
}

func etcdProxy(t *testing.T, address string, members cluster.Cluster) {
	harness.StartProcess(t, nil, harness.Program(t, "ETCD"), "grpc-proxy", "start",
		"--listen-addr="+address, "--advertise-client-url="+address, "--endpoints="+members[0].Endpoint)
}

// connectThrough starts a cluster and a proxy, and returns a client that the proxy serves.
func connectThrough(t *testing.T, start proxy, size int) (cluster.Cluster, *harness.Client) {
	members, address := harness.StartCluster(t, size), cluster.NewAddress()
	start(t, address, members)
	client := harness.ConnectWrapped(t, clientv3.Config{Endpoints: []string{address}})
	harness.Until(t, "the proxy serves", func() bool {
		_, err := client.Get(t.Context(), "any")
		return err == nil
	})
	return members, client
}

func TestProxiesCarryMegabytesOfRequests(t *testing.T) {
	for name, c := range map[string]struct {
		start        proxy
		hasPipelines bool
	}{"HAProxy": {haproxy, true}, "nginx": {nginx, true}, "Traefik": {traefik, true}, "etcd": {etcdProxy, false}} {
		t.Run(name, func(t *testing.T) {
			_, client := connectThrough(t, c.start, 3)
			const puts = 1500
			for range puts {
				_, err := client.Put(t.Context(), "k", strings.Repeat("v", 2000))
				harness.Check(t, err)
			}

			read, err := client.Get(t.Context(), "k")
			harness.Check(t, err)
			if read.Kvs[0].Version != puts || (client.Answers.Load() > puts*9/10) != c.hasPipelines {
				t.Errorf("%d puts were applied, and %d pipelined", read.Kvs[0].Version, client.Answers.Load())
			}
		})
	}
}

func TestProxiesThroughFaults(t *testing.T) {
	for name, start := range map[string]proxy{"HAProxy": haproxy, "nginx": nginx} {
		t.Run(name, func(t *testing.T) {
			members, client := connectThrough(t, start, 3)
			plain := harness.Connect(t, clientv3.Config{Endpoints: client.Endpoints()})
			l := startLoad(t, lenientTimeout, client, plain)
			served := func() {
				l.awaitProgress()
				awaitPipelines(t, client)
			}

			served()
			rollingRestart(t, members, func() {
				served()
				harness.Check(t, members.Start())
				awaitAllMembers(t, client.Endpoints(), len(members))
			})
			inRestart := l.failures()

			// The proxy hides the member of the pipeline, so freeze each.
			for _, member := range members {
				harness.Check(t, member.Signal(syscall.SIGSTOP))
				served()
				harness.Check(t, member.Signal(syscall.SIGCONT))
				awaitAllMembers(t, client.Endpoints(), len(members))
			}

			l.finish(harness.Connect(t, harness.Config(members)))
			expectNoMoreFailures(t, inRestart)
		})
	}
}

// awaitAllMembers waits until a proxy uses each member again. HAProxy balances connections, so each
// read has its own.
func awaitAllMembers(t *testing.T, endpoints []string, count int) {
	t.Helper()
	used := map[uint64]bool{}
	harness.Until(t, "the proxy uses all members", func() bool {
		client := harness.Connect(t, clientv3.Config{Endpoints: endpoints})
		defer client.Close()
		if read, err := client.Get(t.Context(), "any"); err == nil {
			used[read.Header.MemberId] = true
		}
		return len(used) == count
	})
}

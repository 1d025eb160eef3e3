package interop

import (
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	"mokv/interop/cluster"
	"mokv/interop/harness"
)

// frozenTimeout ends the requests that a frozen member holds. A pipeline notices the member sooner.
const frozenTimeout = 1500 * time.Millisecond

// awaitPipelines waits until client's load is back in pipelines.
func awaitPipelines(t *testing.T, client *harness.Client) {
	t.Helper()
	target := client.Answers.Load() + 20
	harness.Until(t, "pipelines answer", func() bool { return client.Answers.Load() >= target })
}

func memberAt(members cluster.Cluster, address string) *cluster.Member {
	return members[slices.IndexFunc(members, func(member *cluster.Member) bool { return member.Endpoint == address })]
}

// expectNoMoreFailures compares the errors of the client with the package and the one without it.
func expectNoMoreFailures(t *testing.T, failures [][]error) {
	t.Helper()
	if len(failures[0]) > len(failures[1]) {
		t.Errorf("failed with the package: %v\nfailed without it: %v", failures[0], failures[1])
	}
}

func TestKilledMembers(t *testing.T) {
	t.Parallel()
	members := harness.StartCluster(t, 3)
	client := harness.ConnectWrapped(t, harness.Config(members))
	l := startLoad(t, lenientTimeout, client)

	kill := func(member *cluster.Member) {
		cluster.Cluster{member}.Kill()
		l.awaitProgress()
		awaitPipelines(t, client)
		harness.Check(t, members.Start())
	}
	awaitPipelines(t, client)
	kill(harness.Leader(t, members))
	// Some of the writes in flight at this member are applied, so repeating them would show.
	kill(memberAt(members, client.LoseAnswers()))

	l.finish(client.Client)
	for _, operation := range l.history {
		if err := operation.Output.(response).err; err != nil && operation.Input.(request).value == "" {
			t.Errorf("a read failed: %v", err)
		}
	}
}

func TestFrozenMember(t *testing.T) {
	t.Parallel()
	members := harness.StartCluster(t, 3)
	client := harness.ConnectWrapped(t, harness.Config(members))
	l := startLoad(t, frozenTimeout, client)

	awaitPipelines(t, client)
	frozen := memberAt(members, client.Source())
	harness.Check(t, frozen.Signal(syscall.SIGSTOP))
	harness.Until(t, "the pipeline has moved", func() bool { return client.Source() != frozen.Endpoint })
	l.awaitProgress()

	// The member finds old calls in its sockets.
	harness.Check(t, frozen.Signal(syscall.SIGCONT))
	harness.Check(t, members.Start())
	l.awaitProgress()
	l.finish(client.Client)
}

// rollingRestart restarts each member. served waits while one is down.
func rollingRestart(t *testing.T, members cluster.Cluster, served func()) {
	t.Helper()
	for _, member := range members {
		harness.Check(t, member.Stop(syscall.SIGTERM))
		served()
		harness.Check(t, members.Start())
	}
}

func TestRollingRestart(t *testing.T) {
	t.Parallel()
	members := harness.StartCluster(t, 3)
	client := harness.ConnectWrapped(t, harness.Config(members))
	l := startLoad(t, lenientTimeout, client, harness.Connect(t, harness.Config(members)))

	// Each member stops, so at least one stop meets the pipeline.
	awaitPipelines(t, client)
	rollingRestart(t, members, func() {
		l.awaitProgress()
		awaitPipelines(t, client)
	})
	expectNoMoreFailures(t, l.finish(client.Client))
}

func TestExpiredAndRevokedTokens(t *testing.T) {
	t.Parallel()
	key := filepath.Join(t.TempDir(), "jwt.key")
	harness.Check(t, os.WriteFile(key, []byte("a secret that only this test's members know"), 0o600))

	// Unlike a simple token, a JWT expires while it is in use.
	config := harness.Config(harness.StartCluster(t, 3, "--auth-token=jwt,sign-method=HS256,ttl=2s,priv-key="+key))
	harness.EnableAuth(t, harness.Connect(t, config))
	client := harness.ConnectWrapped(t, harness.As("alice", config))
	l := startLoad(t, lenientTimeout, client, harness.Connect(t, harness.As("alice", config)))

	awaitReopening := func() {
		opened := client.Opened.Load()
		harness.Until(t, "another pipeline opens", func() bool { return client.Opened.Load() > opened })
		awaitPipelines(t, client)
	}
	awaitPipelines(t, client)
	awaitReopening()
	awaitReopening()

	_, err := harness.Connect(t, harness.As("root", config)).UserChangePassword(t.Context(), "alice", "alice")
	harness.Check(t, err)
	awaitReopening()

	expectNoMoreFailures(t, l.finish(client.Client))
}

// Command kernels runs in a guest of ./run. On each back end it kills the members of a cluster under load, and
// checks that each has every write that was acknowledged, also in earlier guests.
package main

import (
	"errors"
	"flag"
	"log"
	"os"
	"os/exec"
	"time"
)

const waitLimit, retryPause = 3 * time.Minute, 200 * time.Millisecond

func main() {
	isFirst := flag.Bool("first", false, "bootstrap the cluster, and run the control")
	flag.Parse()
	log.SetFlags(log.Ltime)
	log.Printf("pages of %d KiB", os.Getpagesize()>>10)
	writes := &ledger{Revisions: map[string]int64{}}
	if !*isFirst {
		writes.read()
	}
	crash(newCluster("uring"), writes)
	if *isFirst {
		must(exec.Command("cp", "-a", "members", "outdated").Run())
	}
	crash(newCluster("epoll"), writes)
	writes.save()
	if *isFirst {
		control(writes)
	}
}

// control checks that verify fails on outdated copies of the directories.
func control(writes *ledger) {
	must(os.Rename("members", "current"))
	must(os.Rename("outdated", "members"))
	all := newCluster("uring")
	all.start()
	err := writes.verify(all)
	if !errors.Is(err, errLost) {
		log.Fatalf("the check has missed the control's loss: %v", err)
	}
	log.Printf("the control fails, as it must: %v", err)
	all.kill()
	must(os.RemoveAll("members"))
	must(os.Rename("current", "members"))
}

// crash kills the leader, then a follower for the time of a snapshot, and then all members at once.
func crash(all cluster, writes *ledger) {
	all.start()
	inherited := writes.count()

	victim := cluster{all.leader()}
	writes.underLoad(all, victim.kill, writes.awaitMore)
	victim.start()

	leader := all.leader()
	victim = cluster{all[(leader.number+1)%len(all)]}
	writes.underLoad(all, victim.kill)
	leader.fillUntilSnapshot()
	victim.start()

	writes.underLoad(all, all.kill)
	all.start()
	must(writes.verify(all))
	for _, it := range all {
		it.checkBackEnd()
	}
	log.Printf("%s: each member has all %d acknowledged writes, %d of them new; the leader takes %.0f MiB",
		leader.io, writes.count(), writes.count()-inherited, all.leader().metric("process_resident_memory_bytes")/(1<<20))
	all.kill()
}

// until repeats try until it succeeds.
func until(what string, try func() error) {
	deadline := time.Now().Add(waitLimit)
	for err := try(); err != nil; err = try() {
		if time.Now().After(deadline) {
			log.Fatalf("timed out waiting until %s: %v", what, err)
		}
		time.Sleep(retryPause)
	}
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

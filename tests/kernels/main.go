// Command kernels runs in a guest of ./run. On each back end it kills the members of a cluster under load, and
// checks that each has every write that was acknowledged, also in earlier guests.
package main

import (
	"errors"
	"flag"
	"log"
	"maps"
	"os"
	"os/exec"
	"time"
)

const waitLimit = 3 * time.Minute

func main() {
	isFirst := flag.Bool("first", false, "bootstrap the cluster, and run the control")
	flag.Parse()
	log.SetFlags(log.Ltime)
	log.Printf("pages of %d KiB", os.Getpagesize()>>10)
	writes := &ledger{Revisions: map[string]int64{}}
	if *isFirst {
		control(writes)
	} else {
		writes.read()
	}
	for _, io := range []string{"uring", "epoll"} {
		crash(newCluster(io), writes)
	}
	writes.save()
}

// control checks that verify fails once the members get older copies of their directories.
func control(writes *ledger) {
	all := newCluster("uring")
	write := func() {
		all.start()
		stop := writes.load(all)
		writes.awaitMore()
		stop()
		must(writes.verify(all))
		all.kill()
	}
	write()
	must(exec.Command("cp", "-a", "members", "older").Run())
	older := maps.Clone(writes.Revisions)
	write()
	must(os.RemoveAll("members"))
	must(os.Rename("older", "members"))
	all.start()
	err := writes.verify(all)
	if !errors.Is(err, errLost) {
		log.Fatalf("the check has missed the control's loss: %v", err)
	}
	log.Printf("control, with older directories: %v", err)
	all.kill()
	writes.Revisions = older
}

// crash kills the leader, then a follower for the time of a snapshot, and then all members at once.
func crash(all cluster, writes *ledger) {
	all.start()
	must(writes.verify(all))
	inherited := writes.count()
	stop := writes.load(all)
	writes.awaitMore()
	without := func(victims cluster, meanwhile func()) {
		victims.kill()
		meanwhile()
		victims.start()
		writes.awaitMore()
	}
	without(cluster{all.leader()}, writes.awaitMore)
	leader := all.leader()
	without(cluster{all[(leader.number+1)%len(all)]}, leader.fillUntilSnapshot)
	without(all, func() {})
	stop()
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
		time.Sleep(250 * time.Millisecond)
	}
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

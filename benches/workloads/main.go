// Command workloads drives one row of the benchmark's part `workloads` with etcd's Go client.
//
//	workloads keys DIRECTORY                  writes the keys and certificates of the servers
//	workloads [flags] ROW                     drives the servers, which are empty
//
// ../kv/parts/workloads.rs starts the servers, and measures them between two lines of this program:
//
//	workloads                          launcher
//	prepares the row, prints "ready"
//	                                   reads the servers' clocks, writes a line
//	does the work, prints its count
//	                                   reads the clocks again, closes the input
//	exits, which ends its streams
//
// A failed call or a wrong answer ends the program with an error.
package main

import (
	"bufio"
	"context"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"time"
)

// timeLimit ends a row whose answers do not come.
const timeLimit = 3 * time.Minute

// A job does the measured work of a row, and returns the number of its operations.
type job func() int

// rows has the functions that prepare the jobs. The launcher has their titles.
var rows = map[string]func(*cluster) job{
	"renew-100":       func(c *cluster) job { return renewAtRate(c.fleet(c.urls), 100) },
	"renew-500":       func(c *cluster) job { return renewAtRate(c.fleet(c.urls), 500) },
	"renew-leader":    func(c *cluster) job { return renewAtRate(c.fleet(c.urls[:1]), 500) },
	"renew-proxy":     func(c *cluster) job { return renewAtRate(c.behindProxy(), 100) },
	"renew-once":      renewOnce,
	"renew-bursts":    renewInBursts,
	"time-to-live":    timeToLive,
	"revoke":          grantPutRevoke,
	"expiry":          expiry,
	"watch-one":       watchOneKey,
	"watch-keys":      watchKeys,
	"watch-prefixes":  watchPrefixes,
	"watch-delete":    watchDelete,
	"watch-resume":    resumeWatches,
	"lock":            lockWithContenders,
	"stm":             transfers,
	"get":             gets,
	"last-keys":       lastKeys,
	"sorted":          sortedList,
	"past-pages":      pastPages,
	"txn":             largeTransactions,
	"delete":          deleteAll,
	"json":            jsonGets,
	"list-values":     listValues,
	"snapshot":        snapshot,
	"login":           firstLogins,
	"token":           getsWithToken,
	"jwt":             getsWithToken,
	"role":            rolesBesideWatchers,
	"connect-ecdsa":   func(c *cluster) job { return connectWithTLS(c, "ecdsa", false) },
	"connect-rsa":     func(c *cluster) job { return connectWithTLS(c, "rsa", false) },
	"connect-resumed": func(c *cluster) job { return connectWithTLS(c, "rsa", true) },
	"metrics":         scrapeBesideConnections,
}

var ctx = context.Background()

func main() {
	log.SetFlags(0)
	members := flag.String("members", "", "the URLs of the members, the leader first")
	secure := flag.String("secure", "", "the leader's URL for TLS")
	web := flag.String("web", "", "the leader's URL for HTTP")
	keys := flag.String("keys", "", "the directory of the certificates")
	flag.Parse()

	if flag.Arg(0) == "keys" {
		writeKeys(flag.Arg(1))
		return
	}
	prepare := rows[flag.Arg(0)]
	if prepare == nil {
		log.Fatalf("unknown row %q", flag.Arg(0))
	}
	time.AfterFunc(timeLimit, func() { log.Fatalf("the row did not end within %v", timeLimit) })

	c := &cluster{urls: strings.Split(*members, ","), secureURL: *secure, webURL: *web, keys: *keys}
	c.all = connect(config(c.urls...))
	c.leader = connect(config(c.urls[0]))
	work := prepare(c)

	launcher := bufio.NewReader(os.Stdin)
	fmt.Println("ready")
	must(launcher.ReadString('\n'))
	fmt.Println(work())
	must(io.Copy(io.Discard, launcher))
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

// expect checks a number in an answer, so that no store looks fast by doing less.
func expect[N int | int64](what string, found N, expected int) {
	if int(found) != expected {
		log.Panicf("%d %s instead of %d", found, what, expected)
	}
}

package main

import (
	"context"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"
)

// user returns the name of a user, which is also its password.
func user(number int) string {
	return fmt.Sprint("user", number)
}

// enableUsers adds root and so many users, who may read and write the keys of the row.
func (c *cluster) enableUsers(count int) {
	must(c.leader.RoleAdd(ctx, "keys"))
	must(c.leader.RoleGrantPermission(ctx, "keys", "k/", "k0", clientv3.PermissionType(clientv3.PermReadWrite)))
	for i := range count {
		must(c.leader.UserAdd(ctx, user(i), user(i)))
		must(c.leader.UserGrantRole(ctx, user(i), "keys"))
	}

	must(c.leader.UserAdd(ctx, "root", "root"))
	must(c.leader.UserGrantRole(ctx, "root", "root"))
	must(c.leader.AuthEnable(ctx))
}

// logIn returns a context whose calls have the token of a user.
func (c *cluster) logIn(name string) context.Context {
	return metadata.AppendToOutgoingContext(ctx, "token", must(c.leader.Authenticate(ctx, name, name)).Token)
}

func firstLogins(c *cluster) job {
	const users = 8
	c.enableUsers(users)
	return calls(users, 1, 1, func(i int) { c.logIn(user(i)) })
}

func getsWithToken(c *cluster) job {
	c.fill(largeKeys, largeKeys, smallValue)
	c.enableUsers(1)
	asUser := c.logIn(user(0))
	if _, err := c.leader.Get(ctx, name(0)); err == nil {
		panic("a get without a token succeeded")
	}
	return calls(10_000, inFlight, 1, func(i int) {
		expect("keys", len(must(c.all.Get(asUser, name(scatter(i, largeKeys)))).Kvs), 1)
	})
}

// rolesBesideWatchers pauses after each change, so that the store cannot handle several at once.
func rolesBesideWatchers(c *cluster) job {
	clients := connections(c.urls, watchStreams, watchStreams)
	c.enableUsers(1)
	asRoot := c.logIn("root")
	asUser := c.logIn(user(0))
	// A member of etcd knows a token once it has applied the login. A watch does not wait for that, but a get does.
	for _, client := range clients {
		must(client.Get(asRoot, "any"))
	}
	openWatches(asUser, clients).create(3*watchers, ofKey)
	return calls(40, 1, 1, func(i int) {
		must(c.all.RoleAdd(asRoot, fmt.Sprint("role", i)))
		time.Sleep(20 * time.Millisecond)
	})
}

// Prints the results of the client's calls, watches and lock, and of a reconnect. The arguments are the servers.
package main

import (
	"fmt"
	"net"
	"os"
	"time"

	"github.com/go-zookeeper/zk"
)

var open = zk.WorldACL(zk.PermAll)

// show prints the results of one call, without the zxids, times and session ids that differ between runs.
func show(results ...any) {
	for i, result := range results {
		if stat, ok := result.(*zk.Stat); ok && stat != nil {
			results[i] = []any{stat.Version, stat.Cversion, stat.Aversion, stat.DataLength, stat.EphemeralOwner != 0}
		}
	}
	fmt.Println(results...)
}

// connect opens a session, and sends each of its TCP connections to links.
func connect(links chan<- net.Conn) *zk.Conn {
	dial := func(network, address string, timeout time.Duration) (net.Conn, error) {
		link, err := net.DialTimeout(network, address, timeout)
		if err == nil {
			links <- link
		}
		return link, err
	}
	client, _, err := zk.Connect(os.Args[1:], 30*time.Second, zk.WithDialer(dial))
	if err != nil {
		panic(err)
	}
	return client
}

func showCalls(client *zk.Conn) {
	show(client.Create("/go", []byte("one"), zk.FlagPersistent, open))
	show(client.Create("/go", nil, zk.FlagPersistent, open))
	show(client.Create("/go/member-", nil, zk.FlagEphemeralSequential, open))
	show(client.CreateContainer("/container", nil, zk.FlagContainer, open))
	show(client.Set("/go", []byte("two"), 0))
	show(client.Set("/go", nil, 0))
	show(client.Sync("/go"))
	show(client.Get("/go"))
	show(client.Children("/go"))
	show(client.Exists("/go/member-0000000000"))
	show(client.Delete("/go", -1))
	show(client.SetACL("/container", zk.DigestACL(zk.PermRead, "user", "password"), 0))
	show(client.Get("/container"))
	show(client.AddAuth("digest", []byte("user:password")))
	show(client.GetACL("/container"))
	for _, version := range []int32{0, 1} {
		results, err := client.Multi(
			&zk.CreateRequest{Path: "/multi", Acl: open},
			&zk.CheckVersionRequest{Path: "/go", Version: version},
			&zk.SetDataRequest{Path: "/multi", Data: []byte("three"), Version: -1},
		)
		for _, result := range results {
			show(result.String, result.Stat, result.Error)
		}
		show(err)
	}
}

// showReconnect breaks the connection of a lock holder, which must keep its session, its watches and its login.
func showReconnect(client *zk.Conn, link net.Conn) {
	other := connect(make(chan net.Conn, 100))
	show(zk.NewLock(client, "/lock", open).Lock())
	session := client.SessionID()
	_, _, changed, _ := client.GetW("/go")
	_, _, created, _ := client.ExistsW("/go/new")
	_, _, listed, _ := client.ChildrenW("/go")
	link.Close()
	show(other.Set("/go", nil, -1))
	show(other.Create("/go/new", nil, zk.FlagPersistent, open))
	for _, watch := range []<-chan zk.Event{changed, created, listed} {
		event := <-watch
		show(event.Type, event.Path, event.Err)
	}
	show(client.SessionID() == session)
	show(client.Get("/container"))
	show(other.Exists("/lock"))
	client.Close()
	show(zk.NewLock(other, "/lock", open).Lock())
	show(other.Children("/go"))
	other.Close()
}

func main() {
	links := make(chan net.Conn, 100)
	client := connect(links)
	showCalls(client)
	showReconnect(client, <-links)
}

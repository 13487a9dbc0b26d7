// Holds locks until it is killed, each in its own session. The arguments are a connect string and the locks' paths.
package main

import (
	"log"
	"os"
	"strings"
	"time"

	"github.com/go-zookeeper/zk"
)

func main() {
	for _, path := range os.Args[2:] {
		client, _, err := zk.Connect(strings.Split(os.Args[1], ","), 10*time.Second)
		if err == nil {
			err = zk.NewLock(client, path, zk.WorldACL(zk.PermAll)).Lock()
		}
		if err != nil {
			log.Fatal(err)
		}
	}
	select {}
}

// Command holder is a program that knows only etcd. It holds a mutex, writes under it, and watches its writes.
//
//	holder ADDRESS USER PASSWORD
//
// When its input ends, it checks that nothing was lost, and prints its writes and their longest pause.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	ctx, stop := context.WithCancel(context.Background())
	go func() {
		io.Copy(io.Discard, os.Stdin)
		stop()
	}()
	forever := context.Background()
	client := must(clientv3.New(clientv3.Config{
		Endpoints: os.Args[1:2], Username: os.Args[2], Password: os.Args[3], Logger: zap.NewNop(),
	}))
	session := must(concurrency.NewSession(client, concurrency.WithTTL(20)))
	mutex := concurrency.NewMutex(session, "app/mutex")
	must(0, mutex.Lock(forever))
	watch := client.Watch(forever, "app/count", clientv3.WithRev(mutex.Header().Revision+1))
	fmt.Println("holding")

	var count int64
	var longest time.Duration
	for last := time.Now(); ctx.Err() == nil; last = time.Now() {
		count++
		write(client, mutex, count)
		response, open := <-watch
		if !open || len(response.Events) != 1 || response.Events[0].Kv.Version != count {
			log.Fatalf("the watch does not show write %d: %v %v", count, response.Events, response.Err())
		}
		longest = max(longest, time.Since(last))
		time.Sleep(10 * time.Millisecond)
	}
	must(client.KeepAliveOnce(forever, session.Lease()))
	select {
	case <-session.Done():
		log.Fatal("the session has ended")
	default:
	}
	must(0, mutex.Unlock(forever))
	fmt.Printf("%d writes, the longest took %.2f s\n", count, longest.Seconds())
}

// write gives the key its next version. A connection that breaks leaves the outcome open, so it tries again.
func write(client *clientv3.Client, mutex *concurrency.Mutex, version int64) {
	for mayBeApplied := false; ; mayBeApplied = true {
		done, err := client.Txn(context.Background()).
			If(mutex.IsOwner(), clientv3.Compare(clientv3.Version("app/count"), "=", version-1)).
			Then(clientv3.OpPut("app/count", strconv.FormatInt(version, 10))).
			Else(clientv3.OpGet("app/count")).Commit()
		if err != nil {
			log.Print(err)
			time.Sleep(50 * time.Millisecond)
			continue
		}
		if done.Succeeded {
			return
		}
		if rows := done.Responses[0].GetResponseRange().Kvs; mayBeApplied && len(rows) == 1 && rows[0].Version == version {
			return
		}
		log.Fatalf("the mutex or an acknowledged write was lost before write %d", version)
	}
}

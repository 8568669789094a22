package main

import (
	"context"
	"flag"
	"math/rand"
	"sync"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

var rate = flag.Float64("rate", 0, "offer this many requests a second instead of running workers; for stateless operations")

// offer starts requests at random times with a fixed mean rate, whether or not earlier ones have finished. A latency
// counts from the planned start, so a stall of the server counts for every request that it delays.
func offer(prepare workload, clients []*clientv3.Client, keys int, perSecond float64, duration time.Duration) measured {
	var mu sync.Mutex
	var group sync.WaitGroup
	var latencies []time.Duration
	failed, random, began := 0, rand.New(rand.NewSource(1)), time.Now()
	for i, next := 0, began; next.Sub(began) < duration; i++ {
		client, key, planned := clients[i%len(clients)], benchKey(random.Intn(keys)), next
		send := prepare(client, i)
		sleepUntil(planned)
		group.Add(1)
		go func() {
			defer group.Done()
			ctx, cancel := context.WithTimeout(context.Background(), patience)
			defer cancel()
			err := send(ctx, client, key)
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				failed++
			} else {
				latencies = append(latencies, time.Since(planned))
			}
		}()
		next = next.Add(time.Duration(random.ExpFloat64() / perSecond * float64(time.Second)))
	}
	group.Wait()
	result := summary(latencies, began)
	result.Failed = failed
	return result
}

// sleepUntil avoids Go's timers, which may be a millisecond late.
func sleepUntil(moment time.Time) {
	for left := time.Until(moment); left > 0; left = time.Until(moment) {
		interval := syscall.NsecToTimespec(int64(left))
		_ = syscall.Nanosleep(&interval, nil) // if a signal interrupts it, the loop sleeps again
	}
}

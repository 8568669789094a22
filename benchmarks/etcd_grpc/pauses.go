package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// attempt is the timeout after which a caller tries again, as in benchmarks/failover.py.
const attempt = 250 * time.Millisecond

// pauses writes, reads and watches until stdin is closed. Then it prints, for each of the three, the longest gap
// between two successes, in seconds.
func pauses(client *clientv3.Client) {
	events := client.Watch(context.Background(), "go")
	kinds := map[string]func(context.Context) error{
		"write": func(ctx context.Context) error { _, err := client.Put(ctx, "go", value); return err },
		"read":  func(ctx context.Context) error { _, err := client.Get(ctx, "go"); return err },
		"watch": func(ctx context.Context) error {
			select {
			case _, isOpen := <-events:
				if !isOpen {
					fail(fmt.Errorf("the watch has ended"))
				}
				return nil
			case <-ctx.Done():
				return ctx.Err()
			}
		},
	}
	var mu sync.Mutex
	last, longest := map[string]time.Time{}, map[string]float64{}
	note := func(kind string) {
		if at, known := last[kind]; known {
			longest[kind] = max(longest[kind], time.Since(at).Seconds())
		} else if len(last) == len(kinds)-1 {
			fmt.Println("ready")
		}
		last[kind] = time.Now()
	}
	for kind, try := range kinds {
		go func() {
			for {
				ctx, cancel := context.WithTimeout(context.Background(), attempt)
				if try(ctx) == nil {
					mu.Lock()
					note(kind)
					mu.Unlock()
				}
				cancel()
				if kind != "watch" {
					time.Sleep(10 * time.Millisecond)
				}
			}
		}()
	}
	must(io.ReadAll(os.Stdin))
	mu.Lock()
	for kind := range kinds {
		note(kind)
	}
	fmt.Println(string(must(json.Marshal(longest))))
	os.Exit(0)
}

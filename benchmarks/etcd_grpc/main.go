// Command etcd_grpc loads a server over gRPC, with etcd's own client, and reports the speed.
//
//	etcd_grpc -url http://127.0.0.1:2379 -operation put -seconds 5 -workers 64 -connections 4 -keys 10000
//
// Each worker has one request in flight at a time; the workers share the connections evenly. The result is printed as
// a JSON object. Reads are linearizable, which is the client's default. workloads.go has the operations; those that
// read keys need an earlier run of -operation fill.
//
// With -operation watch, each worker watches the same key instead. One client puts it again as soon as all workers
// have the event. Each event counts as an operation, and its latency begins with the put.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"math/rand"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	valueBytes = 256
	patience   = time.Minute // for one request, and for connecting
)

// measured is the printed result. Failed requests count only in Failed.
type measured struct {
	Operations int     `json:"operations"`
	Failed     int     `json:"failed"`
	Seconds    float64 `json:"seconds"`
	P50        float64 `json:"p50_ms"`
	P99        float64 `json:"p99_ms"`
}

// request is one operation on a key.
type request func(ctx context.Context, client *clientv3.Client, key string) error

var value = strings.Repeat("v", valueBytes)

var announces = flag.Bool("announce", false, "print a line when the measurement begins")

func main() {
	url := flag.String("url", "http://127.0.0.1:2379", "address of the member to measure, or several with commas")
	operation := flag.String("operation", "put", "fill, watch, pauses, fleet, or one of workloads.go")
	seconds := flag.Float64("seconds", 5, "duration of the measurement")
	workers := flag.Int("workers", 64, "number of workers, each with one open request")
	connections := flag.Int("connections", 4, "connections shared by the workers")
	keys := flag.Int("keys", 10_000, "number of keys, bench/00000 and so on, chosen at random")
	watches := flag.Int("watches", 0, "watches of prefixes that nobody writes, opened before the measurement")
	flag.Parse()
	prepare, known := workloads[*operation]
	known = known || slices.Contains([]string{"watch", "fill", "pauses", "fleet"}, *operation)
	if !known || *workers < 1 || *connections < 1 || *keys < 1 {
		fail(fmt.Errorf("the operation must be one that -help names; workers, connections and keys must be at least 1"))
	}
	duration := time.Duration(*seconds * float64(time.Second))
	if *operation == "fleet" {
		runFleet(*url, duration)
		return
	}
	clients := make([]*clientv3.Client, *connections)
	for i := range clients {
		clients[i] = connect(*url)
		defer clients[i].Close()
	}
	watchOthers(clients, *watches)
	var found measured
	switch *operation {
	case "fill":
		fill(clients[0], *keys)
		return
	case "pauses":
		pauses(clients[0])
	case "watch":
		found = watch(clients, *workers, duration)
	default:
		if *rate > 0 {
			found = offer(prepare, clients, *keys, *rate, duration)
		} else {
			found = run(prepare, clients, *workers, *keys, duration)
		}
	}
	if err := json.NewEncoder(os.Stdout).Encode(found); err != nil {
		fail(err)
	}
}

// connect returns a client that is already connected, so that no measurement includes the connection setup.
func connect(url string) *clientv3.Client {
	client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(url, ","), DialTimeout: patience})
	if err != nil {
		fail(err)
	}
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	if _, err := client.Get(ctx, "any"); err != nil {
		fail(fmt.Errorf("%s does not answer: %w", url, err))
	}
	return client
}

// run lets the workers send requests for the duration, then waits for the requests in flight.
func run(prepare workload, clients []*clientv3.Client, workers, keys int, duration time.Duration) measured {
	latencies := make([][]time.Duration, workers)
	failed := make([]int, workers)
	sends := make([]request, workers)
	var group sync.WaitGroup
	for i := range sends {
		group.Add(1)
		go func() {
			defer group.Done()
			sends[i] = prepare(clients[i%len(clients)], i)
		}()
	}
	group.Wait()
	if *announces {
		fmt.Println("ready")
	}
	began := time.Now()
	end := began.Add(duration)
	for i := range workers {
		group.Add(1)
		go func() {
			defer group.Done()
			client, random := clients[i%len(clients)], rand.New(rand.NewSource(int64(i)))
			for sent := time.Now(); sent.Before(end); sent = time.Now() {
				ctx, cancel := context.WithTimeout(context.Background(), patience)
				err := sends[i](ctx, client, benchKey(random.Intn(keys)))
				cancel()
				if err == nil {
					latencies[i] = append(latencies[i], time.Since(sent))
				} else if failed[i]++; failed[i] == 1 {
					fmt.Fprintln(os.Stderr, "etcd_grpc: a request failed:", err)
				}
			}
		}()
	}
	group.Wait()
	result := summary(slices.Concat(latencies...), began)
	for _, each := range failed {
		result.Failed += each
	}
	return result
}

// watchOthers opens idle watches, spread over the clients, and returns when all are created. They stay open until the
// program exits.
func watchOthers(clients []*clientv3.Client, watches int) {
	var group sync.WaitGroup
	for i := range watches {
		group.Add(1)
		go func() {
			defer group.Done()
			client, prefix := clients[i%len(clients)], fmt.Sprintf("idle/%d/", i)
			first := <-client.Watch(context.Background(), prefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
			if !first.Created || first.Err() != nil {
				fail(fmt.Errorf("a watch did not begin: %v", first.Err()))
			}
		}()
	}
	group.Wait()
	if watches > 0 {
		time.Sleep(time.Second) // keep the server's work for the new watches out of the measurement
	}
}

// watch puts one key again and again, and waits each time until every worker's watch has the event.
func watch(clients []*clientv3.Client, workers int, duration time.Duration) measured {
	const key = "bench/watched"
	ctx, cancel := context.WithTimeout(context.Background(), duration+patience)
	defer cancel()
	watches := make([]clientv3.WatchChan, workers)
	for i := range watches {
		watches[i] = clients[i%len(clients)].Watch(ctx, key, clientv3.WithCreatedNotify())
		<-watches[i]
	}
	var latencies []time.Duration
	began := time.Now()
	for sent := began; sent.Sub(began) < duration; sent = time.Now() {
		put, err := clients[0].Put(ctx, key, value)
		if err != nil {
			fail(err)
		}
		for _, events := range watches {
			answer := <-events
			if len(answer.Events) != 1 || answer.Events[0].Kv.ModRevision != put.Header.Revision {
				fail(fmt.Errorf("a watch did not get revision %d: %v", put.Header.Revision, answer))
			}
			latencies = append(latencies, time.Since(sent))
		}
	}
	return summary(latencies, began)
}

func summary(all []time.Duration, began time.Time) measured {
	result := measured{Operations: len(all), Seconds: time.Since(began).Seconds()}
	slices.Sort(all)
	if len(all) > 0 {
		result.P50, result.P99 = milliseconds(all[len(all)/2]), milliseconds(all[len(all)*99/100])
	}
	return result
}

func milliseconds(duration time.Duration) float64 {
	return float64(duration) / float64(time.Millisecond)
}

func fail(err error) {
	fmt.Fprintln(os.Stderr, "etcd_grpc:", err)
	os.Exit(2)
}

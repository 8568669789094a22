package main

import (
	"context"
	"fmt"
	"math/rand"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	mixedKeys     = 10_000
	writeInterval = 5 * time.Millisecond // between the background puts of besideWriter
)

// newestSeen has the newest revision of each key that any worker has written or read.
var newestSeen [mixedKeys]atomic.Int64

// mixed sends gets and puts of popular keys. A get fails if it returns an older revision than a worker had seen.
func mixed(getsPercent int) workload {
	return func(_ *clientv3.Client, worker int) request {
		random, keys := popularKeys(worker)
		return func(ctx context.Context, client *clientv3.Client, _ string) error {
			number := int(keys.Uint64())
			if random.Intn(100) < getsPercent {
				_, err := checkedGet(ctx, client, number)
				return err
			}
			answer, err := client.Put(ctx, benchKey(number), value)
			if err == nil {
				noteRevision(number, answer.Header.Revision)
			}
			return err
		}
	}
}

// getThenSet reads a popular key, and writes it unless another worker has done so meanwhile.
func getThenSet(_ *clientv3.Client, worker int) request {
	_, keys := popularKeys(worker)
	return func(ctx context.Context, client *clientv3.Client, _ string) error {
		number := int(keys.Uint64())
		revision, err := checkedGet(ctx, client, number)
		if err != nil {
			return err
		}
		unchanged := clientv3.Compare(clientv3.ModRevision(benchKey(number)), "=", revision)
		answer, err := client.Txn(ctx).If(unchanged).Then(clientv3.OpPut(benchKey(number), value)).Commit()
		if err == nil && answer.Succeeded {
			noteRevision(number, answer.Header.Revision)
		}
		return err
	}
}

var writer sync.Once

// besideWriter sends only gets, while a separate client puts other keys until the program exits.
func besideWriter(client *clientv3.Client, _ int) request {
	writer.Do(func() {
		other := must(clientv3.New(clientv3.Config{Endpoints: client.Endpoints()}))
		go func() {
			for range time.Tick(writeInterval) {
				must(other.Put(context.Background(), fmt.Sprint("other/", rand.Intn(100)), value))
			}
		}()
	})
	return get
}

// popularKeys returns a worker's random source, and a generator of Zipf-distributed key numbers.
func popularKeys(worker int) (*rand.Rand, *rand.Zipf) {
	random := rand.New(rand.NewSource(int64(worker)))
	return random, rand.NewZipf(random, 1.01, 1, mixedKeys-1)
}

// checkedGet reads a key and returns its ModRevision, or an error if the read is stale.
func checkedGet(ctx context.Context, client *clientv3.Client, number int) (int64, error) {
	known := newestSeen[number].Load()
	answer, err := client.Get(ctx, benchKey(number))
	if err != nil {
		return 0, err
	}
	if len(answer.Kvs) != 1 || answer.Kvs[0].ModRevision < known {
		return 0, fmt.Errorf("a get of %s missed revision %d", benchKey(number), known)
	}
	noteRevision(number, answer.Kvs[0].ModRevision)
	return answer.Kvs[0].ModRevision, nil
}

func noteRevision(number int, revision int64) {
	for {
		known := newestSeen[number].Load()
		if known >= revision || newestSeen[number].CompareAndSwap(known, revision) {
			return
		}
	}
}

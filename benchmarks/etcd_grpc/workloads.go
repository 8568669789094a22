package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// The list workloads read the keys that `-operation fill` wrote: list/00000 to list/49999, with values of 1 KiB.
const (
	listKeys  = 50_000
	listStart = "list/"
	listEnd   = "list0"
	pageKeys  = 500
	batchPuts = 100
)

// workload prepares one worker, outside the measured time.
type workload func(client *clientv3.Client, worker int) request

var workloads = map[string]workload{
	"put":             shared(put),
	"get":             shared(get),
	"page":            reads(listStart, fixed(listEnd), pageKeys, listKeys, clientv3.WithLimit(pageKeys)),
	"first-page":      reads(listStart, unusedEnd, pageKeys, listKeys, clientv3.WithLimit(pageKeys)),
	"count":           reads(listStart, fixed(listEnd), 0, listKeys, clientv3.WithCountOnly()),
	"first-count":     reads(listStart, unusedEnd, 0, listKeys, clientv3.WithCountOnly()),
	"keys":            reads(listStart, fixed(listKey(10_000)), 10_000, 10_000, clientv3.WithKeysOnly()),
	"list":            reads(listStart, fixed(listKey(10_000)), 10_000, 10_000),
	"short-list":      reads(listKey(100), fixed(listKey(120)), 20, 20),
	"all-pages":       shared(allPages),
	"reading-txn":     shared(readingTxn),
	"batch":           batch,
	"compare-and-set": compareAndSet,
	"keep-alive":      keepAlive,
	"renew":           renew,
	"lock":            lock,
	"own-lock":        ownLock,
	"put-get":         shared(putThenGet),
	"half-gets":       mixed(50),
	"mostly-gets":     mixed(95),
	"get-then-set":    getThenSet,
	"beside-writer":   besideWriter,
}

func shared(send request) workload {
	return func(*clientv3.Client, int) request { return send }
}

func listKey(number int) string {
	return fmt.Sprintf("%s%05d", listStart, number)
}

func benchKey(number int) string {
	return fmt.Sprintf("bench/%05d", number)
}

func fixed(end string) func() string {
	return func() string { return end }
}

// unusedEnd returns a new bound above all keys of the list, so that no server can use a cached count.
func unusedEnd() string {
	return fmt.Sprint(listEnd, time.Now().UnixNano())
}

// fill writes the keys that the list, put and get workloads use.
func fill(client *clientv3.Client, benchKeys int) {
	if *withLists {
		putAll(client, listKeys, listKey, strings.Repeat("v", 1024))
	}
	putAll(client, benchKeys, benchKey, value)
}

var withLists = flag.Bool("lists", true, "whether fill also writes the 50 MB that the list operations read")

func putAll(client *clientv3.Client, keys int, key func(int) string, content string) {
	for first := 0; first < keys; first += batchPuts {
		puts := make([]clientv3.Op, min(batchPuts, keys-first))
		for i := range puts {
			puts[i] = clientv3.OpPut(key(first+i), content)
		}
		must(client.Txn(context.Background()).Then(puts...).Commit())
	}
}

func put(ctx context.Context, client *clientv3.Client, key string) error {
	_, err := client.Put(ctx, key, value)
	return err
}

func get(ctx context.Context, client *clientv3.Client, key string) error {
	answer, err := client.Get(ctx, key)
	if err == nil && len(answer.Kvs) != 1 {
		return fmt.Errorf("%s does not exist", key)
	}
	return err
}

// reads returns a workload of range requests. A request fails unless its response has the given rows and count.
func reads(start string, end func() string, rows, count int, options ...clientv3.OpOption) workload {
	return shared(func(ctx context.Context, client *clientv3.Client, _ string) error {
		answer, err := client.Get(ctx, start, append([]clientv3.OpOption{clientv3.WithRange(end())}, options...)...)
		if err != nil {
			return err
		}
		return expect(answer, rows, count)
	})
}

func expect(answer *clientv3.GetResponse, rows, count int) error {
	if len(answer.Kvs) != rows || answer.Count != int64(count) {
		return fmt.Errorf("got %d rows of %d instead of %d of %d", len(answer.Kvs), answer.Count, rows, count)
	}
	return nil
}

// allPages lists as Kubernetes does: each page begins after the last one, at the revision of the first.
func allPages(ctx context.Context, client *clientv3.Client, _ string) error {
	start, end, revision := listStart, clientv3.WithRange(unusedEnd()), int64(0)
	for left := listKeys; left > 0; left -= pageKeys {
		page, err := client.Get(ctx, start, end, clientv3.WithLimit(pageKeys), clientv3.WithRev(revision))
		if err != nil {
			return err
		}
		if err := expect(page, pageKeys, left); err != nil {
			return err
		}
		if revision == 0 {
			revision = page.Header.Revision
		}
		start = string(page.Kvs[pageKeys-1].Key) + "\x00"
	}
	return nil
}

func readingTxn(ctx context.Context, client *clientv3.Client, _ string) error {
	answer, err := client.Txn(ctx).Then(clientv3.OpGet(listKey(1)), clientv3.OpGet(listKey(2))).Commit()
	if err != nil {
		return err
	}
	return errors.Join(
		expect((*clientv3.GetResponse)(answer.Responses[0].GetResponseRange()), 1, 1),
		expect((*clientv3.GetResponse)(answer.Responses[1].GetResponseRange()), 1, 1),
	)
}

func batch(_ *clientv3.Client, worker int) request {
	puts := make([]clientv3.Op, batchPuts)
	for i := range puts {
		puts[i] = clientv3.OpPut(fmt.Sprintf("batch/%d/%d", worker, i), value)
	}
	return func(ctx context.Context, client *clientv3.Client, _ string) error {
		_, err := client.Txn(ctx).Then(puts...).Commit()
		return err
	}
}

func compareAndSet(client *clientv3.Client, worker int) request {
	key := fmt.Sprint("own/", worker)
	revision := must(client.Put(context.Background(), key, value)).Header.Revision
	return func(ctx context.Context, client *clientv3.Client, _ string) error {
		unchanged := clientv3.Compare(clientv3.ModRevision(key), "=", revision)
		answer, err := client.Txn(ctx).If(unchanged).Then(clientv3.OpPut(key, value)).Else(clientv3.OpGet(key)).Commit()
		if err != nil {
			return err
		}
		if !answer.Succeeded {
			return fmt.Errorf("%s has changed since revision %d", key, revision)
		}
		revision = answer.Header.Revision
		return nil
	}
}

func keepAlive(client *clientv3.Client, _ int) request {
	lease := must(client.Grant(context.Background(), int64(patience.Seconds()))).ID
	return func(ctx context.Context, client *clientv3.Client, _ string) error {
		_, err := client.KeepAliveOnce(ctx, lease)
		return err
	}
}

// renew sends keep-alives for its leases round-robin on one stream. 64 workers have about 10,000 leases.
func renew(client *clientv3.Client, _ int) request {
	leases := make([]int64, 157)
	for i := range leases {
		leases[i] = int64(must(client.Grant(context.Background(), 600)).ID)
	}
	stream := must(etcdserverpb.NewLeaseClient(client.ActiveConnection()).LeaseKeepAlive(context.Background()))
	sent := 0
	return func(context.Context, *clientv3.Client, string) error {
		sent++
		if err := stream.Send(&etcdserverpb.LeaseKeepAliveRequest{ID: leases[sent%len(leases)]}); err != nil {
			return err
		}
		answer, err := stream.Recv()
		if err == nil && answer.TTL <= 0 {
			return fmt.Errorf("lease %x has ended", answer.ID)
		}
		return err
	}
}

// putThenGet reads the key that it has just written, and fails if the response is older than the put.
func putThenGet(ctx context.Context, client *clientv3.Client, key string) error {
	written, err := client.Put(ctx, key, value)
	if err != nil {
		return err
	}
	answer, err := client.Get(ctx, key)
	if err == nil && (len(answer.Kvs) != 1 || answer.Kvs[0].ModRevision < written.Header.Revision) {
		return fmt.Errorf("a get of %s missed the put of revision %d", key, written.Header.Revision)
	}
	return err
}

// lock takes and releases the one mutex that all workers share.
func lock(client *clientv3.Client, _ int) request { return lockNamed(client, "mutex") }

// ownLock takes and releases a separate mutex for each worker, so there is no contention.
func ownLock(client *clientv3.Client, worker int) request {
	return lockNamed(client, fmt.Sprint("mutex-", worker))
}

func lockNamed(client *clientv3.Client, name string) request {
	mutex := concurrency.NewMutex(must(concurrency.NewSession(client)), name)
	return func(ctx context.Context, _ *clientv3.Client, _ string) error {
		if err := mutex.Lock(ctx); err != nil {
			return err
		}
		return mutex.Unlock(ctx)
	}
}

func must[T any](result T, err error) T {
	if err != nil {
		fail(err)
	}
	return result
}

package main

// Runs the framework's clients and watchers.

import (
	"context"
	"slices"
	"strconv"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.uber.org/zap"
	"golang.org/x/time/rate"
)

const (
	requestsPerSecond = 100
	keyCount          = 10
	// deletesMax limits concurrent writes that no value tells apart, which make the search for an order slow.
	deletesMax    = 3
	requestTime   = time.Second
	retryInterval = 100 * time.Millisecond
)

func record(mix traffic.Traffic, endpoints []string, finish <-chan struct{}) history {
	traffic.RequestTimeout, traffic.WatchTimeout = requestTime, requestTime
	ctx, ids := context.Background(), identity.NewIDProvider()
	clients := client.NewSet(ids, time.Now())
	newClient := func() *client.RecordingClient {
		made, err := clients.NewClient(endpoints)
		exitOn(err)
		return made
	}
	exitOn(traffic.CheckEmptyDatabaseAtStart(ctx, zap.NewNop(), endpoints, clients))

	complete := startJournal(newClient())
	lastRevision, watched := make(chan int64, 1), make(chan struct{})
	go func() {
		defer close(watched)
		exitOn(client.CollectClusterWatchEvents(ctx, client.CollectClusterWatchEventsParam{
			Lg: zap.NewNop(), Endpoints: endpoints, MaxRevisionChan: lastRevision, ClientSet: clients,
		}))
	}()

	var running sync.WaitGroup
	pace := rate.NewLimiter(requestsPerSecond, requestsPerSecond)
	keys, objects := traffic.NewKeyStore(keyCount, "key"), traffic.NewKubernetesStorage()
	exitOn(traffic.SimulateKeyValueTraffic(ctx, &running, &traffic.KeyValueMedium, endpoints, clients, mix,
		traffic.RunTrafficLoopParam{
			QPSLimiter: pace, IDs: ids, KeyStore: keys, Storage: objects, Finish: finish,
			LeaseIDStorage:                     identity.NewLeaseIDStorage(),
			NonUniqueRequestConcurrencyLimiter: traffic.NewConcurrencyLimiter(deletesMax),
		}))
	exitOn(traffic.SimulateWatchTraffic(ctx, &running, &traffic.WatchDefault, endpoints, clients, mix,
		traffic.RunWatchLoopParam{
			Config: traffic.WatchDefault, QPSLimiter: pace, KeyStore: keys, Storage: objects, Finish: finish, Logger: zap.NewNop(),
		}))
	lists := make([][]*clientv3.GetResponse, len(endpoints))
	for i, endpoint := range endpoints {
		running.Go(func() { lists[i] = listSerializably(endpoint, finish) })
	}
	complete.compactBehind(newClient(), finish)
	running.Wait()

	// A watcher that was told "compacted" skips a revision, so it needs a second one to find its end.
	closer := newClient()
	writeMarker(closer, ids)
	lastRevision <- writeMarker(closer, ids)
	<-watched
	// Abandoned writes may still arrive. The journal must have every one that a watcher has seen.
	changes := complete.endAt(writeMarker(closer, ids))
	return history{
		clients: clients.Reports(), changes: changes, lists: slices.Concat(lists...),
		hasUniqueRevisions: mix.ExpectUniqueRevision(),
	}
}

// writeMarker returns the revision of a new write.
func writeMarker(writer *client.RecordingClient, ids identity.Provider) int64 {
	for ; ; time.Sleep(retryInterval) {
		ctx, cancel := context.WithTimeout(context.Background(), requestTime)
		answer, err := writer.Put(ctx, "marker", strconv.Itoa(ids.NewRequestID()))
		cancel()
		if err == nil {
			return answer.Header.Revision
		}
	}
}

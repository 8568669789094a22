package main

// The framework reads the order of writes from etcd's log files. Here it comes from one watch that misses nothing.

import (
	"context"
	"fmt"
	"log"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/model"
)

const (
	// emptyRevision is that of a store without writes.
	emptyRevision      = 1
	compactionInterval = 500 * time.Millisecond
)

type journal struct {
	changes map[int64][]model.Event // by revision
	reached atomic.Int64
	stop    context.CancelFunc
	stopped chan struct{}
}

func startJournal(watcher *client.RecordingClient) *journal {
	ctx, stop := context.WithCancel(clientv3.WithRequireLeader(context.Background()))
	j := &journal{changes: map[int64][]model.Event{}, stop: stop, stopped: make(chan struct{})}
	j.reached.Store(emptyRevision)
	go func() {
		defer close(j.stopped)
		for ; ctx.Err() == nil; time.Sleep(retryInterval) {
			j.follow(ctx, watcher)
		}
	}()
	return j
}

// follow returns when the watch ends, as it does at a node without a leader.
func (j *journal) follow(ctx context.Context, watcher *client.RecordingClient) {
	const withPrefix, withProgress, withPrevious = true, false, true
	for message := range watcher.Watch(ctx, "", j.reached.Load()+1, withPrefix, withProgress, withPrevious) {
		if message.CompactRevision != 0 {
			log.Fatalf("a watch at revision %d was told that %d is compacted", j.reached.Load(), message.CompactRevision)
		}
		for _, event := range client.ToWatchResponse(message, time.Now()).Events {
			j.changes[event.Revision] = append(j.changes[event.Revision], event.Event)
			j.reached.Store(event.Revision)
			fmt.Println(event.Revision)
		}
	}
}

// compactBehind compacts what the journal has, again and again. The framework's own compactions could overtake it.
func (j *journal) compactBehind(compactor *client.RecordingClient, finish <-chan struct{}) {
	for compacted := int64(emptyRevision); ; {
		select {
		case <-finish:
			return
		case <-time.After(compactionInterval):
		}
		if reached := j.reached.Load(); reached > compacted {
			compacted = reached
			compactTwice(compactor, compacted)
		}
	}
}

// compactTwice repeats a successful compaction. The client sends the repeat to its next endpoint, which must refuse it
// even if that member has not applied the first compaction yet. The client records both outcomes.
func compactTwice(compactor *client.RecordingClient, revision int64) {
	ctx, cancel := context.WithTimeout(context.Background(), requestTime)
	defer cancel()
	if _, err := compactor.Compact(ctx, revision); err == nil {
		_, _ = compactor.Compact(ctx, revision)
	}
}

// endAt returns all changes up to a revision, and perhaps some more.
func (j *journal) endAt(revision int64) map[int64][]model.Event {
	for j.reached.Load() < revision {
		time.Sleep(retryInterval)
	}
	j.stop()
	<-j.stopped
	return j.changes
}

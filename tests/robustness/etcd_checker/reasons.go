package main

// The framework accepts any error, and any event without its previous value. Here the history must explain them.

import (
	"fmt"
	"slices"
	"strings"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/tests/v3/robustness/model"
)

const (
	compactedText = "required revision has been compacted"
	futureText    = "required revision is a future revision"
)

type timeline []*porcupine.Operation

// mayBeCompacted reports whether a compaction that drops a revision had been sent by a time.
func (t timeline) mayBeCompacted(revision, at int64) bool {
	return slices.ContainsFunc(t, func(call *porcupine.Operation) bool {
		compaction := requestOf(call).Compact
		return compaction != nil && compaction.Revision > revision && call.Call < at
	})
}

// wasReached reports whether an answer with a revision, or a later one, had arrived by a time.
func (t timeline) wasReached(revision, at int64) bool {
	return slices.ContainsFunc(t, func(call *porcupine.Operation) bool {
		return call.Return < at && answerOf(call).Revision >= revision
	})
}

func checkReasons(h history) error {
	calls := timeline(h.calls())
	for _, call := range calls {
		if err := calls.checkRead(call); err != nil {
			return err
		}
	}
	for _, client := range h.clients {
		for _, watch := range client.Watch {
			if err := calls.checkWatch(watch); err != nil {
				return err
			}
		}
	}
	return nil
}

func (t timeline) checkRead(call *porcupine.Operation) error {
	read, reason := requestOf(call).Range, answerOf(call).Error
	isTrue := true
	switch {
	case read == nil:
	case strings.Contains(reason, compactedText):
		isTrue = read.Revision != 0 && t.mayBeCompacted(read.Revision, call.Return)
	case strings.Contains(reason, futureText):
		isTrue = !t.wasReached(read.Revision, call.Call)
	}
	if !isTrue {
		return fmt.Errorf("a read at revision %d was wrongly told %q", read.Revision, reason)
	}
	return nil
}

// checkWatch lets a watch end if the revision before its next one is compacted, as docs/use/etcd.md does.
func (t timeline) checkWatch(watch model.WatchOperation) error {
	if watch.Request.Revision < 0 {
		return nil // etcd too answers that with "compacted"
	}
	reached := watch.Request.Revision - 1
	for _, message := range watch.Responses {
		at := int64(message.Time)
		for _, event := range message.Events {
			reached = event.Revision
			lacksPrevious := watch.Request.WithPrevKV && !event.IsCreate && event.PrevValue == nil
			if lacksPrevious && !t.mayBeCompacted(event.Revision-1, at) {
				return fmt.Errorf("an event of revision %d lacks its previous value", event.Revision)
			}
		}
		if strings.Contains(message.Error, compactedText) && !t.mayBeCompacted(reached, at) {
			return fmt.Errorf("a watch after revision %d was wrongly told %q", reached, message.Error)
		}
	}
	return nil
}

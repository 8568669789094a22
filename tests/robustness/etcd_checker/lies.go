package main

// Shows that the judge can reject: it gets an accepted history again, with one wrong answer at a time.

import (
	"errors"
	"slices"

	"github.com/anishathalye/porcupine"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.uber.org/zap"
)

func missedLies(h history) (missed []string) {
	read, pastRead, message, list := findRead(h, false), findRead(h, true), findMessage(h), findList(h)
	if read == nil || pastRead == nil || message == nil || list == nil {
		return []string{"all, as the history is too short"}
	}
	present, past := &answerOf(read).Range.KVs[0], &answerOf(pastRead).Range.KVs[0]
	try := func(name string, undo func()) {
		defer undo()
		if err := judge(h, zap.NewNop()); err == nil || errors.Is(err, errUndecided) {
			missed = append(missed, name)
		}
	}
	try("a wrong value", plant(&present.Value.Value, "lie"))
	try("a wrong revision", plant(&present.ModRevision, present.ModRevision-1))
	try("a wrong value in the past", plant(&past.Value.Value, "lie"))
	try("a lost event", plant(&message.Events, message.Events[1:]))
	try("a repeated event", plant(&message.Events, slices.Concat(message.Events[:1], message.Events)))
	try("a wrong previous value", plant(&message.Events[0].PrevValue.Value.Value, "lie"))
	early := model.WatchResponse{Events: message.Events, IsProgressNotify: true, Revision: int64(len(h.changes))}
	try("an early progress report", plant(message, early))
	try("a write that nobody sent", plant(&h.changes[emptyRevision+1][0].Value.Value, "lie"))
	try("a serializable read that lacks a key", plant(&list.Kvs, list.Kvs[1:]))
	try("a read that is told compacted", plant[any](&read.Output, model.MaybeEtcdResponse{Error: compactedText}))
	try("a read that is told future", plant[any](&read.Output, model.MaybeEtcdResponse{Error: futureText}))
	try("a watch that is told compacted", plant(&message.Error, compactedText))
	try("a missing previous value", plant(&message.Events[0].PrevValue, nil))
	return missed
}

func plant[T any](place *T, lie T) (undo func()) {
	truth := *place
	*place = lie
	return func() { *place = truth }
}

// findRead returns a read that found a key at the present revision, or at a past one.
func findRead(h history, isPast bool) *porcupine.Operation {
	for _, call := range h.calls() {
		answer := answerOf(call)
		if answer.Range == nil || len(answer.Range.KVs) == 0 {
			continue
		}
		if revision := requestOf(call).Range.Revision; isPast == (revision != 0) && revision < answer.Revision {
			return call
		}
	}
	return nil
}

// findMessage returns a message between two others with events, whose first event has a previous value that
// was not compacted.
func findMessage(h history) *model.WatchResponse {
	calls := timeline(h.calls())
	for _, client := range h.clients {
		for _, watch := range client.Watch {
			for i := 1; i+1 < len(watch.Responses); i++ {
				before, events, after := watch.Responses[i-1].Events, watch.Responses[i].Events, watch.Responses[i+1].Events
				if min(len(before), len(events), len(after)) == 0 || events[0].PrevValue == nil {
					continue
				}
				if !calls.mayBeCompacted(events[0].Revision-1, int64(watch.Responses[i].Time)) {
					return &watch.Responses[i]
				}
			}
		}
	}
	return nil
}

// findList returns a serializable read that found a key.
func findList(h history) *clientv3.GetResponse {
	for _, list := range h.lists {
		if len(list.Kvs) > 0 {
			return list
		}
	}
	return nil
}

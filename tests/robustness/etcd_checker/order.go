package main

// Finds the request that made each revision of the journal. That also decides every write with an unknown outcome.

import (
	"fmt"
	"math"
	"reflect"
	"slices"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/tests/v3/robustness/model"
)

type order struct {
	changes  map[int64][]model.Event
	last     int64
	answered map[int64][]*porcupine.Operation // writes, by the revision in their answers
	failed   []*porcupine.Operation
	knownAt  map[int64]int64 // when the first answer with this revision or a later one arrived
	furthest int64           // the highest revision that the search has come to

	// requests is the result, in the form of etcd's log: the grants of leases, then one request for each revision.
	requests  []model.EtcdRequest
	revisions map[*porcupine.Operation]int64
}

// findOrder returns an error if a revision cannot come from any request.
func findOrder(h history) (*order, error) {
	o := &order{
		changes: h.changes, last: emptyRevision + int64(len(h.changes)), knownAt: map[int64]int64{},
		answered: map[int64][]*porcupine.Operation{}, revisions: map[*porcupine.Operation]int64{},
	}
	var all []porcupine.Operation
	returns := map[int64][]int64{}
	for _, call := range h.calls() {
		all = append(all, *call)
		request, revision := requestOf(call), answerOf(call).Revision
		returns[revision] = append(returns[revision], call.Return)
		switch {
		case isFailedWrite(call):
			o.failed = append(o.failed, call)
		case request.Type == model.LeaseGrant:
			o.requests = append(o.requests, request)
		case !request.IsRead():
			o.answered[revision] = append(o.answered[revision], call)
		}
	}
	for revision, at := o.last, int64(math.MaxInt64); revision > emptyRevision; revision-- {
		at = slices.Min(append(returns[revision], at))
		o.knownAt[revision] = at
	}
	state := model.DeterministicModel(model.ModelKeys(all)).Init().(model.EtcdState)
	for _, grant := range o.requests {
		state, _ = state.Step(grant)
	}
	if !o.extend(state) {
		return nil, fmt.Errorf("no request explains revision %d: %v", o.furthest, o.changes[o.furthest])
	}
	return o, nil
}

// extend explains all revisions after a state. A failed delete and a failed revoke can both fit one, so it backtracks.
func (o *order) extend(state model.EtcdState) bool {
	revision := state.Revision + 1
	if revision > o.last {
		return true
	}
	o.furthest = max(o.furthest, revision)
	candidates := o.fitting(state, o.answered[revision])
	if len(candidates) == 0 {
		candidates = o.fitting(state, o.failed)
	}
	for _, call := range candidates {
		o.requests, o.revisions[call] = append(o.requests, requestOf(call)), revision
		if next, _ := state.Step(requestOf(call)); o.extend(next) {
			return true
		}
		o.requests = o.requests[:len(o.requests)-1]
		delete(o.revisions, call)
	}
	return false
}

// fitting returns the unused calls that began in time, and would make exactly the changes of the next revision.
func (o *order) fitting(state model.EtcdState, calls []*porcupine.Operation) (found []*porcupine.Operation) {
	revision := state.Revision + 1
	wanted, _ := state.Step(transactionOf(o.changes[revision]))
	for _, call := range calls {
		if o.revisions[call] != 0 || call.Call >= o.knownAt[revision] {
			continue
		}
		next, answer := state.Step(requestOf(call))
		hasEffect := next.Revision == revision && reflect.DeepEqual(next.KeyValues, wanted.KeyValues)
		if hasEffect && (isFailedWrite(call) || model.Match(answer, answerOf(call))) {
			found = append(found, call)
		}
	}
	return found
}

func transactionOf(events []model.Event) model.EtcdRequest {
	var steps []model.EtcdOperation
	for _, event := range events {
		steps = append(steps, model.EtcdOperation{
			Type: event.Type, Put: model.PutOptions{Key: event.Key, Value: event.Value}, Delete: model.DeleteOptions{Key: event.Key},
		})
	}
	return model.EtcdRequest{Type: model.Txn, Txn: &model.TxnRequest{OperationsOnSuccess: steps}}
}

// settle gives each failed write its revision, or drops it if it made none. That only takes choices from the framework,
// so it cannot make a wrong history pass.
func (o *order) settle(calls []porcupine.Operation) (settled []porcupine.Operation) {
	for i, call := range calls {
		if isFailedWrite(&call) {
			revision := o.revisions[&calls[i]]
			if revision == 0 {
				continue
			}
			call.Output, call.Return = model.MaybeEtcdResponse{Persisted: true, PersistedRevision: revision}, o.knownAt[revision]
		}
		settled = append(settled, call)
	}
	return settled
}

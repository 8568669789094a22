package main

// Passes a history to the framework's validation.

import (
	"errors"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.uber.org/zap"
)

const searchTime = 2 * time.Minute

var errUndecided = errors.New("the framework came to no verdict")

type history struct {
	clients            []report.ClientReport
	changes            map[int64][]model.Event // the journal's, by revision
	lists              []*clientv3.GetResponse // the serializable reads
	hasUniqueRevisions bool                    // each revision changes one key
}

func (h history) calls() (found []*porcupine.Operation) {
	for _, client := range h.clients {
		for i := range client.KeyValue {
			found = append(found, &client.KeyValue[i])
		}
	}
	return found
}

func requestOf(call *porcupine.Operation) model.EtcdRequest { return call.Input.(model.EtcdRequest) }

func answerOf(call *porcupine.Operation) model.MaybeEtcdResponse {
	return call.Output.(model.MaybeEtcdResponse)
}

func isFailedWrite(call *porcupine.Operation) bool {
	request := requestOf(call)
	return answerOf(call).Error != "" && !request.IsRead()
}

// judge returns nil only if our checks and all three of the framework's have run and passed. It leaves the history as
// it is.
func judge(h history, logger *zap.Logger) error {
	if err := checkReasons(h); err != nil {
		return err
	}
	found, err := findOrder(h)
	if err != nil {
		return err
	}
	if err := checkLists(h.lists, model.NewReplay(found.requests)); err != nil {
		return err
	}
	clients := slices.Clone(h.clients)
	for i := range clients {
		clients[i].KeyValue = found.settle(clients[i].KeyValue)
	}
	config := validate.Config{ExpectRevisionUnique: h.hasUniqueRevisions}
	result := validate.ValidateAndReturnVisualize(logger, config, clients, found.requests, searchTime)
	for _, status := range []validate.ResultStatus{result.Linearization.Status, result.Watch.Status, result.Serializable.Status} {
		if status == validate.Failure {
			return result.Error()
		}
		if status != validate.Success {
			return errors.Join(errUndecided, result.Error())
		}
	}
	return nil
}

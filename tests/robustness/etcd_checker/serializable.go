package main

// Checks reads with the flag `serializable`, which the framework's own traffic never sets.

import (
	"context"
	"fmt"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.uber.org/zap"
)

const listInterval = 100 * time.Millisecond

// listSerializably lists all keys at one node, again and again, and returns the answers.
func listSerializably(endpoint string, finish <-chan struct{}) (lists []*clientv3.GetResponse) {
	reader, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, Logger: zap.NewNop()})
	exitOn(err)
	defer reader.Close()
	for {
		select {
		case <-finish:
			return lists
		case <-time.After(listInterval):
		}
		ctx, cancel := context.WithTimeout(context.Background(), requestTime)
		if list, err := reader.Get(ctx, "", clientv3.WithPrefix(), clientv3.WithSerializable()); err == nil {
			lists = append(lists, list)
		}
		cancel()
	}
}

// checkLists demands that each list is the model's state at the revision in its header.
func checkLists(lists []*clientv3.GetResponse, replay *model.EtcdReplay) error {
	for _, list := range lists {
		state, err := replay.StateForRevision(list.Header.Revision)
		if err != nil {
			return fmt.Errorf("a serializable read: %w", err)
		}
		if !showsState(list, state) {
			return fmt.Errorf("a serializable read is not the state at its revision %d: %v", list.Header.Revision, list.Kvs)
		}
	}
	return nil
}

func showsState(list *clientv3.GetResponse, state model.EtcdState) bool {
	var keys []string
	var values []model.ValueRevision
	var leases []int64
	for _, row := range list.Kvs {
		value := model.ToValueOrHash(string(row.Value))
		keys = append(keys, string(row.Key))
		values = append(values, model.ValueRevision{Value: value, ModRevision: row.ModRevision, Version: row.Version})
		leases = append(leases, row.Lease)
	}
	wantedKeys, wantedValues, wantedLeases := state.KeysValueLeases()
	return slices.Equal(keys, wantedKeys) && slices.Equal(values, wantedValues) && slices.Equal(leases, wantedLeases)
}

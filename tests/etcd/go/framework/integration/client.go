// Package integration gives etcd's tests an ordinary client.
package integration

import (
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func NewClient(_ testing.TB, config clientv3.Config) (*clientv3.Client, error) {
	return clientv3.New(config)
}

// Package testserver takes the place of k8s.io/apiserver's package of that name, which embeds etcd.
//
// Each test gets a new store from the address in STORES (test_storage_suites.py). It sends a line with the interval
// of progress notifications in milliseconds, and gets a line with the URL. The store ends with the connection.
package testserver

import (
	"fmt"
	"net"
	"os"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
	recorders "k8s.io/apiserver/pkg/storage/testing"
)

// NewTestConfig returns settings of which only WatchProgressNotifyInterval is passed on.
func NewTestConfig(testing.TB) *embed.Config { return &embed.Config{} }

// RunEtcd starts a store that ends with the test.
func RunEtcd(t testing.TB, settings *embed.Config) *kubernetes.Client {
	if settings == nil {
		settings = NewTestConfig(t)
	}
	stores, err := net.Dial("tcp", os.Getenv("STORES"))
	must(t, err)
	t.Cleanup(func() { stores.Close() })
	_, err = fmt.Fprintln(stores, settings.WatchProgressNotifyInterval.Milliseconds())
	must(t, err)
	var url string
	_, err = fmt.Fscanln(stores, &url)
	must(t, err)

	client, err := kubernetes.New(clientv3.Config{Endpoints: []string{url}, Logger: zap.NewNop()})
	must(t, err)
	t.Cleanup(func() { client.Close() })
	_, err = client.KV.Get(t.Context(), "none") // connects now, because some tests allow their first call 100 ms
	must(t, err)
	lists := recorders.NewKubernetesRecorder(client.Kubernetes) // tests count the reads through these
	client.Kubernetes, client.KV = lists, recorders.NewKVRecorder(client.KV, lists)
	return client
}

func must(t testing.TB, err error) {
	if err != nil {
		t.Helper()
		t.Fatal("no store for the test: ", err)
	}
}

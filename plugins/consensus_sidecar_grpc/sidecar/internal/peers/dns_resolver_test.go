package peers

import (
	"context"
	"errors"
	"net"
	"testing"
)

// A host's cached addresses are used while DNS fails or hangs, and an address that refuses connections is skipped.
func TestLastAddressServesWhileDNSFails(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	_, port, _ := net.SplitHostPort(listener.Addr().String())
	errDown, results := errors.New("DNS is down"), make(chan []string, 3)
	defer close(results)
	results <- nil
	results <- []string{"127.0.0.2", "127.0.0.1"}
	results <- nil
	r := newResolver(func(context.Context, string) ([]string, error) {
		if addresses := <-results; addresses != nil {
			return addresses, nil
		}
		return nil, errDown
	})
	if _, err := r.dial(t.Context(), "peer:"+port); !errors.Is(err, errDown) {
		t.Fatal("before any result:", err)
	}
	for _, dns := range []string{"works", "fails", "hangs"} {
		connection, err := r.dial(t.Context(), "peer:"+port)
		if err != nil {
			t.Fatal("while DNS", dns, err)
		}
		connection.Close()
	}
}

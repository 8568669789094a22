package engine_test

import (
	"context"
	"io"
	"log/slog"
	"testing"
	"time"

	"raftkv/sidecar/internal/peerpb"
	"raftkv/sidecar/internal/peers"
	"raftkv/sidecar/internal/testnode"
)

// stranger belongs to no cluster.
type stranger struct{}

func (stranger) History() ([]byte, string) { return nil, "" }
func (stranger) DirectoryOf(string) string { return "" }
func (stranger) IsOnlyMember() bool        { return false }
func (stranger) ClosedReason() string      { return "" }

// A peer that falls silent after its handshake does not delay the stop. gRPC would wait two minutes for its first
// bytes.
func TestSilentPeerDoesNotDelayStop(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	m := begin(t, 1, nil).members[0]
	silent := newMember(t, "n9", nil).config
	handshaker, err := peers.NewHandshaker(&silent, stranger{})
	if err != nil {
		t.Fatal(err)
	}
	port, err := peers.Listen(&silent, handshaker, slog.New(slog.NewTextHandler(io.Discard, nil)))
	if err != nil {
		t.Fatal(err)
	}
	defer port.Close()
	address := peers.Address{HostPort: m.config.Advertise, NodeID: m.config.NodeID}
	connection, err := port.Dial(context.Background(), address, peerpb.Kind_KIND_ASK)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := connection.Read(make([]byte, 1)); err != nil { // gRPC has sent its first bytes and waits for a reply
		t.Fatal(err)
	}
	stopped := make(chan struct{})
	go func() {
		m.stop()
		close(stopped)
	}()
	select {
	case <-stopped:
	case <-time.After(patience):
		t.Fatal("it still waits for who is silent")
	}
}

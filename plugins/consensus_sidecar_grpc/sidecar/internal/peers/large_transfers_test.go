package peers_test

import (
	"context"
	"io"
	"log/slog"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/peers"
	"raftkv/sidecar/internal/report"
)

// A long message may take longer than the timeout, as on a slow link; a short one may not.
func TestLongMessagesGetMoreTime(t *testing.T) {
	_, called, address := pair(t)
	const timeout = time.Second
	logger := report.Hclog(slog.New(slog.NewTextHandler(io.Discard, nil)))
	layer := open(t, "n3", nil, 20_000).Raft()
	caller := peers.NewTransport(context.Background(), layer, timeout, permissive, logger)
	t.Cleanup(func() { _ = caller.Close() })
	caller.SetRaftState(peers.RaftState{Leads: func(uint64) bool { return true }})
	go func() {
		for message := range called.Consumer() {
			time.AfterFunc(2*timeout, func() { message.Respond(&raft.AppendEntriesResponse{Success: true}, nil) })
		}
	}()
	for bytes, arrives := range map[int]bool{10: false, 4 << 20: true} {
		entries := []*raft.Log{{Index: 8, Type: raft.LogNoop, Data: make([]byte, bytes)}}
		request := &raft.AppendEntriesRequest{Term: 3, PrevLogEntry: 7, Entries: entries}
		if err := caller.AppendEntries("n2", address, request, &raft.AppendEntriesResponse{}); (err == nil) != arrives {
			t.Fatal(bytes, err)
		}
	}
}

type zeros struct{ read int64 }

func (z *zeros) Read(into []byte) (int, error) {
	clear(into)
	z.read += int64(len(into))
	return len(into), nil
}

// The leader stops sending a snapshot that the member has refused.
func TestRefusedSnapshotStopsTheTransfer(t *testing.T) {
	caller, called, address := pair(t)
	go func() { // like Raft
		for message := range called.Consumer() {
			_, _ = io.Copy(io.Discard, message.Reader)
			message.Respond(&raft.InstallSnapshotResponse{}, io.ErrShortWrite)
		}
	}()
	store, request := &zeros{}, &raft.InstallSnapshotRequest{Term: 3, LastLogIndex: 8, LastLogTerm: 2, Size: 1 << 30}
	err := caller.InstallSnapshot("n2", address, request, &raft.InstallSnapshotResponse{}, io.LimitReader(store, request.Size))
	if err == nil || store.read > request.Size/4 {
		t.Fatal(store.read, err)
	}
}

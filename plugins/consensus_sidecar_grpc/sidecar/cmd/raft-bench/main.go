// Command raft-bench runs one member of HashiCorp Raft with the sidecar's log and peer transport, but without a node or
// a client. No put can be quicker. `python -m benchmarks.distance` starts three; it is not shipped.
//
// It reads a sidecar's line of configuration, then lines "CALLERS SECONDS". For each, it prints a line of JSON: how
// many entries that many callers committed in that time, or null if this member does not lead.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"log/slog"
	"maps"
	"math"
	"os"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/config"
	"raftkv/sidecar/internal/logstore"
	"raftkv/sidecar/internal/peers"
	"raftkv/sidecar/internal/report"
	"raftkv/sidecar/internal/testnode"
)

// noNode is a state machine that does nothing, and lets every peer in.
type noNode struct{}

func (noNode) Apply(*raft.Log) any                 { return nil }
func (noNode) Snapshot() (raft.FSMSnapshot, error) { return nil, raft.ErrNothingNewToSnapshot }
func (noNode) Restore(stream io.ReadCloser) error  { return stream.Close() }
func (noNode) History() ([]byte, string)           { return nil, "" }
func (noNode) DirectoryOf(string) string           { return "" }
func (noNode) IsOnlyMember() bool                  { return false }
func (noNode) ClosedReason() string                { return "" }
func (noNode) Fatal(_ int, reason string)          { log.Fatal(reason) }

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func main() {
	runtime.GOMAXPROCS(max(1, runtime.GOMAXPROCS(0)/2)) // as in the sidecar
	input := bufio.NewReader(os.Stdin)
	member := start(must(config.Read(must(input.ReadBytes('\n')))))
	for {
		var callers int
		var seconds float64
		_, err := fmt.Fscanln(input, &callers, &seconds)
		if err == io.EOF {
			return
		}
		check(err)
		check(json.NewEncoder(os.Stdout).Encode(measure(member, callers, seconds)))
	}
}

func start(c *config.Config) *raft.Raft {
	logger := report.New(io.Discard, slog.LevelError)
	disk := must(logstore.OpenDisk(c.Directory, c.LogSegmentBytes, report.Hclog(logger)))
	store := must(logstore.Open(disk, noNode{}, config.Milliseconds(c.DiskTimeoutMS), c.CacheBytes))
	port := must(peers.Listen(c, must(peers.NewHandshaker(c, noNode{})), logger))
	guards := peers.Guards{
		WaitSynced:  store.WaitSynced,
		CheckLeader: func([]byte, uint64, uint64, uint64) error { return nil },
		CheckVote:   func() error { return nil },
		MayLead:     func() bool { return true },
	}
	transport := peers.NewTransport(context.Background(), port.Raft(), config.Milliseconds(c.PeerTimeoutMS),
		guards, report.Hclog(logger))
	transport.HandlerTimeout = c.HandlerTimeout()
	settings, snapshots := raft.DefaultConfig(), raft.NewDiscardSnapshotStore()
	settings.LocalID, settings.Logger = raft.ServerID(c.NodeID), report.Hclog(logger)
	settings.BatchApplyCh, settings.NoLegacyTelemetry, settings.SnapshotThreshold = true, true, math.MaxUint64
	var members raft.Configuration
	for _, id := range slices.Sorted(maps.Keys(c.Members)) {
		address := peers.Address{HostPort: c.Members[id], NodeID: id}
		members.Servers = append(members.Servers, raft.Server{ID: raft.ServerID(id), Address: address.Encode()})
	}
	check(raft.BootstrapCluster(settings, store, store, snapshots, transport, members))
	member := must(raft.NewRaft(settings, noNode{}, store, store, snapshots, transport))
	transport.SetRaftState(peers.RaftStateOf(member))
	store.SetLeaderCheck(func() bool { return member.State() == raft.Leader })
	return member
}

func measure(member *raft.Raft, callers int, seconds float64) map[string]float64 {
	if member.State() != raft.Leader {
		return nil
	}
	entry, began, results := testnode.Entry(strings.Repeat("v", 256)), time.Now(), make(chan []float64)
	for range callers {
		go func() {
			var own []float64
			for own == nil || time.Since(began).Seconds() < seconds {
				sent := time.Now()
				check(member.Apply(entry, 0).Error())
				own = append(own, 1_000*time.Since(sent).Seconds())
			}
			results <- own
		}()
	}
	var all []float64
	for range callers {
		all = append(all, <-results...)
	}
	slices.Sort(all)
	return map[string]float64{
		"rate": float64(len(all)) / time.Since(began).Seconds(), "p50_ms": all[len(all)/2], "p99_ms": all[len(all)*99/100],
	}
}

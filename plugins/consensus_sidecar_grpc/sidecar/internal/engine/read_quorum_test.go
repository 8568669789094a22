package engine

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"
)

// A read contacts the fastest majority first, and the other voters only if needed. It never succeeds without a
// majority.
func TestReadQuorumTriesTheFastestMajorityFirst(t *testing.T) {
	for name, each := range map[string]struct {
		voters, refusing, silent, asked string
		patience                        time.Duration
		confirmed                       bool
	}{
		"the quickest agree":    {"abcde", "", "", "de", time.Hour, true},
		"one refuses":           {"abcde", "d", "", "debc", time.Hour, true},
		"one is silent":         {"abcde", "", "d", "debc", 0, true},
		"one was removed":       {"abcd", "", "", "dbc", time.Hour, true},
		"a majority refuses":    {"abcde", "bcd", "", "debc", time.Hour, false},
		"the leader is removed": {"bcde", "bc", "", "debc", time.Hour, false},
		"the leader is alone":   {"a", "", "", "", time.Hour, true},
	} {
		var voters []raft.Server
		for _, id := range each.voters {
			voters = append(voters, raft.Server{ID: raft.ServerID(id)})
		}
		asked := ""
		known := quorum{[]raft.ServerID{"a", "d", "e"}, each.patience, time.Now().Add(time.Hour)}
		confirmed := known.confirm(context.Background(), voters, "a", func(to raft.Server, responses chan<- confirmation) {
			asked += string(to.ID)
			if !strings.Contains(each.silent, string(to.ID)) {
				responses <- confirmation{to.ID, !strings.Contains(each.refusing, string(to.ID))}
			}
		})
		if confirmed != each.confirmed || asked != each.asked {
			t.Error(name, confirmed, asked)
		}
		if len(asked) > 2 && !known.fastestUntil.IsZero() {
			t.Error(name, "the next round would wait for the same members")
		}
	}
}

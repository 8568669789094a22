package engine

import (
	"context"
	"slices"
	"time"

	"github.com/hashicorp/raft"
)

const (
	// fastestTTL is how long only the members that responded first are queried.
	fastestTTL = 100 * time.Millisecond
	// fastestGrace is added to their latency before the other members are queried too.
	fastestGrace = 2 * time.Millisecond
)

type confirmation struct {
	member raft.ServerID
	agreed bool
}

// quorum collects the confirmations of a majority, one round at a time. Any majority will do, so frequent rounds ask
// only the quickest one, which saves half of the messages.
type quorum struct {
	fastest    []raft.ServerID
	hedgeDelay time.Duration
	until      time.Time
}

// confirm reports whether a majority of the voters agrees. `ask` must not block, and sends at most one response.
func (q *quorum) confirm(ctx context.Context, voters []raft.Server, me raft.ServerID,
	ask func(raft.Server, chan<- confirmation),
) bool {
	began, needed, open := time.Now(), len(voters)/2+1, 0
	responses := make(chan confirmation, len(voters))
	var agreed []raft.ServerID
	var spare []raft.Server
	for _, member := range voters {
		switch {
		case member.ID == me:
			agreed = append(agreed, me)
		case began.Before(q.until) && slices.Contains(q.fastest, member.ID):
			ask(member, responses)
			open++
		default:
			spare = append(spare, member)
		}
	}
	asksAll, isLate := open == 0, false
	late := time.NewTimer(q.hedgeDelay)
	defer late.Stop()
	for len(agreed) < needed {
		if isLate || len(agreed)+open < needed {
			for _, member := range spare {
				ask(member, responses)
			}
			open, spare, q.until = open+len(spare), nil, time.Time{}
		}
		if open == 0 {
			return false
		}
		select {
		case response := <-responses:
			open--
			if response.agreed {
				agreed = append(agreed, response.member)
			}
		case <-late.C:
			isLate = true
		case <-ctx.Done():
			return false
		}
	}
	if asksAll {
		*q = quorum{agreed, time.Since(began) + fastestGrace, began.Add(fastestTTL)}
	}
	return true
}

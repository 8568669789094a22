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
	fastest      []raft.ServerID // the majority that agreed first when all voters were last asked
	hedgeDelay   time.Duration   // how long to wait for them before the other voters are asked too
	fastestUntil time.Time       // when fastest expires
}

// confirm reports whether a majority of the voters agrees. It first asks only the majority that was fastest recently,
// and the other voters if those refuse or are late. ask must not block, and sends at most one response.
func (q *quorum) confirm(ctx context.Context, voters []raft.Server, me raft.ServerID,
	ask func(raft.Server, chan<- confirmation),
) bool {
	began := time.Now()
	majority := len(voters)/2 + 1
	responses := make(chan confirmation, len(voters))
	inFlight := 0
	var agreed []raft.ServerID
	var notAsked []raft.Server
	for _, member := range voters {
		switch {
		case member.ID == me:
			agreed = append(agreed, me)
		case began.Before(q.fastestUntil) && slices.Contains(q.fastest, member.ID):
			ask(member, responses)
			inFlight++
		default:
			notAsked = append(notAsked, member)
		}
	}
	// Only a round that asks all voters at the same moment shows which of them are fastest.
	asksAllAtOnce := inFlight == 0

	hedgeTimer := time.NewTimer(q.hedgeDelay)
	defer hedgeTimer.Stop()
	areFastestLate := false
	for len(agreed) < majority {
		needsMoreVoters := len(agreed)+inFlight < majority
		if areFastestLate || needsMoreVoters {
			for _, member := range notAsked {
				ask(member, responses)
			}
			inFlight += len(notAsked)
			notAsked = nil
			// The remembered majority was not enough, so the next round must not rely on it.
			q.fastestUntil = time.Time{}
		}
		if inFlight == 0 {
			return false
		}
		select {
		case response := <-responses:
			inFlight--
			if response.agreed {
				agreed = append(agreed, response.member)
			}
		case <-hedgeTimer.C:
			areFastestLate = true
		case <-ctx.Done():
			return false
		}
	}
	if asksAllAtOnce {
		*q = quorum{fastest: agreed, hedgeDelay: time.Since(began) + fastestGrace, fastestUntil: began.Add(fastestTTL)}
	}
	return true
}

package config

import (
	"cmp"
	"time"
)

// longestRoundTripMS is the time that the defaults allow for a response of a member on another continent.
const longestRoundTripMS = 500

// LeaderLease returns the time after which a leader without a majority steps down. Unless it is configured, it is the
// longest round trip, but at most the heartbeat timeout.
func (c *Config) LeaderLease() time.Duration {
	return Milliseconds(cmp.Or(c.LeaderLeaseTimeoutMS, min(longestRoundTripMS, c.HeartbeatTimeoutMS)))
}

// HandlerTimeout returns how long a busy member may delay its response to a heartbeat: a quarter of a configured lease.
// It is a smaller part of the default lease, which must also cover a long round trip.
func (c *Config) HandlerTimeout() time.Duration {
	return Milliseconds(cmp.Or(c.LeaderLeaseTimeoutMS, min(longestRoundTripMS/2, c.HeartbeatTimeoutMS))) / 4
}

// TransfereeTimeout returns the time for a member to respond to one request of a leadership transfer.
func (c *Config) TransfereeTimeout() time.Duration {
	return Milliseconds(max(c.ElectionTimeoutMS/2, min(longestRoundTripMS, c.ElectionTimeoutMS)))
}

// BatchEntries returns the most entries of any size in one message, or in one batch for the node.
func (c *Config) BatchEntries() int { return cmp.Or(c.MaxAppendEntries, 64) }

// CatchUpEntries returns the most small entries in one message to a member that catches up.
func (c *Config) CatchUpEntries() int { return cmp.Or(c.MaxAppendEntries, 1_024) }

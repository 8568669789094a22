//go:build race

package sockets

import "sync/atomic"

var calls atomic.Uint64

// order tells the race detector that a write comes before the read of its bytes, as package syscall does.
func order() { calls.Add(1) }

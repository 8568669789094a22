//go:build race

package sockets

import "sync/atomic"

var calls atomic.Uint64

// syncForRaceDetector tells the race detector that a write comes before the read of its bytes, as package syscall does.
func syncForRaceDetector() { calls.Add(1) }

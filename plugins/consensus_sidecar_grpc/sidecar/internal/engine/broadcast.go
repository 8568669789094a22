package engine

import "sync"

// signal wakes all goroutines that wait for a change.
type signal struct {
	mu      sync.Mutex
	waiting chan struct{}
}

// wait returns a channel that the next broadcast closes.
func (s *signal) wait() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.waiting == nil {
		s.waiting = make(chan struct{})
	}
	return s.waiting
}

func (s *signal) broadcast() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.waiting != nil {
		close(s.waiting)
		s.waiting = nil
	}
}

// notify wakes the goroutine that reads the channel, without blocking. If a wake-up is pending already, one is enough.
func notify(channel chan struct{}) {
	select {
	case channel <- struct{}{}:
	default:
	}
}

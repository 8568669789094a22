package engine

import "time"

// HasDistant reports whether this member knows that another one is far enough for a pipeline.
func (e *Engine) HasDistant() bool {
	running, err := e.now()
	return err == nil && running.transport.HasDistant(3*time.Millisecond)
}

// KeepUpWait is keepUpWait.
var KeepUpWait = keepUpWait

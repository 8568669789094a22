package engine

// HasDistant reports whether this member knows that another one is far from it.
func (e *Engine) HasDistant() bool {
	running, err := e.now()
	return err == nil && running.transport.HasDistant()
}

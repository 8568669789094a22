package peers

import (
	"testing"
	"time"
)

// Only the first seconds of a connection that replaces a short-lived one of the same process count as flapping.
func TestOnlyQuickReconnectsCountAsFlapping(t *testing.T) {
	for name, each := range map[string]struct {
		process     string
		lasted, age time.Duration
		isFlapping  bool
	}{
		"blocked again":          {"same", 4 * time.Second, time.Second, true},
		"works again":            {"same", 4 * time.Second, 3 * time.Second, false},
		"first failure":          {"same", time.Minute, time.Second, false},
		"two addresses at start": {"same", time.Second, time.Second, false},
		"restart":                {"other", 4 * time.Second, time.Second, false},
	} {
		var all flapDetector
		began := time.Now()
		all.record("b", "same", "host:1", began)
		all.record("b", each.process, "host:2", began.Add(each.lasted))
		if now := began.Add(each.lasted + each.age); all.isFlapping("host:2", now) != each.isFlapping {
			t.Error(name)
		}
	}
}

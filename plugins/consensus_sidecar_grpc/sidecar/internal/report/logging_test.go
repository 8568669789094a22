package report_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"log/slog"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/report"
)

// Log messages of the libraries become one JSON object a line, with plain values and their level, if that level is
// enabled.
func TestLibraryLogsBecomeJSONLines(t *testing.T) {
	var output bytes.Buffer
	logger := report.Hclog(report.New(&output, slog.LevelInfo))
	logger.Debug("not asked for")
	logger.Warn("something", "error", errors.New("broken"), "took", 2*time.Second, "index", 7,
		"servers", hclog.Fmt("%+v", []int{1}), "node", (*raft.Raft)(nil), "leader", "n1")
	var found map[string]any
	if err := json.Unmarshal(output.Bytes(), &found); err != nil {
		t.Fatal(err, output.String())
	}
	if found["time"] == nil {
		t.Fatal("it has no time")
	}
	delete(found, "time")
	wanted := map[string]any{
		"level": "WARN", "msg": "something", "error": "broken", "took": "2s", "index": 7.0, "servers": "[1]",
		"leader": "n1",
	}
	if len(found) != len(wanted) {
		t.Fatalf("%v", found)
	}
	for name, value := range wanted {
		if found[name] != value {
			t.Fatalf("%s is %v, not %v", name, found[name], value)
		}
	}
}

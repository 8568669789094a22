// Package report writes the sidecar's log, one JSON object a line, to standard error, where the node merges it into
// its own. It also defines how the process exits.
package report

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
)

// Exit statuses; docs-boundary.md describes how the node reacts to them.
const (
	ExitOK            = 0
	ExitConfiguration = 64
	ExitMismatch      = 65
	ExitAddress       = 69
	ExitRestart       = 70
	ExitDisk          = 74
	ExitNode          = 75
)

// ReplaceAdvice is the remedy for a member whose log or votes are lost.
const ReplaceAdvice = "replace the node by a new member with `raftkv members replace`; if it is the only one, " +
	"`raftkv restore` a backup into an empty data directory"

// Faults exits the process. Fatal does not return: after a fault, peers and node must get no further response.
type Faults interface {
	Fatal(status int, reason string)
}

// New returns the sidecar's logger.
func New(output io.Writer, level slog.Level) *slog.Logger {
	return slog.New(slog.NewJSONHandler(output, &slog.HandlerOptions{Level: level}))
}

// Hclog returns a logger for HashiCorp's libraries that forwards to another one.
func Hclog(logger *slog.Logger) hclog.Logger {
	intercepting := hclog.NewInterceptLogger(&hclog.LoggerOptions{Output: io.Discard, Level: hclog.Debug})
	intercepting.RegisterSink(&sink{logger})
	return intercepting
}

type sink struct{ logger *slog.Logger }

// Accept implements hclog.SinkAdapter.
func (s *sink) Accept(_ string, level hclog.Level, message string, arguments ...any) {
	handler := s.logger.Handler()
	translated := slog.LevelDebug
	switch level {
	case hclog.Error:
		translated = slog.LevelError
	case hclog.Warn:
		translated = slog.LevelWarn
	case hclog.Info:
		if !strings.Contains(message, "pipelin") { // every backlog closes and reopens a pipeline
			translated = slog.LevelInfo
		}
	}
	if !handler.Enabled(context.Background(), translated) {
		return
	}
	record := slog.NewRecord(time.Now(), translated, message, 0)
	for i := 0; i+1 < len(arguments); i += 2 {
		name, ok := arguments[i].(string)
		if !ok {
			continue
		}
		if value, ok := jsonValue(arguments[i+1]); ok {
			record.AddAttrs(slog.Any(name, value))
		}
	}
	_ = handler.Handle(context.Background(), record) // without standard error there is nowhere to report a failure
}

// jsonValue converts a value for JSON, which would show an error as {}. It omits Raft itself, which says nothing new.
func jsonValue(value any) (any, bool) {
	switch value := value.(type) {
	case *raft.Raft:
		return nil, false
	case hclog.Format:
		format, ok := value[0].(string) // set by hclog.Fmt
		return fmt.Sprintf(format, value[1:]...), ok
	case error:
		return value.Error(), true
	case fmt.Stringer:
		return value.String(), true
	}
	return value, true
}

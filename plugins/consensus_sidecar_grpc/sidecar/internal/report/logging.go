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
const ReplaceAdvice = "replace the node by a new member with `raftkv members replace`, and keep its data directory. " +
	"If it is the only one, first export its keys with `raftkv salvage`, because they may be newer than any backup; " +
	"then move the directory aside, `raftkv restore` a backup, and import the keys"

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

// Accept implements hclog.SinkAdapter: it writes a message of HashiCorp's libraries to the sidecar's log. The arguments
// are alternating names and values.
func (s *sink) Accept(_ string, level hclog.Level, message string, arguments ...any) {
	handler := s.logger.Handler()
	slogLevel := translateLevel(level, message)
	if !handler.Enabled(context.Background(), slogLevel) {
		return
	}
	record := slog.NewRecord(time.Now(), slogLevel, message, 0)
	for i := 0; i+1 < len(arguments); i += 2 {
		name, isString := arguments[i].(string)
		if !isString {
			continue
		}
		if value, shouldLog := jsonValue(arguments[i+1]); shouldLog {
			record.AddAttrs(slog.Any(name, value))
		}
	}
	// If standard error cannot be written, there is nowhere to report that.
	_ = handler.Handle(context.Background(), record)
}

// translateLevel returns the level at which the sidecar logs a message of HashiCorp's libraries.
func translateLevel(level hclog.Level, message string) slog.Level {
	switch level {
	case hclog.Error:
		return slog.LevelError
	case hclog.Warn:
		return slog.LevelWarn
	case hclog.Info:
		// Every backlog closes and reopens a replication pipeline, so messages on "pipeline" or "pipelining" are noise.
		if strings.Contains(message, "pipelin") {
			return slog.LevelDebug
		}
		return slog.LevelInfo
	}
	return slog.LevelDebug
}

// jsonValue converts a log argument to a value that is readable as JSON, where an error would otherwise appear as {}.
// It returns false for an argument to leave out, such as the Raft instance itself, which adds no information.
func jsonValue(value any) (any, bool) {
	switch value := value.(type) {
	case *raft.Raft:
		return nil, false
	case hclog.Format:
		// hclog.Fmt makes a slice of a format string and its arguments.
		format, ok := value[0].(string)
		return fmt.Sprintf(format, value[1:]...), ok
	case error:
		return value.Error(), true
	case fmt.Stringer:
		return value.String(), true
	}
	return value, true
}

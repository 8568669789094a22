// Package state stores the sidecar's state apart from Raft's log, in state.json.
package state

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"os"
	"path/filepath"
	"sync"

	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/report"
)

const format = 1

// Base is the metadata of what Raft calls a snapshot: the node's store is durable at least up to here, so the log
// below is not needed.
type Base struct {
	Index uint64 `json:"index"`
	Term  uint64 `json:"term"`
	// Servers are the members as of Index; ConfigurationIndex is where the log sets them.
	Servers            []raft.Server `json:"servers"`
	ConfigurationIndex uint64        `json:"configuration_index"`
}

// Data is the content of the file.
type Data struct {
	Format int `json:"format"`
	// HistoryID is in hex, and empty if it is unknown.
	HistoryID string `json:"history_id"`
	ClusterID string `json:"cluster_id"`
	// Base has index 0 if there is no snapshot, so the log is complete.
	Base Base `json:"base,omitzero"`
	// Installing is set while a snapshot is being installed, and stays set if the sidecar exits meanwhile. The store
	// may then be ahead of the log.
	Installing bool `json:"installing"`
	// Ahead is the store's index after the last snapshot, whose data may be newer than the snapshot's own index.
	// It is 0 if no snapshot was installed.
	Ahead uint64 `json:"ahead"`
}

// File is state.json and its current content. Each change replaces the whole file atomically and durably.
type File struct {
	path    string
	mu      sync.Mutex
	current Data
}

// Open reads state.json from a directory. If there is no such file, the state is empty.
func Open(directory string) (*File, error) {
	f := &File{path: filepath.Join(directory, "state.json"), current: Data{Format: format}}
	data, err := os.ReadFile(f.path)
	if errors.Is(err, fs.ErrNotExist) {
		return f, nil
	}
	if err != nil {
		return nil, err
	}
	if err := decode(data, &f.current); err != nil {
		return nil, fmt.Errorf("%s is damaged (%w), so this member's log cannot be trusted; %s", f.path, err, report.ReplaceAdvice)
	}
	if f.current.Format != format {
		return nil, fmt.Errorf("%s has file format version %d, but this release reads only version %d", f.path, f.current.Format, format)
	}
	// A killed process may have left its rename unsynced, and the caller is about to trim the log based on this file.
	return f, syncParent(f.path)
}

// Get returns a copy; do not modify Base.Servers.
func (f *File) Get() Data {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.current
}

// Update applies a function to the content and writes it. If it returns an error, the old content stays in force.
func (f *File) Update(change func(*Data)) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	next := f.current
	change(&next)
	data, err := json.Marshal(next)
	if err != nil {
		return err
	}
	if err := writeAtomically(f.path, withChecksum(data[:len(data)-1])); err != nil {
		return err
	}
	f.current = next
	return nil
}

// checksumField is the last field, and covers the text before it. An old file lacks it.
const checksumField = `,"checksum":`

// withChecksum closes a JSON object that lacks its last brace.
func withChecksum(fields []byte) []byte {
	return fmt.Appendf(nil, "%s%s%d}", fields, checksumField, crc32.ChecksumIEEE(fields))
}

// decode parses the file's content, and verifies its checksum if it has one.
func decode(data []byte, into *Data) error {
	if at := bytes.LastIndex(data, []byte(checksumField)); at >= 0 && !bytes.Equal(data, withChecksum(data[:at])) {
		return errors.New("its checksum does not match")
	}
	return json.Unmarshal(data, into)
}

// writeAtomically replaces a file durably, so that a crash leaves either the old or the new content.
func writeAtomically(path string, data []byte) (err error) {
	tempPath := path + ".new"
	file, err := os.OpenFile(tempPath, os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return err
	}
	_, err = file.Write(data)
	err = errors.Join(err, file.Sync(), file.Close())
	if err != nil {
		return err
	}
	if err := os.Rename(tempPath, path); err != nil {
		return err
	}
	return syncParent(path)
}

func syncParent(path string) error {
	folder, err := os.Open(filepath.Dir(path))
	if err != nil {
		return err
	}
	return errors.Join(folder.Sync(), folder.Close())
}

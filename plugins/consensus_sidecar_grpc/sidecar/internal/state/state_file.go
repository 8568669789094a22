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
	Format    int    `json:"format"`
	HistoryID string `json:"history_id"` // hex; "": unknown
	ClusterID string `json:"cluster_id"`
	Base      Base   `json:"base,omitzero"` // index 0: none, so the log is complete
	// Installing: a snapshot is being installed, or was when the sidecar exited, so the store may be ahead of the
	// log.
	Installing bool `json:"installing"`
	// Ahead is the store's index after the last snapshot, whose data may be newer than its label. 0: there was none.
	Ahead uint64 `json:"ahead"`
}

// File writes its whole content at each change: to a new file that is synced and renamed, then the directory is
// synced.
type File struct {
	path    string
	mu      sync.Mutex
	current Data
}

// Open reads the file; if there is none, the content is empty.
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
	// A killed process may have left its rename unsynced, and the log is about to be trimmed by what the file says.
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

// checksumField is the last field, and covers the text before it. Releases up to 0.1.4 ignore and drop it.
const checksumField = `,"checksum":`

// withChecksum closes a JSON object that lacks its last brace.
func withChecksum(fields []byte) []byte {
	return fmt.Appendf(nil, "%s%s%d}", fields, checksumField, crc32.ChecksumIEEE(fields))
}

func decode(data []byte, into *Data) error {
	if at := bytes.LastIndex(data, []byte(checksumField)); at >= 0 && !bytes.Equal(data, withChecksum(data[:at])) {
		return errors.New("its checksum does not match")
	}
	return json.Unmarshal(data, into)
}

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

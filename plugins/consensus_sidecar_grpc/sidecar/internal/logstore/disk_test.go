package logstore

import (
	"errors"
	"syscall"
	"testing"

	"github.com/hashicorp/raft-wal/types"
)

type unsyncable struct {
	types.VFS
	types.WritableFile
}

func (u unsyncable) OpenWriter(string, string) (types.WritableFile, error) { return u, nil }
func (unsyncable) Sync() error                                             { return syscall.EIO }
func (unsyncable) Close() error                                            { return nil }

// Raft never sees entries of an earlier process before they are synced.
func TestSegmentIsSyncedOnOpen(t *testing.T) {
	if _, err := (syncedOnOpen{unsyncable{}}).OpenWriter(t.TempDir(), "any"); !errors.Is(err, syscall.EIO) {
		t.Fatal(err)
	}
}

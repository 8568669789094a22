package logstore

import (
	"errors"
	"fmt"
	"path/filepath"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft-wal/fs"
	"github.com/hashicorp/raft-wal/types"
)

// OpenDisk opens the log in an existing directory. Both it and later reads may return ErrCorrupt.
func OpenDisk(directory string, segmentBytes int, logger hclog.Logger) (Disk, error) {
	opened, err := openChecked(directory, syncedOnOpen{fs.New()}, segmentBytes, logger)
	if err != nil && !errors.Is(err, ErrCorrupt) {
		err = fmt.Errorf("the log in %s cannot be opened: %w", filepath.Clean(directory), err)
	}
	return opened, err
}

// syncedOnOpen syncs the newest segment and its name when the log is opened. A process that was killed may have left
// either unsynced, and Raft acknowledges the entries that it finds there without writing them again.
type syncedOnOpen struct{ types.VFS }

func (s syncedOnOpen) OpenWriter(directory, name string) (types.WritableFile, error) {
	file, err := s.VFS.OpenWriter(directory, name)
	if err != nil {
		return nil, err
	}
	if err := errors.Join(file.Sync(), syncDirectory(directory)); err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return file, nil
}

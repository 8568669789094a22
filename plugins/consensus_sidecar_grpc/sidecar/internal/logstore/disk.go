package logstore

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/hashicorp/go-hclog"
	wal "github.com/hashicorp/raft-wal"
	"github.com/hashicorp/raft-wal/fs"
	"github.com/hashicorp/raft-wal/segment"
	"github.com/hashicorp/raft-wal/types"
)

// OpenDisk opens the log in an existing directory.
func OpenDisk(directory string, segmentBytes int, logger hclog.Logger) (Disk, error) {
	files := segment.NewFiler(directory, syncedOnOpen{fs.New()})
	opened, err := wal.Open(directory, wal.WithSegmentFiler(files), wal.WithSegmentSize(segmentBytes), wal.WithLogger(logger))
	if err != nil {
		return nil, fmt.Errorf("the log in %s cannot be opened; if it is damaged, replace the node: %w",
			filepath.Clean(directory), err)
	}
	return opened, nil
}

// syncedOnOpen syncs the newest segment and its name when the log is opened. A process that was killed may have left
// either unsynced, and Raft acknowledges the entries that it finds there without writing them again.
type syncedOnOpen struct{ types.VFS }

func (s syncedOnOpen) OpenWriter(directory, name string) (types.WritableFile, error) {
	folder, err := os.Open(directory)
	if err != nil {
		return nil, err
	}
	defer folder.Close()
	file, err := s.VFS.OpenWriter(directory, name)
	if err != nil {
		return nil, err
	}
	if err := errors.Join(file.Sync(), folder.Sync()); err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return file, nil
}

package logstore

import (
	"sync/atomic"

	"github.com/hashicorp/go-hclog"
	wal "github.com/hashicorp/raft-wal"
	"github.com/hashicorp/raft-wal/fs"
	"github.com/hashicorp/raft-wal/segment"
	"github.com/hashicorp/raft-wal/types"
)

// OpenDisk opens a log that reports entries as durable without syncing them. It still syncs the creation of a
// segment, and a cluster's first entries, because a member refuses to start without the beginning of its history.
func OpenDisk(directory string, segmentBytes int, logger hclog.Logger) (Disk, error) {
	segments := segment.NewFiler(directory, files{fs.New()})
	return wal.Open(directory, wal.WithSegmentSize(segmentBytes), wal.WithLogger(logger), wal.WithSegmentFiler(segments))
}

const beginning = 8 // syncs

type files struct{ *fs.FS }

func (f files) Create(directory, name string, size uint64) (types.WritableFile, error) {
	made, err := f.FS.Create(directory, name, size)
	return &file{WritableFile: made}, err
}

type file struct {
	types.WritableFile
	syncs atomic.Int64
}

func (f *file) Sync() error {
	if f.syncs.Add(1) > beginning {
		return nil
	}
	return f.WritableFile.Sync()
}

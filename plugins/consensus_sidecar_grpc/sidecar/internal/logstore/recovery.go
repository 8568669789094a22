package logstore

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/hashicorp/go-hclog"
	wal "github.com/hashicorp/raft-wal"
	"github.com/hashicorp/raft-wal/segment"
	"github.com/hashicorp/raft-wal/types"

	"raftkv/sidecar/internal/report"
)

// ErrCorrupt: something that was synced cannot be read back, so this member must neither vote nor lead.
var ErrCorrupt = errors.New("the Raft log is damaged")

func corruptionError(path, format string, arguments ...any) error {
	return fmt.Errorf("%w: %s: %s; %s", ErrCorrupt, path, fmt.Sprintf(format, arguments...), report.ReplaceAdvice)
}

// openChecked checks the whole log, finishes what a crash interrupted, and only then shows the log to raft-wal. It
// changes nothing in a corrupt log, and may be interrupted at any point.
func openChecked(directory string, disk types.VFS, segmentBytes int, logger hclog.Logger) (Disk, error) {
	meta, err := readMetadata(directory)
	if err != nil {
		return nil, err
	}
	files := zeroAheadFS{allocationRecorder{disk, meta}, int64(segmentBytes)}
	all := &segments{segment.NewFiler(directory, files), directory, disk, meta, map[uint64][]uint32{}}
	if err := all.recover(logger); err != nil {
		return nil, errors.Join(err, meta.Close())
	}
	opened, err := wal.Open(directory, wal.WithSegmentFiler(all), wal.WithMetaStore(meta),
		wal.WithSegmentSize(segmentBytes), wal.WithLogger(logger))
	if err != nil {
		return nil, errors.Join(err, meta.Close())
	}
	return opened, nil
}

func (s *segments) recover(logger hclog.Logger) error {
	state, err := s.meta.Load(s.directory)
	if err != nil {
		return err
	}
	if err := s.checkUnlisted(state.NextSegmentID); err != nil {
		return err
	}
	var last *scannedSegment
	for _, info := range state.Segments {
		if last, err = s.check(info); err != nil {
			return err
		}
	}
	if err := s.meta.openForWriting(); err != nil || last == nil {
		return err
	}
	tail := &state.Segments[len(state.Segments)-1]
	if last.used > last.end {
		logger.Info("truncating a torn write at the end of the Raft log", "file", s.path(*tail), "offset", last.end)
	}
	if err := s.cleanTail(*tail, last); err != nil || last.indexStart == 0 {
		return err
	}
	// raft-wal seals a segment, and lists the next one afterwards. After a crash in between it would never append again.
	next := *tail
	tail.SealTime, tail.IndexStart, tail.MaxIndex = time.Now(), last.indexStart, tail.BaseIndex+uint64(len(last.sums))-1
	next.CreateTime, next.ID, next.BaseIndex, next.MinIndex = time.Now(), state.NextSegmentID, tail.MaxIndex+1, tail.MaxIndex+1
	return s.meta.CommitState(types.PersistentState{NextSegmentID: next.ID + 1, Segments: append(state.Segments, next)})
}

// checkUnlisted looks for segments that are newer than the list, which raft-wal would delete. Only an empty one is
// harmless: a full disk leaves that.
func (s *segments) checkUnlisted(nextID uint64) error {
	present, err := s.List()
	for id, base := range present {
		if id < nextID {
			continue
		}
		found, err := s.check(types.SegmentInfo{ID: id, BaseIndex: base})
		if err != nil {
			return err
		}
		if nextID == 0 || found != nil && found.used > 0 {
			return corruptionError(s.meta.path, "the metadata file is missing, or older than the segment that begins "+
				"at entry %d", base)
		}
	}
	return err
}

// scannedSegment is a segment without corruption. The bytes from end to used are left from a write that was never
// synced.
type scannedSegment struct {
	batches
	used, size int64
}

// check reads a segment. It returns nil for a newest one that is yet to be created.
func (s *segments) check(info types.SegmentInfo) (*scannedSegment, error) {
	path, sealed, allocated := s.path(info), !info.SealTime.IsZero(), s.meta.isAllocated(segment.FileName(info))
	opened, err := os.Open(path)
	switch missing := errors.Is(err, fs.ErrNotExist); {
	case missing && (sealed || allocated):
		return nil, corruptionError(path, "the file is missing")
	case missing:
		return nil, nil
	case err != nil:
		return nil, err
	}
	defer opened.Close()
	stat, err := opened.Stat()
	if err != nil {
		return nil, err
	}
	scan := &scanner{file: opened, size: stat.Size()}
	found := &scannedSegment{batches: scan.batchesFrom(0), size: scan.size}
	next := info.BaseIndex + uint64(len(found.sums))
	lost, cut := next <= info.MaxIndex, false
	if !sealed {
		found.used = scan.usedEnd(found.end)
		lost = scan.hasLaterBatch(found.end, found.used, next)
		endsInZeros := found.used == found.end && found.size > found.end // truncation then removed only unused space
		cut = allocated && found.size < int64(info.SizeLimit) && !endsInZeros
	}
	switch {
	case scan.err != nil:
		return nil, scan.err
	case cut:
		return nil, corruptionError(path, "the file is truncated, from %d to %d bytes", info.SizeLimit, found.size)
	case lost:
		return nil, corruptionError(path, "the entries that were synced at offset %d cannot be read back", found.end)
	}
	s.recovered[info.ID] = found.sums
	return found, nil
}

// cleanTail gives the newest segment its full size, and erases an unfinished write: raft-wal would believe a torn
// seal, and could take leftovers for the continuation of a later batch.
func (s *segments) cleanTail(info types.SegmentInfo, found *scannedSegment) error {
	if found.size < int64(info.SizeLimit) {
		if err := os.Truncate(s.path(info), int64(info.SizeLimit)); err != nil {
			return err
		}
	}
	tail, err := s.disk.OpenWriter(s.directory, segment.FileName(info))
	if err != nil {
		return err
	}
	if found.used > found.end {
		_, err = tail.WriteAt(make([]byte, found.used-found.end), found.end)
	}
	if err := errors.Join(err, tail.Sync(), tail.Close()); err != nil {
		return err
	}
	return s.meta.setAllocated(segment.FileName(info))
}

func (s *segments) path(info types.SegmentInfo) string {
	return filepath.Join(s.directory, segment.FileName(info))
}

// allocationRecorder records that a new segment durably has its full size. Until then, a crash or a full disk may leave
// the file short or missing; afterwards that is corruption.
type allocationRecorder struct {
	types.VFS
	meta *metadata
}

func (a allocationRecorder) Create(directory, name string, size uint64) (types.WritableFile, error) {
	created, err := a.VFS.Create(directory, name, size)
	if err != nil {
		return nil, err
	}
	if err = created.Sync(); err == nil { // the first sync includes the directory
		err = a.meta.setAllocated(name)
	}
	if err != nil {
		return nil, errors.Join(err, created.Close())
	}
	return created, nil
}

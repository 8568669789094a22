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

// ErrCorrupt means that synced data cannot be read back, so this member must neither vote nor lead.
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

// recover checks all segment files of the log for corruption, and then repairs what a crash left in the newest one.
func (s *segments) recover(logger hclog.Logger) error {
	state, err := s.meta.Load(s.directory)
	if err != nil {
		return err
	}
	if err := s.checkUnlisted(state.NextSegmentID); err != nil {
		return err
	}
	var newest *scannedSegment
	for _, info := range state.Segments {
		if newest, err = s.check(info); err != nil {
			return err
		}
	}

	// Nothing is written before this point, so that a corrupt log stays unchanged.
	if err := s.meta.openForWriting(); err != nil {
		return err
	}
	if newest == nil {
		// The log is new, or raft-wal has yet to create the file of its newest segment.
		return nil
	}
	return s.repairTail(state, newest, logger)
}

// repairTail finishes what a crash interrupted in the newest segment: a write, or the change to the next segment.
func (s *segments) repairTail(state types.PersistentState, scanned *scannedSegment, logger hclog.Logger) error {
	tail := state.Segments[len(state.Segments)-1]
	if scanned.hasTornWrite() {
		logger.Info("truncating a torn write at the end of the Raft log", "file", s.path(tail), "offset", scanned.end)
	}
	if err := s.cleanTail(tail, scanned); err != nil {
		return err
	}
	if scanned.isSealed() {
		return s.finishRotation(state, scanned)
	}
	return nil
}

// finishRotation records in the metadata that the newest segment is sealed, and lists the next one. raft-wal does
// that only after sealing the file, and after a crash in between it would never append again.
func (s *segments) finishRotation(state types.PersistentState, scanned *scannedSegment) error {
	tail := &state.Segments[len(state.Segments)-1]
	next := *tail

	tail.SealTime = time.Now()
	tail.IndexStart = scanned.indexStart
	tail.MaxIndex = tail.BaseIndex + uint64(len(scanned.sums)) - 1

	next.CreateTime = time.Now()
	next.ID = state.NextSegmentID
	next.BaseIndex = tail.MaxIndex + 1
	next.MinIndex = next.BaseIndex
	return s.meta.CommitState(types.PersistentState{NextSegmentID: next.ID + 1, Segments: append(state.Segments, next)})
}

// checkUnlisted reports corruption if a segment file is newer than the metadata's list of segments, because raft-wal
// would delete it. nextID is the id that the metadata would give to the next segment, or 0 if there is no metadata.
func (s *segments) checkUnlisted(nextID uint64) error {
	baseIndexByID, listErr := s.List()
	isMetadataMissing := nextID == 0
	for id, baseIndex := range baseIndexByID {
		if id < nextID {
			continue
		}
		scanned, err := s.check(types.SegmentInfo{ID: id, BaseIndex: baseIndex})
		if err != nil {
			return err
		}
		// An empty file is harmless: a full disk leaves one behind.
		hasData := scanned != nil && scanned.used > 0
		if isMetadataMissing || hasData {
			return corruptionError(s.meta.path, "the metadata file is missing, or older than the segment that begins "+
				"at entry %d", baseIndex)
		}
	}
	return listErr
}

// scannedSegment is a segment without corruption. The bytes from end to used are left from a write that was never
// synced.
type scannedSegment struct {
	batches
	used, size int64
}

// hasTornWrite reports whether bytes other than zeros follow the last valid batch.
func (s *scannedSegment) hasTornWrite() bool { return s.used > s.end }

// check scans a segment file for corruption, and keeps the checksums of its entries for later reads. It returns
// nil, nil for a newest segment whose file raft-wal has yet to create.
func (s *segments) check(info types.SegmentInfo) (*scannedSegment, error) {
	path := s.path(info)
	isSealed := !info.SealTime.IsZero()
	wasAllocated := s.meta.isAllocated(segment.FileName(info))
	file, err := os.Open(path)
	if errors.Is(err, fs.ErrNotExist) {
		hasExisted := isSealed || wasAllocated
		if hasExisted {
			return nil, corruptionError(path, "the file is missing")
		}
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	defer file.Close()
	scanned, err := scanSegment(file, info, wasAllocated)
	if err != nil {
		return nil, err
	}
	s.recovered[info.ID] = scanned.sums
	return scanned, nil
}

// scanSegment reads the valid batches of a segment file, and reports corruption if synced entries are missing. A
// sealed segment is full, and the metadata has its last index. An unsealed one may end in a write that a crash tore.
// wasAllocated says that the file once had its full size, info.SizeLimit, with zeros in the unused space.
func scanSegment(file *os.File, info types.SegmentInfo, wasAllocated bool) (*scannedSegment, error) {
	stat, err := file.Stat()
	if err != nil {
		return nil, err
	}
	scan := &scanner{file: file, size: stat.Size()}
	scanned := &scannedSegment{batches: scan.batchesFrom(0), size: scan.size}
	firstUnreadIndex := info.BaseIndex + uint64(len(scanned.sums))

	var hasLostEntries, isTruncated bool
	if isSealed := !info.SealTime.IsZero(); isSealed {
		hasLostEntries = firstUnreadIndex <= info.MaxIndex
	} else {
		scanned.used = scan.usedEnd(scanned.end)
		// Each batch is synced before the next, so a bad batch that is followed by a valid one is no torn write.
		hasLostEntries = scan.hasLaterBatch(scanned.end, scanned.used, firstUnreadIndex)
		hasShrunk := wasAllocated && scanned.size < int64(info.SizeLimit)
		// If zeros still follow the last valid batch, then shrinking has removed only unused space.
		endsInZeros := scanned.used == scanned.end && scanned.size > scanned.end
		isTruncated = hasShrunk && !endsInZeros
	}

	path := file.Name()
	switch {
	case scan.err != nil:
		return nil, scan.err
	case isTruncated:
		return nil, corruptionError(path, "the file is truncated, from %d to %d bytes", info.SizeLimit, scanned.size)
	case hasLostEntries:
		return nil, corruptionError(path, "the entries that were synced at offset %d cannot be read back", scanned.end)
	}
	return scanned, nil
}

// cleanTail restores the preallocated size of the newest segment file, and overwrites a torn write with zeros.
// Otherwise raft-wal could take the leftover bytes for a valid seal, or for the continuation of a later batch.
func (s *segments) cleanTail(info types.SegmentInfo, scanned *scannedSegment) error {
	if fullSize := int64(info.SizeLimit); scanned.size < fullSize {
		// Truncate extends the file with zeros here.
		if err := os.Truncate(s.path(info), fullSize); err != nil {
			return err
		}
	}
	tail, err := s.disk.OpenWriter(s.directory, segment.FileName(info))
	if err != nil {
		return err
	}
	if scanned.hasTornWrite() {
		tornBytes := scanned.used - scanned.end
		_, err = tail.WriteAt(make([]byte, tornBytes), scanned.end)
	}
	if err := errors.Join(err, tail.Sync(), tail.Close()); err != nil {
		return err
	}
	// With this record, a later start treats a short or missing file as corruption.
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
	// The first sync of a new file also syncs its directory.
	if err = created.Sync(); err == nil {
		err = a.meta.setAllocated(name)
	}
	if err != nil {
		return nil, errors.Join(err, created.Close())
	}
	return created, nil
}

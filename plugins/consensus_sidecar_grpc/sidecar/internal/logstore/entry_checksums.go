package logstore

import (
	"errors"
	"hash/crc32"
	"io"
	"sync"

	"github.com/hashicorp/raft-wal/types"
)

// segments opens segment files for raft-wal, and makes them verify each entry that is read, because the disk may
// corrupt it after the check at startup. On disk only whole batches have a checksum, so those of the entries are kept
// in memory.
type segments struct {
	types.SegmentFiler
	directory string
	disk      types.VFS
	meta      *metadata
	recovered map[uint64][]uint32 // checksums by segment id, until raft-wal opens the segment
}

func (s *segments) Create(info types.SegmentInfo) (types.SegmentWriter, error) {
	writer, err := s.SegmentFiler.Create(info)
	return checkedWriter{writer, s.checked(info, writer)}, err
}

func (s *segments) RecoverTail(info types.SegmentInfo) (types.SegmentWriter, error) {
	writer, err := s.SegmentFiler.RecoverTail(info)
	return checkedWriter{writer, s.checked(info, writer)}, err
}

func (s *segments) Open(info types.SegmentInfo) (types.SegmentReader, error) {
	reader, err := s.SegmentFiler.Open(info)
	return s.checked(info, reader), err
}

// checked wraps a segment's reader, and hands it the checksums that recovery has computed for that segment.
func (s *segments) checked(info types.SegmentInfo, reader types.SegmentReader) *checkedReader {
	defer delete(s.recovered, info.ID)
	return &checkedReader{SegmentReader: reader, path: s.path(info), base: info.BaseIndex, sums: s.recovered[info.ID]}
}

// checkedReader reads a segment, and compares each entry with its checksum. sums[0] belongs to the entry at index base.
type checkedReader struct {
	types.SegmentReader
	path string
	base uint64
	mu   sync.Mutex
	sums []uint32
}

func (r *checkedReader) GetLog(index uint64) (*types.PooledBuffer, error) {
	entry, err := r.SegmentReader.GetLog(index)
	if errors.Is(err, io.EOF) || errors.Is(err, types.ErrCorrupt) ||
		err == nil && crc32.Checksum(entry.Bs, castagnoli) != r.sum(index) {
		return nil, corruptionError(r.path, "entry %d cannot be read back", index)
	}
	return entry, err
}

func (r *checkedReader) sum(index uint64) uint32 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.sums[index-r.base]
}

// checkedWriter appends to the newest segment, and records the checksums for its reader.
type checkedWriter struct {
	types.SegmentWriter
	reader *checkedReader
}

func (w checkedWriter) GetLog(index uint64) (*types.PooledBuffer, error) {
	return w.reader.GetLog(index)
}

// Append records the entries' checksums and writes the entries. It is never called again after it failed; see Store.
func (w checkedWriter) Append(entries []types.LogEntry) error {
	w.reader.mu.Lock()
	for _, entry := range entries {
		w.reader.sums = append(w.reader.sums, crc32.Checksum(entry.Data, castagnoli))
	}
	w.reader.mu.Unlock()
	return w.SegmentWriter.Append(entries)
}

package logstore

import (
	"bytes"
	"encoding/binary"
	"hash/crc32"
	"io"

	"github.com/hashicorp/raft-wal/segment"
)

// A segment of raft-wal is a header and then batches, each written at once and synced before the next. A batch has
// frames of entries, an index frame if it seals the segment, and a commit frame with its checksum. raft-wal checks
// only the last batch, and takes any frame that it cannot read for the end of the log. This file checks all of them.
const (
	fileHeaderBytes  = 32
	frameHeaderBytes = 8  // type and length, or type and checksum; frames are aligned to this too
	entryEndBytes    = 16 // after an entry's data: the length of its extensions, which are unused, and its time
	windowBytes      = 256 << 10
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// batches describes consecutive batches whose checksums match.
type batches struct {
	end        int64
	sums       []uint32 // a checksum for each entry
	indexStart uint64   // 0 unless the last batch seals the segment
}

// scanner reads a segment in large chunks. Its results mean nothing once err is set.
type scanner struct {
	file   io.ReaderAt
	size   int64
	start  int64
	window []byte
	err    error
}

// read returns bytes that are valid until the next call; nil if the file ends before them.
func (s *scanner) read(offset, length int64) []byte {
	if offset+length > s.size || length > segment.MaxEntrySize || s.err != nil {
		return nil
	}
	if offset < s.start || offset+length > s.start+int64(len(s.window)) {
		s.start = offset
		s.window = append(s.window[:0], make([]byte, min(max(length, windowBytes), s.size-offset))...)
		_, s.err = s.file.ReadAt(s.window, offset)
	}
	return s.window[offset-s.start:][:length]
}

// frame returns the type of the frame at an offset, and its length or checksum.
func (s *scanner) frame(offset int64) (kind uint8, value uint32) {
	header := s.read(offset, frameHeaderBytes)
	if header == nil {
		return segment.FrameInvalid, 0
	}
	return header[0], binary.LittleEndian.Uint32(header[4:])
}

func frameBytes(length uint32) int64 {
	return (int64(length) + 2*frameHeaderBytes - 1) &^ (frameHeaderBytes - 1)
}

// batchesFrom reads batches from an offset, up to a seal or the first one that is incomplete or corrupt.
func (s *scanner) batchesFrom(offset int64) batches {
	whole, pending, sum := batches{end: offset}, batches{}, uint32(0)
	if offset == 0 {
		sum, offset = crc32.Checksum(s.read(0, fileHeaderBytes), castagnoli), fileHeaderBytes
	}
	for whole.indexStart == 0 {
		kind, value := s.frame(offset)
		if kind == segment.FrameCommit && value == sum {
			offset += frameHeaderBytes
			whole, sum = batches{offset, pending.sums, pending.indexStart}, 0
			continue
		}
		if kind != segment.FrameEntry && kind != segment.FrameIndex {
			break
		}
		frame := s.read(offset, frameBytes(value))
		if frame == nil {
			break
		}
		if kind == segment.FrameIndex {
			pending.indexStart = uint64(offset + frameHeaderBytes)
		} else {
			pending.sums = append(pending.sums, crc32.Checksum(frame[frameHeaderBytes:][:value], castagnoli))
		}
		sum = crc32.Update(sum, castagnoli, frame)
		offset += int64(len(frame))
	}
	return whole
}

// usedEnd returns the offset from which the file holds only zeros, or from if that is greater.
func (s *scanner) usedEnd(from int64) int64 {
	end := from
	for offset := from; offset < s.size; offset += windowBytes {
		if data := s.read(offset, min(windowBytes, s.size-offset)); bytes.Count(data, []byte{0}) < len(data) {
			end = offset + int64(len(bytes.TrimRight(data, "\x00")))
		}
	}
	return end
}

// hasLaterBatch reports whether a valid batch follows the bad one at from, which begins with the entry next. If so,
// the bad one had been synced. The search skips the data of entries, as a user's value may look like a batch.
func (s *scanner) hasLaterBatch(from, to int64, next uint64) bool {
	for offset, inBatch := from, false; offset < to; {
		index, size := s.entry(offset)
		if index < next || index-next > uint64(offset-from)/(frameHeaderBytes+entryEndBytes) {
			offset, inBatch = offset+frameHeaderBytes, false
			continue
		}
		if !inBatch && index > next && s.batchesFrom(offset).end > offset {
			return true
		}
		offset, inBatch = offset+size, true
	}
	return false
}

// entry returns the index and size of the entry frame at an offset; zeros unless its two lengths agree.
func (s *scanner) entry(offset int64) (index uint64, size int64) {
	kind, length := s.frame(offset)
	if kind != segment.FrameEntry {
		return 0, 0
	}
	var fields [4]uint64 // index, term, type, length of the data
	head, used := s.read(offset+frameHeaderBytes, min(int64(length), 4*binary.MaxVarintLen64)), 0
	for place := range fields {
		value, count := binary.Uvarint(head[used:])
		if count <= 0 {
			return 0, 0
		}
		fields[place], used = value, used+count
	}
	if uint64(used)+fields[3]+entryEndBytes != uint64(length) {
		return 0, 0
	}
	return fields[0], frameBytes(length)
}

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
	fileHeaderBytes = 32
	// A frame's header has its type, and its length or a checksum. Frames are aligned to this size too.
	frameHeaderBytes = 8
	// An entry's data is followed by a trailer: the length of its extensions, which are unused, and its time.
	entryTrailerBytes = 16
	// windowBytes is how much the scanner reads at once.
	windowBytes = 256 << 10
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// batches describes consecutive batches whose checksums match.
type batches struct {
	end        int64
	sums       []uint32 // a checksum for each entry
	indexStart uint64   // 0 unless the last batch seals the segment
}

// isSealed reports whether the last batch has the index frame that closes a full segment.
func (b batches) isSealed() bool { return b.indexStart != 0 }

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

// frameBytes returns the size of a frame with a payload of this length, including its header and padding.
func frameBytes(length uint32) int64 {
	return (int64(length) + 2*frameHeaderBytes - 1) &^ (frameHeaderBytes - 1)
}

// batchesFrom reads a segment's batches from an offset, up to the first one that is incomplete or corrupt. A batch is
// a run of entry frames, then an index frame if the batch seals the segment, then a commit frame with their checksum.
func (s *scanner) batchesFrom(offset int64) batches {
	verified := batches{end: offset}
	// seen also includes the frames of the current batch, whose commit frame has not been reached yet.
	var seen batches
	var batchSum uint32
	if offset == 0 {
		// The checksum of the first batch covers the file's header too.
		batchSum = crc32.Checksum(s.read(0, fileHeaderBytes), castagnoli)
		offset = fileHeaderBytes
	}
	for !verified.isSealed() {
		kind, lengthOrSum := s.frame(offset)
		if kind == segment.FrameCommit && lengthOrSum == batchSum {
			offset += frameHeaderBytes
			verified = batches{end: offset, sums: seen.sums, indexStart: seen.indexStart}
			batchSum = 0
			continue
		}
		if kind != segment.FrameEntry && kind != segment.FrameIndex {
			// This is unused space, garbage, or a commit frame with a wrong checksum.
			break
		}
		frame := s.read(offset, frameBytes(lengthOrSum))
		if frame == nil {
			// The frame extends beyond the end of the file, or cannot be read.
			break
		}
		if kind == segment.FrameIndex {
			seen.indexStart = uint64(offset + frameHeaderBytes)
		} else {
			payload := frame[frameHeaderBytes:][:lengthOrSum]
			seen.sums = append(seen.sums, crc32.Checksum(payload, castagnoli))
		}
		batchSum = crc32.Update(batchSum, castagnoli, frame)
		offset += int64(len(frame))
	}
	return verified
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

// hasLaterBatch searches the bytes between two offsets for a valid batch of entries behind a corrupt one. The corrupt
// batch begins at the offset from, and its first entry would have the log index firstIndex.
func (s *scanner) hasLaterBatch(from, to int64, firstIndex uint64) bool {
	const entryBytesMin = frameHeaderBytes + entryTrailerBytes
	followsEntry := false
	for offset := from; offset < to; {
		// If there is no entry at the offset, index is 0 and so not plausible.
		index, size := s.entry(offset)
		entriesBeforeMax := uint64(offset-from) / entryBytesMin
		isPlausibleEntry := index >= firstIndex && index-firstIndex <= entriesBeforeMax
		if !isPlausibleEntry {
			// Frames are aligned to the size of their header, so this is the next offset at which one can begin.
			offset += frameHeaderBytes
			followsEntry = false
			continue
		}
		// A commit frame separates two batches, so an entry directly behind another cannot begin one.
		mayBeginLaterBatch := !followsEntry && index > firstIndex
		if mayBeginLaterBatch && s.batchesFrom(offset).end > offset {
			return true
		}
		// The entry's data is skipped, because a user's value may look like a batch.
		offset += size
		followsEntry = true
	}
	return false
}

// entry returns the log index and the size of the entry frame at an offset, or zeros if there is no well-formed one.
// The frame's payload is four varints (index, term, type, length of the data), then the data and a fixed-size trailer.
func (s *scanner) entry(offset int64) (index uint64, size int64) {
	const indexField, dataLengthField, fieldCount = 0, 3, 4
	kind, payloadBytes := s.frame(offset)
	if kind != segment.FrameEntry {
		return 0, 0
	}
	encodedFields := s.read(offset+frameHeaderBytes, min(int64(payloadBytes), fieldCount*binary.MaxVarintLen64))
	var fields [fieldCount]uint64
	fieldsBytes := 0
	for i := range fields {
		value, varintBytes := binary.Uvarint(encodedFields[fieldsBytes:])
		if varintBytes <= 0 {
			return 0, 0
		}
		fields[i] = value
		fieldsBytes += varintBytes
	}
	lengthsAgree := uint64(fieldsBytes)+fields[dataLengthField]+entryTrailerBytes == uint64(payloadBytes)
	if !lengthsAgree {
		return 0, 0
	}
	return fields[indexField], frameBytes(payloadBytes)
}

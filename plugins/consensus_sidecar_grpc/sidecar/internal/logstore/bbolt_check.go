package logstore

import (
	"encoding/binary"
	"errors"
	"hash/fnv"
)

// hasBothHeaders checks bbolt's two meta pages. Without the newer one, bbolt would silently go back by a transaction,
// and forget a vote. No crash tears one, as its content is the first 80 bytes of a sector.
func hasBothHeaders(data []byte) bool {
	const start, pageSizeAt, checksumAt, end = 16, 24, 72, 80
	for range 2 {
		if len(data) < end {
			return false
		}
		sum, pageSize := fnv.New64a(), int(binary.NativeEndian.Uint32(data[pageSizeAt:]))
		sum.Write(data[start:checksumAt])
		if sum.Sum64() != binary.NativeEndian.Uint64(data[checksumAt:]) || len(data) < pageSize {
			return false
		}
		data = data[pageSize:]
	}
	return true
}

// pageChecker checks that all offsets and lengths in a bbolt file stay in bounds. bbolt turns them into pointers
// unchecked, and Go's garbage collector crashes the process if it finds an invalid pointer.
type pageChecker struct {
	file    []byte
	size    uint64
	visited map[uint64]bool
}

var errMalformed = errors.New("malformed page in the Raft log's metadata file")

// check checks the page with this number, and all below it.
func (p pageChecker) check(number uint64) error {
	if number >= uint64(len(p.file))/p.size || p.visited[number] {
		return errMalformed
	}
	p.visited[number] = true
	return p.checkElements(p.file[number*p.size:])
}

func (p pageChecker) checkElements(page []byte) (err error) {
	const headerBytes, elementBytes, branch, leaf, isBucket = 16, 16, 1, 2, 1
	if len(page) < headerBytes {
		return errMalformed
	}
	kind, count := binary.NativeEndian.Uint16(page[8:]), int(binary.NativeEndian.Uint16(page[10:]))
	if kind != leaf && (kind != branch || count == 0) || headerBytes+count*elementBytes > len(page) {
		return errMalformed
	}
	for place := 0; place < count && err == nil; place++ {
		element := page[headerBytes+place*elementBytes:]
		field := func(n int) uint64 { return uint64(binary.NativeEndian.Uint32(element[4*n:])) }
		switch room := uint64(len(element)); {
		case kind == branch && field(0)+field(1) <= room: // offset, length of the key, child
			err = p.check(binary.NativeEndian.Uint64(element[8:]))
		case kind == branch || field(1)+field(2)+field(3) > room: // flags, offset, lengths of key and value
			err = errMalformed
		case field(0)&isBucket != 0:
			err = p.checkBucket(element[field(1)+field(2):][:field(3)])
		}
	}
	return err
}

// checkBucket checks a value that names the root page of a bucket, or holds that page itself.
func (p pageChecker) checkBucket(value []byte) error {
	const headerBytes = 16
	if len(value) < headerBytes {
		return errMalformed
	}
	if root := binary.NativeEndian.Uint64(value); root != 0 {
		return p.check(root)
	}
	return p.checkElements(value[headerBytes:])
}

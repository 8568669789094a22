package logstore

import (
	"encoding/binary"
	"errors"
	"hash/fnv"
)

// hasBothHeaders reports whether both meta pages at the start of a bbolt file are complete and match their checksums.
// Without the newer one, bbolt would silently go back by a transaction, and forget a vote. A crash cannot tear a meta
// page, as its content is the first 80 bytes of a sector.
func hasBothHeaders(data []byte) bool {
	// These are byte offsets within a meta page.
	const contentStart, pageSizeAt, checksumAt, contentEnd = 16, 24, 72, 80
	for range 2 {
		if len(data) < contentEnd {
			return false
		}
		pageSize := int(binary.NativeEndian.Uint32(data[pageSizeAt:]))
		storedSum := binary.NativeEndian.Uint64(data[checksumAt:])
		sum := fnv.New64a()
		sum.Write(data[contentStart:checksumAt])
		if sum.Sum64() != storedSum || len(data) < pageSize {
			return false
		}
		data = data[pageSize:]
	}
	return true
}

// pageChecker checks that all offsets and lengths in a bbolt file stay in bounds. bbolt turns them into pointers
// unchecked, and Go's garbage collector crashes the process if it finds an invalid pointer.
type pageChecker struct {
	file     []byte
	pageSize uint64
	visited  map[uint64]bool
}

var errMalformed = errors.New("malformed page in the Raft log's metadata file")

// check checks the page with this number, and all below it.
func (p pageChecker) check(number uint64) error {
	if number >= uint64(len(p.file))/p.pageSize || p.visited[number] {
		return errMalformed
	}
	p.visited[number] = true
	return p.checkElements(p.file[number*p.pageSize:])
}

// checkElements returns errMalformed unless a bbolt page is a valid branch or leaf whose elements all stay in bounds.
// A page is a header followed by an array of fixed-size elements.
func (p pageChecker) checkElements(page []byte) error {
	const headerBytes, elementBytes = 16, 16
	const kindAt, countAt = 8, 10
	const branchKind, leafKind = 1, 2
	if len(page) < headerBytes {
		return errMalformed
	}
	kind := binary.NativeEndian.Uint16(page[kindAt:])
	count := int(binary.NativeEndian.Uint16(page[countAt:]))
	isLeaf := kind == leafKind
	isBranchWithChildren := kind == branchKind && count > 0
	elementsFit := headerBytes+count*elementBytes <= len(page)
	if !(isLeaf || isBranchWithChildren) || !elementsFit {
		return errMalformed
	}

	checkElement := p.checkBranchElement
	if isLeaf {
		checkElement = p.checkLeafElement
	}
	for i := range count {
		if err := checkElement(page[headerBytes+i*elementBytes:]); err != nil {
			return err
		}
	}
	return nil
}

// checkBranchElement checks the key and the child page of the branch element with which data begins.
func (p pageChecker) checkBranchElement(data []byte) error {
	keyOffset := uint64(binary.NativeEndian.Uint32(data[0:]))
	keyBytes := uint64(binary.NativeEndian.Uint32(data[4:]))
	childPage := binary.NativeEndian.Uint64(data[8:])
	if keyOffset+keyBytes > uint64(len(data)) {
		return errMalformed
	}
	return p.check(childPage)
}

// checkLeafElement checks the key and the value of the leaf element with which data begins.
func (p pageChecker) checkLeafElement(data []byte) error {
	const bucketFlag = 1
	flags := binary.NativeEndian.Uint32(data[0:])
	keyOffset := uint64(binary.NativeEndian.Uint32(data[4:]))
	keyBytes := uint64(binary.NativeEndian.Uint32(data[8:]))
	valueBytes := uint64(binary.NativeEndian.Uint32(data[12:]))
	valueOffset := keyOffset + keyBytes
	if valueOffset+valueBytes > uint64(len(data)) {
		return errMalformed
	}
	if flags&bucketFlag != 0 {
		return p.checkBucket(data[valueOffset:][:valueBytes])
	}
	return nil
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

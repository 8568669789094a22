package logstore

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	"github.com/hashicorp/raft-wal/fs"
	"github.com/hashicorp/raft-wal/metadb"
	"github.com/hashicorp/raft-wal/types"
)

// filled returns a log of two segments, the newer one's name, and the offset of the last batch in it.
func filled(folder string) (log Disk, tail string, lastBatch int) {
	log = must(openCurrent(folder, fs.New()))
	appendBatch(log, 9, 9, 9)
	check(log.DeleteRange(103, 103))
	appendBatch(log, 9, 9)
	appendBatch(log, 9)
	tail = slices.Sorted(maps.Keys(imageOf(folder)))[1]
	lastBatch = usedBytes(imageOf(folder)[tail])
	appendBatch(log, 9)
	check(log.SetUint64([]byte("CurrentTerm"), 7))
	return log, tail, lastBatch
}

func usedBytes(data []byte) int { return len(bytes.TrimRight(data, "\x00")) }

func flip(data []byte, at int) []byte {
	data[at] ^= 1 << ((at + at/8) % 8)
	return data
}

func reopened(folder string) (string, error) {
	log, err := openCurrent(folder, fs.New())
	if err != nil {
		return "", err
	}
	defer log.Close()
	return contentOf(log)
}

// Corruption of any file is either harmless, or fails every start with an error that names the file and the remedy.
// Only a corrupt last batch is treated as a torn write.
func TestCorruptionIsRefusedAtStart(t *testing.T) {
	folder := scratch(t)
	log, tail, lastBatch := filled(folder)
	expected, whole := must(contentOf(log)), imageOf(folder)
	check(log.Close())
	for kind, damage := range map[string]func([]byte, int) []byte{
		"flip": flip,
		"zero": func(data []byte, at int) []byte { clear(data[at&^7:][:8]); return data },
		"cut":  func(data []byte, at int) []byte { return data[:at] },
	} {
		for name, data := range whole {
			for at := range data {
				unused := at%4096 > usedBytes(data[at&^4095:][:4096])
				if unused || kind != "flip" && at%8 > 0 || kind != "cut" && name == tail && at >= lastBatch {
					continue
				}
				left := maps.Clone(whole)
				left[name] = damage(bytes.Clone(data), at)
				left.putInto(folder)
				if found, _ := reopened(folder); found == expected {
					continue
				}
				_, err := reopened(folder)
				if !errors.Is(err, ErrCorrupt) || !strings.Contains(err.Error(), name) ||
					!strings.Contains(err.Error(), "raftkv members replace") {
					t.Fatal(kind, name, at, err)
				}
			}
		}
	}
	for name := range whole {
		whole.putInto(folder)
		check(os.Remove(filepath.Join(folder, name)))
		if _, err := reopened(folder); !errors.Is(err, ErrCorrupt) {
			t.Fatal("without", name, err)
		}
	}
}

// No part of an entry that was corrupted after startup is returned, not even its term.
func TestReadDetectsACorruptEntry(t *testing.T) {
	folder := scratch(t)
	log, _, _ := filled(folder)
	defer log.Close()
	expected, whole := must(contentOf(log)), imageOf(folder)
	delete(whole, metadb.FileName)
	for name, data := range whole {
		for at := range usedBytes(data) {
			for _, left := range [][]byte{flip(bytes.Clone(data), at), data[:at]} {
				check(os.WriteFile(filepath.Join(folder, name), left, 0o600))
				if found, err := contentOf(log); found != expected && !errors.Is(err, ErrCorrupt) {
					t.Fatal(name, at, err)
				}
			}
		}
		check(os.WriteFile(filepath.Join(folder, name), data, 0o600))
	}
}

// Votes and entries that 0.1.4 wrote in between, its short segment, and another segment size do not count as
// corruption.
func TestLogOfAnOlderReleaseIsNotCorruption(t *testing.T) {
	folder := scratch(t)
	log, _, _ := filled(folder)
	check(log.Close())
	log = must(openReleased(folder, fs.New()))
	check(log.SetUint64([]byte("CurrentTerm"), 8))
	appendBatch(log, smallSegment)
	check(os.Truncate(slices.Max(must(filepath.Glob(folder+"/*.wal"))), 0)) // as if it had never been allocated
	appendBatch(log, 9)
	expected := must(contentOf(log))
	check(log.Close())
	for _, size := range []int{smallSegment, 4 * smallSegment, smallSegment / 2} {
		log = must(OpenDisk(folder, size, hclog.NewNullLogger()))
		if must(contentOf(log)) != expected {
			t.Fatal(size)
		}
		check(log.Close())
	}
}

type fullDisk struct{ types.VFS }

func (fullDisk) Create(folder, name string, _ uint64) (types.WritableFile, error) {
	check(os.WriteFile(filepath.Join(folder, name), nil, 0o600))
	return nil, syscall.ENOSPC
}

// A segment that a full disk left empty does not count as corruption, even if a trim removed it from the metadata.
func TestEmptySegmentFromAFullDiskIsNotCorruption(t *testing.T) {
	for _, trimmed := range []uint64{100, 101} {
		folder := scratch(t)
		log, _, _ := filled(folder)
		check(log.Close())
		log = must(openCurrent(folder, fullDisk{fs.New()}))
		appendBatch(log, smallSegment)
		check(log.DeleteRange(1, trimmed))
		expected := must(contentOf(log))
		check(log.Close())
		recovers(t, folder, imageOf(folder), []string{expected})
	}
}

// A torn entry whose value contains valid batches of another log does not count as corruption.
func TestTornValueContainingBatchesIsNotCorruption(t *testing.T) {
	folder := scratch(t)
	log, tail, _ := filled(folder)
	expected, before := must(contentOf(log)), imageOf(folder)
	appendBatch(log, 9)
	appendBatch(log, 9)
	check(log.Close())
	later := imageOf(folder)[tail][:1024]
	for shift := range frameHeaderBytes {
		before.putInto(folder)
		log = must(openCurrent(folder, fs.New()))
		check(log.StoreLog(&raft.Log{Index: must(log.LastIndex()) + 1, Data: later[shift:]}))
		check(log.Close())
		torn := imageOf(folder)
		clear(torn[tail][2*sectorBytes:])
		torn.putInto(folder)
		if found, err := reopened(folder); found != expected {
			t.Fatal(shift, err)
		}
	}
}

// Metadata that needs branch and overflow pages does not count as corruption.
func TestLargeMetadataIsNotCorruption(t *testing.T) {
	folder := scratch(t)
	log, _, _ := filled(folder)
	for number := range 40 {
		appendBatch(log, smallSegment)
		check(log.Set(fmt.Append(nil, number), make([]byte, 200*number)))
	}
	expected := must(contentOf(log))
	check(log.Close())
	if found, err := reopened(folder); found != expected {
		t.Fatal(err)
	}
}

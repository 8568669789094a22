package logstore

import (
	"bytes"
	"fmt"
	"maps"
	"math"
	"math/rand"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"
	"github.com/hashicorp/raft-wal/fs"
	"github.com/hashicorp/raft-wal/metadb"
	"github.com/hashicorp/raft-wal/segment"
	"github.com/hashicorp/raft-wal/types"
)

const smallSegment, sectorBytes = 4096, 512

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

// scratch returns a directory in memory, where thousands of syncs take no time.
func scratch(t *testing.T) string {
	folder := must(os.MkdirTemp("/dev/shm", "raftkv-log"))
	t.Cleanup(func() { check(os.RemoveAll(folder)) })
	return folder
}

type opener func(folder string, disk types.VFS) (Disk, error)

func openCurrent(folder string, disk types.VFS) (Disk, error) {
	return openChecked(folder, disk, smallSegment, hclog.NewNullLogger())
}

// openReleased opens the log as releases up to 0.1.4 do.
func openReleased(folder string, disk types.VFS) (Disk, error) {
	return wal.Open(folder, wal.WithSegmentFiler(segment.NewFiler(folder, disk)), wal.WithSegmentSize(smallSegment))
}

// image holds the files of a directory.
type image map[string][]byte

func imageOf(folder string) image {
	found := image{}
	for _, each := range must(os.ReadDir(folder)) {
		found[each.Name()] = must(os.ReadFile(filepath.Join(folder, each.Name())))
	}
	return found
}

func (i image) putInto(folder string) {
	check(os.RemoveAll(folder))
	check(os.Mkdir(folder, 0o700))
	for name, data := range i {
		check(os.WriteFile(filepath.Join(folder, name), data, 0o600))
	}
}

// contentOf reads the term and all entries, and returns them with a line for each.
func contentOf(log Disk) (string, error) {
	lines := []string{fmt.Sprintln(must(log.GetUint64([]byte("CurrentTerm"))))}
	for index := must(log.FirstIndex()); index > 0 && index <= must(log.LastIndex()); index++ {
		var entry raft.Log
		if err := log.GetLog(index, &entry); err != nil {
			return "", err
		}
		lines = append(lines, fmt.Sprintf("%d %d %d %x\n", entry.Index, entry.Term, entry.Type, entry.Data))
	}
	return strings.Join(lines, ""), nil
}

// appendBatch appends entries of these sizes, and waits for the next segment if they fill this one.
func appendBatch(log Disk, sizes ...int) {
	var batch []*raft.Log
	for place, size := range sizes {
		index := max(must(log.LastIndex()), 100) + uint64(place) + 1
		batch = append(batch, &raft.Log{Index: index, Term: 1, Data: bytes.Repeat([]byte{byte(index)}, size)})
	}
	check(log.StoreLogs(batch))
	check(log.DeleteRange(math.MaxUint64, math.MaxUint64))
}

// moment is a point at which the machine may crash.
type moment struct {
	seen, durable image
	written       bool // the step has synced a write to a segment
}

// recorder records a crash point before and after each change of a segment, and within each transaction of bbolt.
type recorder struct {
	types.VFS
	folder  string
	durable image
	meta    os.FileInfo
	written bool
	moments []moment
}

func record(folder string) *recorder {
	return &recorder{VFS: fs.New(), folder: folder, durable: imageOf(folder)}
}

func (r *recorder) note() {
	seen, meta := imageOf(r.folder), must(os.Stat(filepath.Join(r.folder, metadb.FileName)))
	before, after := r.durable[metadb.FileName], seen[metadb.FileName]
	if !bytes.Equal(before, after) && os.SameFile(meta, r.meta) { // bbolt syncs its other pages before a header
		half, headers := maps.Clone(seen), 2*os.Getpagesize()
		half[metadb.FileName] = slices.Concat(before[:headers], after[headers:])
		r.moments = append(r.moments, moment{half, maps.Clone(r.durable), r.written})
	}
	r.durable[metadb.FileName], r.meta = after, meta
	r.moments = append(r.moments, moment{seen, maps.Clone(r.durable), r.written})
}

func (r *recorder) Create(folder, name string, size uint64) (types.WritableFile, error) {
	r.note()
	defer r.note()
	created, err := r.VFS.Create(folder, name, size)
	return &recordedFile{WritableFile: created, recorder: r, name: name}, err
}

func (r *recorder) OpenWriter(folder, name string) (types.WritableFile, error) {
	opened, err := r.VFS.OpenWriter(folder, name)
	return &recordedFile{WritableFile: opened, recorder: r, name: name}, err
}

func (r *recorder) Delete(folder, name string) error {
	r.note()
	return r.VFS.Delete(folder, name)
}

type recordedFile struct {
	types.WritableFile
	recorder *recorder
	name     string
	dirty    bool
}

func (f *recordedFile) WriteAt(data []byte, offset int64) (int, error) {
	f.recorder.note()
	defer f.recorder.note()
	f.dirty = true
	return f.WritableFile.WriteAt(data, offset)
}

func (f *recordedFile) Sync() error {
	r := f.recorder
	r.durable[f.name], r.written = must(os.ReadFile(filepath.Join(r.folder, f.name))), r.written || f.dirty
	r.note()
	r.meta = nil // recovery may run two transactions before the next crash point
	return nil
}

// outcomes returns the disk image after a process kill, and random images after a power loss if any data is unsynced.
func (m moment) outcomes(random *rand.Rand, powerCuts int) []image {
	all := []image{m.seen}
	for _, name := range slices.Sorted(maps.Keys(m.seen)) {
		durable, named := m.durable[name]
		for cut := 0; cut < powerCuts && !bytes.Equal(durable, m.seen[name]); cut++ {
			left := maps.Clone(m.seen)
			left[name] = tear(random, durable, m.seen[name])
			if !named && cut == 1 {
				delete(left, name)
			}
			all = append(all, left)
		}
	}
	return all
}

// tear keeps, loses or tears each unsynced sector, and may lose the file's growth.
func tear(random *rand.Rand, durable, seen []byte) []byte {
	left := make([]byte, len(seen))
	copy(left, durable)
	for start := 0; start < len(seen); start += sectorBytes {
		kept := []int{0, random.Intn(sectorBytes), sectorBytes, sectorBytes}[random.Intn(4)]
		copy(left[start:], seen[start:min(start+kept, len(seen))])
	}
	return left[:[]int{len(durable), (len(durable) + len(seen)) / 2, len(seen), len(seen)}[random.Intn(4)]]
}

// recovers checks that a crashed log opens with an allowed content and accepts entries, which 0.1.4 can read. It
// returns the crash points during the recovery.
func recovers(t *testing.T, folder string, crashed image, allowed []string) []moment {
	crashed.putInto(folder)
	disk := record(folder)
	log, err := openCurrent(folder, disk)
	if err != nil {
		t.Fatal(err)
	}
	moments := disk.moments
	if found := must(contentOf(log)); !slices.Contains(allowed, found) {
		t.Fatalf("the log holds\n%s\ninstead of\n%s", found, strings.Join(allowed, "or\n"))
	}
	appendBatch(log, 40)
	expected := must(contentOf(log))
	check(log.Close())
	log = must(openReleased(folder, fs.New()))
	defer log.Close()
	if must(contentOf(log)) != expected {
		t.Fatal("0.1.4 reads another log")
	}
	return moments
}

// A crash at any write or sync, also during the recovery, loses nothing that was synced and is never mistaken for
// corruption.
func TestCrashAtAnyWriteOrSyncLosesNothingSynced(t *testing.T) {
	appends := func(sizes ...int) func(Disk) { return func(log Disk) { appendBatch(log, sizes...) } }
	removes := func(first, last uint64) func(Disk) { return func(log Disk) { check(log.DeleteRange(first, last)) } }
	steps := []struct {
		name string
		run  func(Disk)
	}{
		{"create", func(Disk) {}},
		{"append first", appends(700, 40)},
		{"set the term", func(log Disk) { check(log.SetUint64([]byte("CurrentTerm"), 7)) }},
		{"append more", appends(40, 40, 40, 1500)},
		{"append and seal", appends(900, 900)},
		{"append more than a segment", appends(5000)},
		{"append many", appends(slices.Repeat([]int{0}, 100)...)},
		{"cut the end", removes(205, 209)},
		{"append after a cut", appends(40, 600)},
		{"cut whole segments", removes(108, 206)},
		{"append again", appends(600, 40)},
		{"trim", removes(101, 108)},
		{"append and seal after a trim", appends(3500)},
		{"remove all", removes(109, 110)},
		{"append elsewhere", appends(600)},
	}
	for release, open := range map[string]opener{"current": openCurrent, "0.1.4": openReleased} {
		random, other, disk := rand.New(rand.NewSource(1)), scratch(t), record(scratch(t))
		log := must(open(disk.folder, disk))
		for _, step := range steps {
			before := must(contentOf(log))
			step.run(log)
			disk.note()
			t.Run(release+"/"+step.name, func(t *testing.T) {
				for place, at := range disk.moments {
					allowed := []string{must(contentOf(log)), before}
					if place == len(disk.moments)-1 || at.written && strings.HasPrefix(step.name, "append") {
						allowed = allowed[:1]
					}
					for _, crashed := range at.outcomes(random, 6) {
						moments := recovers(t, other, crashed, allowed)
						for _, again := range moments[random.Intn(len(moments))].outcomes(random, 1) {
							recovers(t, other, again, allowed)
						}
					}
				}
			})
			disk.moments, disk.written = nil, false
		}
		check(log.Close())
	}
}

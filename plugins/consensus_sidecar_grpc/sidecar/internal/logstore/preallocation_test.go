package logstore

import (
	"bytes"
	"errors"
	"math/rand"
	"os"
	"slices"
	"syscall"
	"testing"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	"github.com/hashicorp/raft-wal/fs"
	"github.com/hashicorp/raft-wal/types"
)

// realSegment is the smallest size that the configuration allows.
const realSegment = 8 << 20

// failingDisk fails after a number of writes. The writes since the last sync may then be torn.
type failingDisk struct {
	types.VFS
	t          *testing.T
	random     *rand.Rand
	writesLeft int // negative: it never fails
	losesPower bool
	zeroPages  int
}

type failingFile struct {
	types.WritableFile
	disk     *failingDisk
	unsynced []unsyncedWrite
}

type unsyncedWrite struct {
	offset        int64
	before, after []byte
}

func (d *failingDisk) Create(folder, name string, size uint64) (types.WritableFile, error) {
	file, err := d.VFS.Create(folder, name, size)
	return &failingFile{WritableFile: file, disk: d}, err
}

func (d *failingDisk) OpenWriter(folder, name string) (types.WritableFile, error) {
	file, err := d.VFS.OpenWriter(folder, name)
	return &failingFile{WritableFile: file, disk: d}, err
}

func (f *failingFile) WriteAt(data []byte, offset int64) (int, error) {
	before := make([]byte, len(data))
	_, _ = f.ReadAt(before, offset) // short at the end of the file
	if &data[0] == &zeroPage[0] {
		f.disk.zeroPages++
		if !bytes.Equal(before, data) || offset >= realSegment {
			f.disk.t.Errorf("zeros overwrite a record or extend the file, at offset %d", offset)
		}
	}
	f.unsynced = append(f.unsynced, unsyncedWrite{offset, before, slices.Clone(data)})
	if f.disk.writesLeft--; f.disk.writesLeft != 0 {
		return f.WritableFile.WriteAt(data, offset)
	}
	if !f.disk.losesPower {
		return must(f.WritableFile.WriteAt(data[:len(data)/2], offset)), syscall.ENOSPC
	}
	for _, write := range f.unsynced {
		must(f.WritableFile.WriteAt(tear(f.disk.random, write.before, write.after), write.offset))
	}
	return 0, syscall.EIO
}

func (f *failingFile) Sync() error {
	f.unsynced = nil
	return nil
}

// With real segments, acknowledged entries survive power loss, a full disk, truncation and reopening, and raft-wal
// alone reads the same log.
func TestZerosNeverReplaceARecord(t *testing.T) {
	folder, random := scratch(t), rand.New(rand.NewSource(1))
	disk := &failingDisk{VFS: fs.New(), t: t, random: random}
	var model [][]byte // the last entry is the one whose write failed
	verify := func(log Disk) {
		last := int(must(log.LastIndex()))
		if last < len(model)-1 {
			t.Fatalf("the log ends at %d, but %d was acknowledged", last, len(model)-1)
		}
		model = model[:last]
		for index, data := range model {
			var entry raft.Log
			if check(log.GetLog(uint64(index+1), &entry)); !bytes.Equal(entry.Data, data) {
				t.Fatalf("entry %d differs", index+1)
			}
		}
	}
	for round := range 60 {
		log := must(openChecked(folder, disk, realSegment, hclog.NewNullLogger()))
		verify(log)
		if round == 45 && len(must(os.ReadDir(folder))) < 3 {
			t.Fatal("no segment was filled")
		}
		if round >= 45 && round%4 == 0 {
			check(log.DeleteRange(uint64(len(model)-4), uint64(len(model))))
			model = model[:len(model)-5]
		}
		disk.writesLeft, disk.losesPower = 1+random.Intn(200), round%3 > 0
		for err := error(nil); !errors.Is(err, syscall.EIO) && !errors.Is(err, syscall.ENOSPC); {
			check(err)
			limit := []int{100, 100, 100, pageBytes, 3 * pageBytes, 2 * largeAppendBytes}[random.Intn(6)]
			model = append(model, bytes.Repeat([]byte{byte(1 + random.Intn(255))}, 1+random.Intn(limit)))
			err = log.StoreLog(&raft.Log{Index: uint64(len(model)), Term: 1, Data: model[len(model)-1]})
		}
		check(log.Close())
	}
	check(must(openChecked(folder, disk, realSegment, hclog.NewNullLogger())).Close())
	released := must(openReleased(folder, fs.New()))
	defer released.Close()
	if verify(released); disk.zeroPages == 0 {
		t.Fatal("no zeros were written")
	}
}

// Sync can only call fdatasync while raft-wal's files expose their descriptor.
func TestRealSegmentsExposeTheirDescriptor(t *testing.T) {
	folder := scratch(t)
	for _, file := range []types.WritableFile{must(fs.New().Create(folder, "a", 1)), must(fs.New().OpenWriter(folder, "a"))} {
		if _, ok := file.(syscall.Conn); !ok {
			t.Errorf("%T would be synced with fsync", file)
		}
		check(file.Close())
	}
}

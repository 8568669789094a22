package logstore

// raft-wal appends to blocks that are allocated but were never written, and calls fsync. Either makes a journalled file
// system commit its journal after the data, which is two more disk writes in series on ext4. With fdatasync, over
// zeros that an earlier append has written, most appends are a single disk write.

import (
	"cmp"
	"syscall"

	"github.com/hashicorp/raft-wal/types"
)

const (
	pageBytes      = 4 << 10
	zeroAheadBytes = 256 << 10
	// Appends of this size get no zeros: writing everything twice would cost them more than the journal does.
	largeAppendBytes = zeroAheadBytes / 4
)

var zeroPage [pageBytes]byte

// zeroAheadFS opens segments as zeroAheadFile. The wrapped VFS must have synced their names and sizes.
type zeroAheadFS struct {
	types.VFS
	segmentBytes int64
}

func (a zeroAheadFS) Create(directory, name string, size uint64) (types.WritableFile, error) {
	return a.wrap(a.VFS.Create(directory, name, size))
}

func (a zeroAheadFS) OpenWriter(directory, name string) (types.WritableFile, error) {
	return a.wrap(a.VFS.OpenWriter(directory, name))
}

func (a zeroAheadFS) wrap(file types.WritableFile, err error) (types.WritableFile, error) {
	if err != nil {
		return nil, err
	}
	return &zeroAheadFile{WritableFile: file, size: a.segmentBytes}, nil
}

// zeroAheadFile is a segment whose first write is at the end of its records.
type zeroAheadFile struct {
	types.WritableFile
	size int64
	// written is the end of the last page that has records or zeros. Zeros are only written from here on.
	written int64
}

// WriteAt also writes zeros after a small append that reaches a new page. It writes them page by page, because the
// kernel may cache a long write as one large folio, and would then write all of that again at each append.
func (f *zeroAheadFile) WriteAt(data []byte, offset int64) (int, error) {
	if end := offset + int64(len(data)); end > f.written {
		f.written = (end + pageBytes - 1) / pageBytes * pageBytes
		for len(data) < largeAppendBytes && f.written+pageBytes <= min(f.size, end+zeroAheadBytes) {
			if _, err := f.WritableFile.WriteAt(zeroPage[:], f.written); err != nil {
				return 0, err
			}
			f.written += pageBytes
		}
	}
	return f.WritableFile.WriteAt(data, offset)
}

// Sync makes the data and the file's size durable, but not its modification time.
func (f *zeroAheadFile) Sync() error {
	file, isRealFile := f.WritableFile.(syscall.Conn)
	if !isRealFile {
		return f.WritableFile.Sync()
	}
	raw, err := file.SyscallConn()
	if err != nil {
		return err
	}
	controlErr := raw.Control(func(descriptor uintptr) {
		for err = syscall.EINTR; err == syscall.EINTR; {
			err = syscall.Fdatasync(int(descriptor))
		}
	})
	return cmp.Or(controlErr, err)
}

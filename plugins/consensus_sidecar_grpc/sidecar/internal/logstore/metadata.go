package logstore

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"sync"
	"syscall"

	"github.com/hashicorp/raft-wal/metadb"
	"github.com/hashicorp/raft-wal/types"
	"go.etcd.io/bbolt"
)

const (
	// checksumKey is in the bucket that holds the list of segments.
	checksumKey = "checksum"
	// allocatedKey is in the bucket of Raft's values. It names the newest segment that durably has its full size.
	allocatedKey = "AllocatedSegment"
	// transactionIDBytes is the length of the transaction id with which a stored checksum begins.
	transactionIDBytes = 8
)

// metadata keeps term, vote and the list of segments in raft-wal's own bbolt file, and adds a checksum. It reads the
// file once, and writes all of its content at each change.
//
// An old file may have changes that left its checksum behind. So a checksum names its transaction, and counts only
// while that is the newest.
type metadata struct {
	path     string
	mu       sync.Mutex
	db       *bbolt.DB
	segments []byte // JSON; empty in a new log
	values   map[string][]byte
}

// readMetadata reads and checks the bbolt file that holds term, vote and the list of segments. If the file is missing,
// as in a new log, the result is empty.
func readMetadata(directory string) (*metadata, error) {
	m := &metadata{path: filepath.Join(directory, metadb.FileName), values: map[string][]byte{}}
	data, err := os.ReadFile(m.path)
	if errors.Is(err, fs.ErrNotExist) {
		return m, nil
	}
	if err != nil {
		return nil, err
	}
	if !hasBothHeaders(data) {
		return nil, corruptionError(m.path, "the file is truncated, or the checksum of a header does not match")
	}
	db, err := bbolt.Open(m.path, 0o600, &bbolt.Options{ReadOnly: true})
	if err != nil {
		return nil, err
	}
	defer db.Close()
	if err := transact(db.View, func(tx *bbolt.Tx) error { return m.read(tx, data) }); err != nil {
		return nil, corruptionError(m.path, "term, vote and the list of segments cannot be read back (%v)", err)
	}
	return m, nil
}

// transact runs a transaction. On a corrupt page bbolt panics or reads outside its map; both become errors.
func transact(run func(func(*bbolt.Tx) error) error, work func(*bbolt.Tx) error) (err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if reason := recover(); reason != nil {
			err = fmt.Errorf("%w: %v", errMalformed, reason)
		}
	}()
	return run(work)
}

// read loads the list of segments and Raft's values (term and vote) from a bbolt transaction, and verifies them.
// file is the raw content of the bbolt file.
func (m *metadata) read(tx *bbolt.Tx, file []byte) error {
	if tx.Size() > int64(len(file)) {
		return errors.New("the file is truncated")
	}
	// bbolt follows offsets in its pages without checking their bounds, so they are checked before any lookup.
	pages := pageChecker{file: file, pageSize: uint64(tx.DB().Info().PageSize), visited: map[uint64]bool{}}
	if err := pages.check(uint64(tx.Cursor().Bucket().Root())); err != nil {
		return err
	}

	metaBucket := tx.Bucket([]byte(metadb.MetaBucket))
	m.segments = bytes.Clone(metaBucket.Get([]byte(metadb.MetaKey)))
	cursor := tx.Bucket([]byte(metadb.StableBucket)).Cursor()
	for key, value := cursor.Seek(nil); key != nil; key, value = cursor.Next() {
		m.values[string(key)] = bytes.Clone(value)
	}

	// A checksum that a change has left behind has an older transaction's id.
	stored, computed := metaBucket.Get([]byte(checksumKey)), m.checksum(tx)
	isChecksumCurrent := bytes.HasPrefix(stored, computed[:transactionIDBytes])
	if isChecksumCurrent && !bytes.Equal(stored, computed) {
		return errors.New("the checksum does not match")
	}
	return nil
}

// checksum returns the transaction's number in 8 bytes, and then the checksum of the content.
func (m *metadata) checksum(tx *bbolt.Tx) []byte {
	sum := crc32.New(castagnoli)
	sum.Write(m.segments)
	for _, key := range slices.Sorted(maps.Keys(m.values)) {
		fmt.Fprintf(sum, " %x=%x", key, m.values[key])
	}
	return sum.Sum(binary.BigEndian.AppendUint64(nil, uint64(tx.ID())))
}

// write replaces the content of the bbolt file with Raft's values, the list of segments and a checksum of both.
func (m *metadata) write(tx *bbolt.Tx) error {
	list, err := tx.CreateBucketIfNotExists([]byte(metadb.MetaBucket))
	if err != nil {
		return err
	}
	// The bucket of Raft's values is created anew, so that deleted keys disappear from the file too.
	if err := tx.DeleteBucket([]byte(metadb.StableBucket)); err != nil && !errors.Is(err, bbolt.ErrBucketNotFound) {
		return err
	}
	stable, err := tx.CreateBucket([]byte(metadb.StableBucket))
	if err != nil {
		return err
	}
	for key, value := range m.values {
		err = errors.Join(err, stable.Put([]byte(key), value))
	}
	if len(m.segments) > 0 {
		err = errors.Join(err, list.Put([]byte(metadb.MetaKey), m.segments))
	}
	return errors.Join(err, list.Put([]byte(checksumKey), m.checksum(tx)))
}

// openForWriting replaces the file by a new one with the same content, because no checksum covers bbolt's list of free
// pages, and opens it. On a full disk, an existing log keeps its old file.
func (m *metadata) openForWriting() error {
	err := m.rewrite()
	isDiskFull := errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
	isExistingLog := len(m.segments) > 0
	if err == nil || isDiskFull && isExistingLog {
		m.db, err = bbolt.Open(m.path, 0o600, nil)
	}
	return err
}

// rewrite replaces the metadata file atomically and durably: it writes a temporary bbolt file, and renames it. A
// temporary file that a crash has left is removed first.
func (m *metadata) rewrite() error {
	tempPath := m.path + ".tmp"
	if err := os.RemoveAll(tempPath); err != nil {
		return err
	}
	db, err := bbolt.Open(tempPath, 0o600, &bbolt.Options{NoGrowSync: true})
	if err == nil {
		err = errors.Join(db.Update(m.write), db.Close())
	}
	if err != nil {
		return errors.Join(err, os.RemoveAll(tempPath))
	}
	if err := os.Rename(tempPath, m.path); err != nil {
		return err
	}
	return syncDirectory(filepath.Dir(m.path))
}

func syncDirectory(path string) error {
	directory, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(directory.Sync(), directory.Close())
}

// isAllocated reports whether a segment file is the newest one that was recorded as durably having its full size.
func (m *metadata) isAllocated(name string) bool { return string(m.values[allocatedKey]) == name }

func (m *metadata) setAllocated(name string) error {
	return m.SetStable([]byte(allocatedKey), []byte(name))
}

// ------------------------------------------------------------------------------------------------------ types.MetaStore

func (m *metadata) Load(string) (state types.PersistentState, err error) {
	if len(m.segments) > 0 && json.Unmarshal(m.segments, &state) != nil {
		err = corruptionError(m.path, "the list of segments is malformed")
	}
	return state, err
}

func (m *metadata) CommitState(state types.PersistentState) (err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.segments, err = json.Marshal(state); err != nil {
		return err
	}
	return transact(m.db.Update, m.write)
}

func (m *metadata) GetStable(key []byte) ([]byte, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return bytes.Clone(m.values[string(key)]), nil
}

func (m *metadata) SetStable(key, value []byte) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if value == nil {
		delete(m.values, string(key))
	} else {
		m.values[string(key)] = bytes.Clone(value)
	}
	return transact(m.db.Update, m.write)
}

func (m *metadata) Close() error {
	if m.db == nil {
		return nil
	}
	return m.db.Close()
}

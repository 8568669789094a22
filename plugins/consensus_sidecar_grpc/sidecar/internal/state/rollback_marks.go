package state

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"os"
	"path/filepath"

	"google.golang.org/protobuf/proto"

	"raftkv/sidecar/internal/peerpb"
)

// marksName is the name of the file with the marks. They are not in state.json, because they change every second, and a
// sidecar can do without them.
const marksName = "marks"

// LoadMarks reads the rollback detection state that SaveMarks wrote. It returns nil if there is no file.
func LoadMarks(directory string) (*peerpb.SavedMarks, error) {
	path := filepath.Join(directory, marksName)
	content, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	// The file is a checksum followed by the data. A file that is too short for a checksum fails the comparison.
	data := content[min(len(content), crc32.Size):]
	saved := &peerpb.SavedMarks{}
	if !bytes.Equal(content, prependChecksum(data)) || proto.Unmarshal(data, saved) != nil {
		return nil, fmt.Errorf("rollback detection file %s is damaged", path)
	}
	return saved, nil
}

// SaveMarks replaces the file durably.
func SaveMarks(directory string, saved *peerpb.SavedMarks) error {
	data, err := proto.Marshal(saved)
	if err != nil {
		return err
	}
	return writeAtomically(filepath.Join(directory, marksName), prependChecksum(data))
}

func prependChecksum(data []byte) []byte {
	return append(binary.BigEndian.AppendUint32(nil, crc32.ChecksumIEEE(data)), data...)
}

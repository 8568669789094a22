// Package entries checks the parts of an entry that a consensus engine has to know: its format and checksum.
package entries

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
)

// The layout is raftkv_core/commands/entries.py: format, kind, flags, history id, incarnation, sequence, node id length,
// commands; then the checksum of everything else.
const (
	headerBytes = 1 + 1 + 2 + 16 + 8 + 8 + 1 + 2
	bodyOffset  = headerBytes + 4
	// FormatMin and FormatMax are the oldest and newest format that are accepted.
	FormatMin = 2
	FormatMax = 10
)

// BytesMax is the size of the largest entry (raftkv_core/limits.py).
const BytesMax = 4 << 20

// ErrCorrupt means that an entry's checksum does not match.
var ErrCorrupt = errors.New("an entry's checksum does not match: it was corrupted in transit or on disk")

// Check returns an error if an entry must not be appended to the log because of its size, format or checksum.
func Check(data []byte) error {
	if len(data) < bodyOffset {
		return fmt.Errorf("invalid log entry: %d bytes is shorter than its header", len(data))
	}
	if len(data) > BytesMax {
		return fmt.Errorf("a log entry has %d bytes; the limit is %d", len(data), BytesMax)
	}
	// The checksum lies between the header and the body, and covers both. It is checked first, or a corrupt header
	// would look like the format of a newer release.
	sum := crc32.Update(crc32.ChecksumIEEE(data[:headerBytes]), crc32.IEEETable, data[bodyOffset:])
	if sum != binary.BigEndian.Uint32(data[headerBytes:]) {
		return ErrCorrupt
	}
	format, kind, flags := data[0], data[1], binary.BigEndian.Uint16(data[2:])
	// The known formats define no kind and no flags other than 0.
	if format < FormatMin || format > FormatMax || kind != 0 || flags != 0 {
		return fmt.Errorf("log entry format %d is unknown to this release (it reads %d to %d); upgrade raftkv",
			format, FormatMin, FormatMax)
	}
	return nil
}

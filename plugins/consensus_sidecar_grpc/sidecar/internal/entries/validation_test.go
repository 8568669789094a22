package entries_test

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"hash/crc32"
	"slices"
	"strings"
	"testing"

	"raftkv/sidecar/internal/entries"
)

// Made by raftkv_core.commands.entries.encode_entry.
const encoded = "02000000000102030405060708090a0b0c0d0e0f0123456789abcdef000000000000002a050002031bb03c6e6f64653100000004" +
	"930001020000000e7365636f6e6420636f6d6d616e64"

// An entry from the node's proposer is accepted; with any single bit changed, it is refused as corrupt.
func TestCheckRefusesAnyFlippedBit(t *testing.T) {
	entry, err := hex.DecodeString(encoded)
	if err != nil {
		t.Fatal(err)
	}
	if err := entries.Check(entry); err != nil {
		t.Fatal(err)
	}
	for at := range entry {
		entry[at] ^= 1
		if err := entries.Check(entry); !errors.Is(err, entries.ErrCorrupt) {
			t.Fatalf("byte %d: %v", at, err)
		}
		entry[at] ^= 1
	}
	for length := range entry {
		if entries.Check(entry[:length]) == nil {
			t.Fatalf("%d bytes of it", length)
		}
	}
	if entries.Check(make([]byte, entries.BytesMax+1)) == nil {
		t.Fatal("it is too large")
	}
}

// An intact entry with an unknown format, kind or flag is refused with the advice to upgrade.
func TestCheckAsksForAnUpgradeIfTheChecksumMatches(t *testing.T) {
	const checksumOffset = 39
	for at := range 4 {
		entry, err := hex.DecodeString(encoded)
		if err != nil {
			t.Fatal(err)
		}
		entry[at] += entries.FormatMax
		covered := slices.Concat(entry[:checksumOffset], entry[checksumOffset+crc32.Size:])
		binary.BigEndian.PutUint32(entry[checksumOffset:], crc32.ChecksumIEEE(covered))
		if err := entries.Check(entry); err == nil || !strings.HasSuffix(err.Error(), "upgrade raftkv") {
			t.Fatalf("byte %d: %v", at, err)
		}
	}
}

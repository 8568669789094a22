package logstore

import (
	"sync"

	"github.com/hashicorp/raft"
)

// cache holds the newest entries up to a number of bytes. The library's own cache limits their number, though one
// entry may have 4 MiB.
type cache struct {
	mu      sync.Mutex
	entries map[uint64]*raft.Log
	// first and last are the lowest and the highest cached index. There are no gaps between them.
	first    uint64
	last     uint64
	bytes    int
	bytesMax int
}

// overheadBytes is the memory that is counted for each entry in addition to its data.
const overheadBytes = 128

func newCache(bytesMax int) *cache {
	return &cache{entries: map[uint64]*raft.Log{}, bytesMax: bytesMax}
}

// get copies the entry at an index into entry, and reports whether it was cached.
func (c *cache) get(index uint64, entry *raft.Log) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	found, ok := c.entries[index]
	if ok {
		*entry = *found
	}
	return ok
}

// add caches appended entries, and evicts the oldest ones until the size limit is met.
func (c *cache) add(logs []*raft.Log) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, entry := range logs {
		if len(c.entries) == 0 || entry.Index != c.last+1 {
			c.clear()
			c.first = entry.Index
		}
		c.entries[entry.Index] = entry
		c.last = entry.Index
		c.bytes += len(entry.Data) + overheadBytes
	}
	for c.bytes > c.bytesMax && len(c.entries) > 0 {
		c.dropFirst()
	}
}

// remove drops at least the entries from first to last, which are at one end of the log.
func (c *cache) remove(first, last uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if first > c.first {
		// The end of the log was truncated. That is rare, so the whole cache is simply dropped.
		c.clear()
		return
	}
	for len(c.entries) > 0 && c.first <= last {
		c.dropFirst()
	}
}

func (c *cache) dropFirst() {
	c.bytes -= len(c.entries[c.first].Data) + overheadBytes
	delete(c.entries, c.first)
	c.first++
}

func (c *cache) clear() {
	c.entries, c.bytes = map[uint64]*raft.Log{}, 0
}

package logstore

import "sort"

// sizeIndex counts the bytes after an index, with a precision of sampleEntries entries or sampleBytes, whichever is
// less.
type sizeIndex struct {
	first, last uint64 // both 0: empty
	total       uint64 // bytes of all entries up to last, including removed ones
	samples     []sample
}

// sample records the number of bytes before the entry at index.
type sample struct{ index, before uint64 }

const (
	sampleEntries = 64
	sampleBytes   = 1 << 20
)

// add records an appended entry. After a gap in the indexes, it forgets all earlier entries.
func (s *sizeIndex) add(index, bytes uint64) {
	if s.last == 0 || index != s.last+1 {
		*s = sizeIndex{first: index, last: index - 1}
	}
	if !s.hasRecentSample(index) {
		s.samples = append(s.samples, sample{index, s.total})
	}
	s.last = index
	s.total += bytes
}

// hasRecentSample reports whether the last sample is close enough to the next entry.
func (s *sizeIndex) hasRecentSample(index uint64) bool {
	if len(s.samples) == 0 {
		return false
	}
	last := s.samples[len(s.samples)-1]
	return index < last.index+sampleEntries && s.total < last.before+sampleBytes
}

// dropFront removes entries up to last.
func (s *sizeIndex) dropFront(last uint64) {
	if last >= s.last {
		*s = sizeIndex{}
		return
	}
	s.first = max(s.first, last+1)
	keep := 0
	for keep+1 < len(s.samples) && s.samples[keep+1].index <= s.first {
		keep++
	}
	s.samples = append([]sample(nil), s.samples[keep:]...)
}

// truncate removes entries above last. It ignores the bytes of entries between the last sample and that index.
func (s *sizeIndex) truncate(last uint64) {
	if last < s.first {
		*s = sizeIndex{}
		return
	}
	s.last = last
	for len(s.samples) > 1 && s.samples[len(s.samples)-1].index > last {
		s.total = s.samples[len(s.samples)-1].before
		s.samples = s.samples[:len(s.samples)-1]
	}
}

func (s *sizeIndex) entries() uint64 {
	if s.last == 0 {
		return 0
	}
	return s.last - s.first + 1
}

func (s *sizeIndex) bytes() uint64 {
	if len(s.samples) == 0 {
		return 0
	}
	return s.total - s.samples[0].before
}

// trimIndex returns the last index to remove so that the log keeps at most this many entries and about this many
// bytes, or 0 if nothing needs to be removed. Sizes are known only at samples, so a cut for size is just before one.
func (s *sizeIndex) trimIndex(entriesMax, bytesMax uint64) uint64 {
	if isEmpty := s.last == 0; isEmpty {
		return 0
	}
	var trimForCount, trimForSize uint64
	if s.entries() > entriesMax {
		trimForCount = s.last - entriesMax
	}

	firstWithinLimit := sort.Search(len(s.samples), func(i int) bool {
		bytesFromSample := s.total - s.samples[i].before
		return bytesFromSample <= bytesMax
	})
	switch {
	case firstWithinLimit == len(s.samples):
		// Even the entries from the newest sample on exceed the limit, but there is no later place to cut.
		trimForSize = s.samples[len(s.samples)-1].index - 1
	case firstWithinLimit > 0:
		trimForSize = s.samples[firstWithinLimit].index - 1
	}

	index := max(trimForCount, trimForSize)
	if isAlreadyRemoved := index < s.first; isAlreadyRemoved {
		return 0
	}
	return index
}

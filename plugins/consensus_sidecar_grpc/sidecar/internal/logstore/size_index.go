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

// hasRecentSample reports whether the last mark is close enough to the next entry.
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

// truncate removes entries above last. It ignores the bytes of entries between the last mark and that index.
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

func (s *sizeIndex) trimIndex(entries, bytes uint64) uint64 {
	if s.last == 0 {
		return 0
	}
	index := uint64(0)
	if s.entries() > entries {
		index = s.last - entries
	}
	// the first mark with at most that many bytes after it
	at := sort.Search(len(s.samples), func(i int) bool { return s.total-s.samples[i].before <= bytes })
	switch {
	case at == len(s.samples):
		index = max(index, s.samples[len(s.samples)-1].index-1)
	case at > 0:
		index = max(index, s.samples[at].index-1)
	}
	if index < s.first {
		return 0
	}
	return index
}

package logstore

import "github.com/hashicorp/raft"

// Proposal is an entry on its way into the log. HashiCorp Raft reports an entry's position only after applying it,
// but the store sees every entry that is appended. So it knows exactly whether that happened before leadership was
// lost.
type Proposal struct {
	Data []byte
	// Term is the only term in which the entry may be appended.
	Term uint64

	done     chan struct{}
	position Position
	err      error
}

// Position identifies an entry in the log.
type Position struct{ Index, Term uint64 }

// RegisterProposal registers an entry before Raft appends it. Raft passes the bytes on without copying, so their address
// identifies the entry.
func (s *Store) RegisterProposal(data []byte, term uint64) *Proposal {
	p := &Proposal{Data: data, Term: term, done: make(chan struct{})}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.expected[&data[0]] = p
	return p
}

// Fail completes a proposal with Raft's error, unless its entry was stored. A leader may lose its lease while the disk
// still writes entries that were sent already; then the log decides.
func (s *Store) Fail(p *Proposal, err error) {
	s.mu.Lock()
	_, isExpected := s.expected[&p.Data[0]]
	delete(s.expected, &p.Data[0])
	s.mu.Unlock()
	if isExpected {
		p.err = err
		close(p.done)
	}
}

// Done returns a channel that is closed when the entry is in the log or has failed.
func (p *Proposal) Done() <-chan struct{} { return p.done }

// Result returns the entry's position in the synced log, or why no log has it. Call it after Done.
func (p *Proposal) Result() (Position, error) { return p.position, p.err }

// matchProposals finds the registered proposals among the entries that Raft is appending, sets their results, and
// returns them. Raft does not copy an entry's data, so the address of its first byte identifies the proposal.
func (s *Store) matchProposals(logs []*raft.Log) []*Proposal {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.expected) == 0 {
		return nil
	}
	var proposals []*Proposal
	for _, entry := range logs {
		if entry.Type != raft.LogCommand || len(entry.Data) == 0 {
			continue
		}
		dataAddress := &entry.Data[0]
		proposal := s.expected[dataAddress]
		if proposal == nil {
			continue
		}
		delete(s.expected, dataAddress)
		if entry.Term == proposal.Term {
			proposal.position = Position{entry.Index, entry.Term}
		} else {
			// A member that forwards a command relies on it being appended in the requested term or never.
			proposal.err = raft.ErrNotLeader
			entry.Type, entry.Data = raft.LogNoop, nil
		}
		proposals = append(proposals, proposal)
	}
	return proposals
}

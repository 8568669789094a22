package peers

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"raftkv/sidecar/internal/entries"
)

// ErrMustNotLead is returned to a leader that transfers leadership to a member with faulty data.
var ErrMustNotLead = errors.New("its data is faulty, so it must not lead")

// Transport wraps Raft's transport and checks what arrives: it refuses corrupt entries before they are appended. If
// this member must not lead, the transport requests no votes and accepts no leadership; everything else continues. It
// embeds the library's type, as Raft would otherwise silently skip pre-votes.
//
// Only Raft's main thread may change term and role. Where the library lets other threads interfere, this type holds
// them back: incoming heartbeats, and entries sent after this member was deposed.
type Transport struct {
	*raft.NetworkTransport
	Guards
	port    *Port
	ctx     context.Context // cancelled before Raft shuts down
	checked chan raft.RPC
	ended   chan struct{}

	mu              sync.Mutex
	absent          map[raft.ServerID]chan struct{} // members that missed a heartbeat; closed when they respond
	told            map[raft.ServerID]*told
	committed       uint64
	leader          raft.ServerAddress // the sender of the highest commit index that has arrived
	leaderCommitted uint64
	lastHeard       Heard

	// OnInstall is called with the length of an incoming snapshot.
	OnInstall func(bytes int64)
	// Holds reports whether this log has a committed entry, so that a snapshot up to it is not needed.
	Holds func(index, term uint64) bool
	// IsBehind reports whether a log with the given last entry is newer than this member's.
	IsBehind func(index, term uint64) bool
	// Rebase adapts an append to a trimmed log.
	Rebase func(*raft.AppendEntriesRequest)
	// Taken waits up to limit until the node has accepted entries up to index, or is ready for more.
	Taken func(index uint64, limit time.Duration)
	// TakeOver is the timeout for a member's response to TimeoutNow.
	TakeOver time.Duration
	// Patience is the time for Raft's thread to handle a heartbeat before the transport responds; well below the
	// leader's lease.
	Patience time.Duration

	standing    atomic.Pointer[Standing]
	abstentions atomic.Int32 // calls of Abstain that are in force
}

// Guards are the hooks without which acknowledged writes could be lost. All are required.
type Guards struct {
	// Await waits until this log has synced an entry. Raft itself assumes that the leader's log is synced.
	Await func(index uint64)
	// CheckLeader returns an error if the entry that a leader has at an index contradicts a committed one.
	CheckLeader func(leader []byte, leaderTerm, index, term uint64) error
	// CheckVote returns an error while this member must not vote.
	CheckVote func() error
	// MayLead is called whenever this member is about to lead.
	MayLead func() bool
}

// Standing gives access to this member's state in Raft.
type Standing struct {
	// Term returns the highest known term.
	Term func() uint64
	// Leads reports whether this member has led since its election in a term.
	Leads func(term uint64) bool
	// Last returns the last index of the log.
	Last func() uint64
	// Committed returns the commit index.
	Committed func() uint64
	// Has reports whether another node is a member.
	Has func(id raft.ServerID) bool
	// Voters returns the members with a vote.
	Voters func() []raft.ServerID
}

// Votes reports whether a node is a voter.
func (s *Standing) Votes(id raft.ServerID) bool { return slices.Contains(s.Voters(), id) }

// StandingOf returns the access to a member's state.
func StandingOf(member *raft.Raft) Standing {
	return Standing{
		Term: member.CurrentTerm,
		Leads: func(term uint64) bool { // the role first, then the term: terms only grow
			return member.State() == raft.Leader && member.CurrentTerm() == term
		},
		Last:      member.LastIndex,
		Committed: member.CommitIndex,
		Has: func(id raft.ServerID) bool {
			servers := member.GetConfiguration().Configuration().Servers
			return slices.ContainsFunc(servers, func(server raft.Server) bool { return server.ID == id })
		},
		Voters: func() (found []raft.ServerID) {
			for _, server := range member.GetConfiguration().Configuration().Servers {
				if server.Suffrage == raft.Voter {
					found = append(found, server.ID)
				}
			}
			return found
		},
	}
}

// NewTransport returns a transport over a port. It panics if a guard is missing.
func NewTransport(ctx context.Context, layer *RaftLayer, timeout time.Duration, guards Guards, logger hclog.Logger,
) *Transport {
	if guards.Await == nil || guards.CheckLeader == nil || guards.CheckVote == nil || guards.MayLead == nil {
		panic(fmt.Sprintf("peers: a transport needs all its guards, but got %+v", guards))
	}
	t := &Transport{
		Guards: guards,
		port:   layer.port,
		ctx:    ctx,
		NetworkTransport: raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
			Stream:          layer,
			MaxPool:         pooledMax,
			MaxRPCsInFlight: 2 * inFlightMax,
			Timeout:         timeout,
			Logger:          logger,
		}),
		checked:   make(chan raft.RPC),
		ended:     make(chan struct{}),
		absent:    map[raft.ServerID]chan struct{}{},
		told:      map[raft.ServerID]*told{},
		OnInstall: func(int64) {},
		Holds:     func(uint64, uint64) bool { return false },
		IsBehind:  func(uint64, uint64) bool { return false },
		Rebase:    func(*raft.AppendEntriesRequest) {},
		Taken:     func(uint64, time.Duration) {},
	}
	go t.check()
	return t
}

// Consumer returns the messages that passed the checks.
func (t *Transport) Consumer() <-chan raft.RPC { return t.checked }

// SetHeartbeatHandler ignores Raft's handler: that changes term and role outside Raft's thread, so a candidate with
// late votes could lead in the term of a leader that it has just heard.
func (t *Transport) SetHeartbeatHandler(func(raft.RPC)) {
	t.NetworkTransport.SetHeartbeatHandler(t.heartbeat)
}

// confirm marks a heartbeat as a request to confirm the term. It is in the oldest field, which Raft no longer reads.
// So members that do not know this request reply as to a heartbeat, which has the same information.
const confirm = "confirm"

// QuestionsMax is the number of concurrent calls of Confirm for which connections to a member stay open.
const QuestionsMax = 4

// Confirm asks a member whether it knows no term above this one. The member responds outside Raft's thread.
func (t *Transport) Confirm(id raft.ServerID, target raft.ServerAddress, term uint64) bool {
	if t.isAway(id) {
		return false
	}
	self := t.port.Raft().self
	request := &raft.AppendEntriesRequest{
		RPCHeader: raft.RPCHeader{
			ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(self.NodeID), Addr: []byte(self.Encode()),
		},
		Term: term, Leader: []byte(confirm),
	}
	var answer raft.AppendEntriesResponse
	return t.NetworkTransport.AppendEntries(id, target, request, &answer) == nil && answer.Success && answer.Term <= term
}

// heartbeat passes a heartbeat to Raft's thread, like all other messages. That thread blocks while a snapshot arrives
// or the disk is busy. Then the transport itself tells the leader that this member is alive, and Raft does not see
// the heartbeat.
func (t *Transport) heartbeat(message raft.RPC) {
	request := message.Command.(*raft.AppendEntriesRequest)
	if standing := t.standing.Load(); standing != nil && string(request.Leader) == confirm {
		term := standing.Term()
		message.Respond(&raft.AppendEntriesResponse{Term: term, Success: term <= request.Term}, nil)
		return
	}
	t.noteLeader(request)
	select {
	case t.checked <- message:
	case <-time.After(t.Patience):
		message.Respond(&raft.AppendEntriesResponse{}, nil)
	case <-t.ctx.Done():
		message.Respond(&raft.AppendEntriesResponse{}, raft.ErrTransportShutdown)
	}
}

// AppendEntries sends entries to a member. Raft retries an unreachable member less and less often, in the end every
// ten seconds, so a member that returned would wait. Heartbeats continue all the time, so entries wait for one to be
// answered.
//
// Raft reads the log for each member outside its main thread. Once this member is deposed, it may find entries of the
// next leader there, which must not be sent in the old term. A member that still leads has read all its entries
// before.
func (t *Transport) AppendEntries(id raft.ServerID, target raft.ServerAddress, request *raft.AppendEntriesRequest,
	answer *raft.AppendEntriesResponse,
) error {
	if !t.leads(request.Term) {
		return raft.ErrNotLeader
	}
	if isHeartbeat(request) {
		began := time.Now()
		err := pastClosed(func() error { return t.NetworkTransport.AppendEntries(id, target, request, answer) })
		t.note(id, err == nil, err == nil && answer.Success, time.Since(began))
		return err
	}
	if t.isKnown(id, request) {
		*answer = raft.AppendEntriesResponse{RPCHeader: request.RPCHeader, Term: request.Term, Success: true}
		return nil
	}
	for t.isAway(id) && t.isWanted(id, request.Term) && t.ctx.Err() == nil {
		t.await(id)
	}
	if err := t.ctx.Err(); err != nil {
		return err
	}
	if err := t.awaitChanges(id, request); err != nil {
		return err
	}
	began := time.Now()
	err := t.appendInParts(id, target, request, answer)
	if err == nil && answer.Success {
		t.heard(id, target, request, began)
	}
	if count := len(request.Entries); err == nil && count > 0 {
		t.Await(request.Entries[count-1].Index)
	}
	return err
}

// messageBytes limits the entries in one message, except for a single larger one. The receiver holds a whole message
// in memory, and stores none of it if the connection breaks.
const messageBytes = 4 << 20

// appendInParts splits a request that is too long for one message, as long as its entries are committed and only this
// member lacks them. So Raft reads the log only once for all of them. Raft continues after the last entry left in the
// request.
func (t *Transport) appendInParts(id raft.ServerID, target raft.ServerAddress, request *raft.AppendEntriesRequest,
	answer *raft.AppendEntriesResponse,
) error {
	part := *request
	for done := 0; ; {
		part.Entries = fitting(request.Entries[done:])
		part.LeaderCommitIndex = request.LeaderCommitIndex
		commitCompared(&part)
		*answer = raft.AppendEntriesResponse{}
		err := t.NetworkTransport.AppendEntries(id, target, &part, answer)
		failed := err != nil || !answer.Success
		if failed && (done == 0 || answer.Term > request.Term) {
			return err
		}
		if !failed {
			done += len(part.Entries)
		}
		if done == len(request.Entries) {
			return nil
		}
		last := request.Entries[done-1]
		if failed || last.Index > request.LeaderCommitIndex || !t.isWanted(id, request.Term) {
			request.Entries = request.Entries[:done]
			*answer = raft.AppendEntriesResponse{Term: request.Term, Success: true}
			return nil
		}
		part.PrevLogEntry, part.PrevLogTerm = last.Index, last.Term
	}
}

func fitting(entries []*raft.Log) []*raft.Log {
	size := 0
	for i, entry := range entries {
		if size += len(entry.Data); size > messageBytes && i > 0 {
			return entries[:i]
		}
	}
	return entries
}

// commitCompared limits the commit index to entries that the message covers. Raft lets the receiver commit everything
// that it has up to the leader's commit index. So an old leader could commit its own entries, if the others committed
// different ones while the message was waiting.
func commitCompared(request *raft.AppendEntriesRequest) {
	request.LeaderCommitIndex = min(request.LeaderCommitIndex, request.PrevLogEntry+uint64(len(request.Entries)))
}

// RequestPreVote asks a member for a pre-vote. If this member must not lead, the request counts as refused, so its
// term stays the same.
func (t *Transport) RequestPreVote(id raft.ServerID, target raft.ServerAddress, request *raft.RequestPreVoteRequest,
	answer *raft.RequestPreVoteResponse,
) error {
	if !t.MayLead() || t.Abstains() {
		answer.Term = request.Term
		return nil
	}
	return pastClosed(func() error { return t.NetworkTransport.RequestPreVote(id, target, request, answer) })
}

// RequestVote asks a member for its vote, with the same exception.
func (t *Transport) RequestVote(id raft.ServerID, target raft.ServerAddress, request *raft.RequestVoteRequest,
	answer *raft.RequestVoteResponse,
) error {
	if !t.MayLead() || t.Abstains() {
		answer.Term = request.Term
		return nil
	}
	return pastClosed(func() error { return t.NetworkTransport.RequestVote(id, target, request, answer) })
}

// pooledMax connections to a member stay open: for heartbeats, entries, commit indexes and reads.
const pooledMax = 3 + QuestionsMax

// pastClosed retries a request while it fails on connections that a member closed when it restarted. Raft requests
// each vote only once, so each such connection would cost an election; and it backs off after each failed heartbeat.
func pastClosed(ask func() error) (err error) {
	for range pooledMax + 1 {
		if err = ask(); !isHangUp(err) && !errors.Is(err, net.ErrClosed) {
			break
		}
	}
	return err
}

// TimeoutNow asks a member to lead. Raft asks no other member before it has a response, so a suspended member would
// use up all the time.
func (t *Transport) TimeoutNow(id raft.ServerID, target raft.ServerAddress, request *raft.TimeoutNowRequest,
	answer *raft.TimeoutNowResponse,
) error {
	answered := make(chan error, 1)
	go func() { answered <- t.NetworkTransport.TimeoutNow(id, target, request, &raft.TimeoutNowResponse{}) }()
	select {
	case err := <-answered:
		*answer = raft.TimeoutNowResponse{RPCHeader: request.RPCHeader}
		return err
	case <-time.After(t.TakeOver):
		return fmt.Errorf("%s did not answer in %v", id, t.TakeOver)
	}
}

// Campaign makes this member start an election at once, as if the leader had transferred leadership. If Raft's thread
// is busy, it does nothing: the reason may have passed by then.
func (t *Transport) Campaign() {
	t.tellRaft(&raft.TimeoutNowRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}})
}

// Settle waits briefly until Raft has handled the messages that have arrived. Raft ignores one of term 0.
func (t *Transport) Settle() {
	t.tellRaft(&raft.AppendEntriesRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}})
}

func (t *Transport) tellRaft(request any) {
	answered := make(chan raft.RPCResponse, 1)
	select {
	case t.checked <- raft.RPC{Command: request, RespChan: answered}:
		<-answered
	case <-time.After(t.Patience):
	}
}

// Ask sets the access to Raft's state. Raft is created after its transport, so this is a separate call.
func (t *Transport) Ask(standing Standing) { t.standing.Store(&standing) }

func (t *Transport) leads(term uint64) bool {
	standing := t.standing.Load()
	return standing != nil && standing.Leads(term) && !t.Abstains()
}

// Abstain withholds this member's heartbeats, entries and vote requests for a duration. It still votes and follows.
func (t *Transport) Abstain(duration time.Duration) {
	t.abstentions.Add(1)
	time.AfterFunc(duration, func() { t.abstentions.Add(-1) })
}

// Abstains reports whether Abstain is in force.
func (t *Transport) Abstains() bool { return t.abstentions.Load() > 0 }

// isWanted reports whether to wait for a member or send it further messages. A member that was removed gets its last
// entries only once.
func (t *Transport) isWanted(id raft.ServerID, term uint64) bool {
	return t.leads(term) && t.standing.Load().Has(id)
}

func isHeartbeat(request *raft.AppendEntriesRequest) bool {
	return request.PrevLogEntry == 0 && len(request.Entries) == 0 && request.LeaderCommitIndex == 0
}

func (t *Transport) note(id raft.ServerID, answered, accepted bool, took time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if member := t.told[id]; member != nil && accepted {
		member.beatAt = time.Now()
		member.trip = min(took, member.trip+member.trip/8+distantTrip/16) // slow responses count only if all are slow
	} else if member != nil {
		member.at, member.beatAt = time.Time{}, time.Time{}
	}
	back := t.absent[id]
	switch {
	case answered && back != nil:
		t.port.dropStuck(string(id))
		close(back)
		delete(t.absent, id)
	case !answered && back == nil:
		t.absent[id] = make(chan struct{})
	}
}

func (t *Transport) isAway(id raft.ServerID) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.absent[id] != nil
}

// lookAgain is the interval for checking whether to continue waiting.
const lookAgain = 100 * time.Millisecond

func (t *Transport) await(id raft.ServerID) {
	t.mu.Lock()
	back := t.absent[id]
	t.mu.Unlock()
	select {
	case <-back: // nil if the member is back already; then lookAgain passes
	case <-t.ctx.Done():
	case <-time.After(lookAgain):
	}
}

// Close stops the checks and closes Raft's transport.
func (t *Transport) Close() error {
	close(t.ended)
	return t.NetworkTransport.Close()
}

func (t *Transport) check() {
	for {
		select {
		case <-t.ended:
			return
		case message := <-t.NetworkTransport.Consumer():
			stream, ok := message.Command.(*raft.InstallSnapshotRequest)
			if ok && t.Holds(stream.LastLogIndex, stream.LastLogTerm) {
				go passOver(message, stream)
				continue
			}
			if ok {
				message.Reader = refusable(message.Reader)
			}
			if err := t.refuse(message.Command); err != nil {
				message.Respond(emptyAnswer(message.Command), err)
				continue
			}
			if request, ok := message.Command.(*raft.AppendEntriesRequest); ok && string(request.Leader) == notice {
				message.RespChan = t.answerLate(request.LeaderCommitIndex, message.RespChan)
			}
			select {
			case t.checked <- message:
			case <-t.ended:
				return
			}
		}
	}
}

// passOver skips a snapshot that was sent only because a response was lost. Raft would drop the log for it, with
// entries that were acknowledged.
func passOver(message raft.RPC, stream *raft.InstallSnapshotRequest) {
	_, err := io.Copy(io.Discard, message.Reader)
	message.Respond(&raft.InstallSnapshotResponse{Term: stream.Term, Success: err == nil}, err)
}

func (t *Transport) refuse(command any) error {
	switch request := command.(type) {
	case *raft.AppendEntriesRequest:
		if err := t.CheckLeader(request.ID, request.Term, request.PrevLogEntry, request.PrevLogTerm); err != nil {
			return err
		}
		t.noteLeader(request)
		for _, entry := range request.Entries {
			if err := t.CheckLeader(request.ID, request.Term, entry.Index, entry.Term); err != nil {
				return err
			}
			if entry.Type == raft.LogCommand {
				if err := entries.Check(entry.Data); err != nil {
					return err
				}
			}
		}
		commitCompared(request) // leaders of earlier releases do not do this
		t.Rebase(request)
	case *raft.InstallSnapshotRequest:
		if err := t.CheckLeader(request.ID, request.Term, request.LastLogIndex, request.LastLogTerm); err != nil {
			return err
		}
		t.OnInstall(request.Size)
	case *raft.RequestPreVoteRequest:
		t.adaptPreVote(request)
		return t.CheckVote()
	case *raft.RequestVoteRequest:
		t.adaptVote(request)
		return t.CheckVote()
	case *raft.TimeoutNowRequest:
		if err := t.CheckVote(); err != nil {
			return err
		}
		if !t.MayLead() {
			return ErrMustNotLead
		}
		if t.Abstains() {
			return errors.New("it has just stepped down")
		}
	}
	return nil
}

// emptyAnswer returns the response that the other side reads together with an error.
func emptyAnswer(command any) any {
	if _, ok := command.(*raft.TimeoutNowRequest); ok {
		return &raft.TimeoutNowResponse{}
	}
	return &raft.AppendEntriesResponse{}
}

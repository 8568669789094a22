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
	mux     *Mux
	ctx     context.Context // cancelled before Raft shuts down
	checked chan raft.RPC
	closed  chan struct{}

	mu              sync.Mutex
	unreachable     map[raft.ServerID]chan struct{} // members that missed a heartbeat; closed when they respond
	progress        map[raft.ServerID]*progress
	committed       uint64
	leader          raft.ServerAddress // the sender of the highest commit index that has arrived
	leaderCommitted uint64
	lastContact     LeaderContact

	// OnInstall is called with the length of an incoming snapshot.
	OnInstall func(bytes int64)
	// HasEntry reports whether this log has a committed entry, so that a snapshot up to it is not needed.
	HasEntry func(index, term uint64) bool
	// IsBehind reports whether a log with the given last entry is newer than this member's.
	IsBehind func(index, term uint64) bool
	// Rebase adapts an append to a trimmed log.
	Rebase func(*raft.AppendEntriesRequest)
	// WaitForNode waits up to limit until the node has accepted entries up to index, or is ready for more.
	WaitForNode func(index uint64, limit time.Duration)
	// CatchUpEntries is the number of entries up to which GetLog extends a message for a member that catches up.
	CatchUpEntries int
	GetLog         func(index uint64, entry *raft.Log) error
	// TransferTimeout is the timeout for a member's response to TimeoutNow.
	TransferTimeout time.Duration
	// HandlerTimeout is the time for Raft's thread to handle a heartbeat before the transport responds; well below the
	// leader's lease.
	HandlerTimeout time.Duration
	// UnrequestedTerm is the term of the last election that was no leadership transfer.
	UnrequestedTerm atomic.Uint64
	// TransferTerm is the last term in which this member asked another to lead.
	TransferTerm atomic.Uint64

	raftState   atomic.Pointer[RaftState]
	abstentions atomic.Int32 // calls of Abstain that are in force
}

// Guards are the hooks without which acknowledged writes could be lost. All are required.
type Guards struct {
	// WaitSynced waits until this log has synced an entry. Raft itself assumes that the leader's log is synced.
	WaitSynced func(index uint64)
	// CheckLeader returns an error if the entry that a leader has at an index contradicts a committed one.
	CheckLeader func(leader []byte, leaderTerm, index, term uint64) error
	// CheckVote returns an error while this member must not vote.
	CheckVote func() error
	// MayLead is called whenever this member is about to lead.
	MayLead func() bool
}

// RaftState gives access to this member's state in Raft.
type RaftState struct {
	// Term returns the highest known term.
	Term func() uint64
	// Leads reports whether this member has led since its election in a term.
	Leads func(term uint64) bool
	// LastIndex returns the last index of the log.
	LastIndex func() uint64
	// CommitIndex returns the commit index.
	CommitIndex func() uint64
	// IsMember reports whether another node is a member.
	IsMember func(id raft.ServerID) bool
	// Voters returns the members with a vote.
	Voters func() []raft.ServerID
}

// IsVoter reports whether a node is a voter.
func (s *RaftState) IsVoter(id raft.ServerID) bool { return slices.Contains(s.Voters(), id) }

// RaftStateOf returns the access to a member's state.
func RaftStateOf(member *raft.Raft) RaftState {
	return RaftState{
		Term: member.CurrentTerm,
		Leads: func(term uint64) bool { // the role first, then the term: terms only grow
			return member.State() == raft.Leader && member.CurrentTerm() == term
		},
		LastIndex:   member.LastIndex,
		CommitIndex: member.CommitIndex,
		IsMember: func(id raft.ServerID) bool {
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

// NewTransport returns a transport over a mux. It panics if a guard is missing.
func NewTransport(ctx context.Context, layer *RaftLayer, timeout time.Duration, guards Guards, logger hclog.Logger,
) *Transport {
	if guards.WaitSynced == nil || guards.CheckLeader == nil || guards.CheckVote == nil || guards.MayLead == nil {
		panic(fmt.Sprintf("peers: NewTransport requires every field of Guards, but got %+v", guards))
	}
	t := &Transport{
		Guards: guards,
		mux:    layer.mux,
		ctx:    ctx,
		NetworkTransport: raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
			Stream:          layer,
			MaxPool:         pooledMax,
			MaxRPCsInFlight: 2 * inFlightMax,
			Timeout:         timeout,
			Logger:          logger,
		}),
		checked:     make(chan raft.RPC),
		closed:      make(chan struct{}),
		unreachable: map[raft.ServerID]chan struct{}{},
		progress:    map[raft.ServerID]*progress{},
		OnInstall:   func(int64) {},
		HasEntry:    func(uint64, uint64) bool { return false },
		IsBehind:    func(uint64, uint64) bool { return false },
		Rebase:      func(*raft.AppendEntriesRequest) {},
		WaitForNode: func(uint64, time.Duration) {},
	}
	go t.filterLoop()
	return t
}

// Consumer returns the messages that passed the checks.
func (t *Transport) Consumer() <-chan raft.RPC { return t.checked }

// SetHeartbeatHandler ignores Raft's handler: that changes term and role outside Raft's thread, so a candidate with
// late votes could lead in the term of a leader that it has just heard.
func (t *Transport) SetHeartbeatHandler(func(raft.RPC)) {
	t.NetworkTransport.SetHeartbeatHandler(t.handleHeartbeat)
}

// confirmTag marks a heartbeat as a request to confirm the term. It is in the oldest field, which Raft no longer reads.
// So members that do not know this request reply as to a heartbeat, which has the same information.
const confirmTag = "confirm"

// ConfirmsMax is the number of concurrent calls of Confirm for which connections to a member stay open.
const ConfirmsMax = 4

// Confirm asks a member whether it knows no term above this one. The member responds outside Raft's thread.
func (t *Transport) Confirm(id raft.ServerID, target raft.ServerAddress, term uint64) bool {
	if t.isUnreachable(id) {
		return false
	}
	self := t.mux.Raft().self
	request := &raft.AppendEntriesRequest{
		RPCHeader: raft.RPCHeader{
			ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(self.NodeID), Addr: []byte(self.Encode()),
		},
		Term: term, Leader: []byte(confirmTag),
	}
	var response raft.AppendEntriesResponse
	return t.NetworkTransport.AppendEntries(id, target, request, &response) == nil && response.Success && response.Term <= term
}

// handleHeartbeat passes a heartbeat to Raft's thread, like all other messages. That thread blocks while a snapshot
// arrives or the disk is busy. Then the transport itself tells the leader that this member is alive, and Raft does not
// see the heartbeat.
func (t *Transport) handleHeartbeat(message raft.RPC) {
	request := message.Command.(*raft.AppendEntriesRequest)
	if raftState := t.raftState.Load(); raftState != nil && string(request.Leader) == confirmTag {
		term := raftState.Term()
		message.Respond(&raft.AppendEntriesResponse{Term: term, Success: term <= request.Term}, nil)
		return
	}
	t.recordLeader(request)
	select {
	case t.checked <- message:
	case <-time.After(t.HandlerTimeout):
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
	response *raft.AppendEntriesResponse,
) error {
	if !t.leads(request.Term) {
		return raft.ErrNotLeader
	}
	if isHeartbeat(request) {
		began := time.Now()
		err := retryStaleConns(func() error { return t.NetworkTransport.AppendEntries(id, target, request, response) })
		t.recordHeartbeat(id, err == nil, err == nil && response.Success, time.Since(began))
		return err
	}
	if t.isRedundant(id, request) {
		*response = raft.AppendEntriesResponse{RPCHeader: request.RPCHeader, Term: request.Term, Success: true}
		return nil
	}
	for t.isUnreachable(id) && t.shouldReplicate(id, request.Term) && t.ctx.Err() == nil {
		t.waitReachable(id)
	}
	if err := t.ctx.Err(); err != nil {
		return err
	}
	t.extendForCatchUp(id, request)
	if err := t.waitRemovalsCommitted(id, request); err != nil {
		return err
	}
	began := time.Now()
	err := t.appendInParts(id, target, request, response)
	if err == nil && response.Success {
		t.recordAck(id, target, request, began)
	}
	if count := len(request.Entries); err == nil && count > 0 {
		t.WaitSynced(request.Entries[count-1].Index)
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
	response *raft.AppendEntriesResponse,
) error {
	part := *request
	for done := 0; ; {
		part.Entries = limitSize(request.Entries[done:])
		part.LeaderCommitIndex = request.LeaderCommitIndex
		clampCommitIndex(&part)
		*response = raft.AppendEntriesResponse{}
		err := t.NetworkTransport.AppendEntries(id, target, &part, response)
		failed := err != nil || !response.Success
		if failed && (done == 0 || response.Term > request.Term) {
			return err
		}
		if !failed {
			done += len(part.Entries)
		}
		if done == len(request.Entries) {
			return nil
		}
		last := request.Entries[done-1]
		if failed || last.Index > request.LeaderCommitIndex || !t.shouldReplicate(id, request.Term) {
			request.Entries = request.Entries[:done]
			*response = raft.AppendEntriesResponse{Term: request.Term, Success: true}
			return nil
		}
		part.PrevLogEntry, part.PrevLogTerm = last.Index, last.Term
	}
}

func limitSize(entries []*raft.Log) []*raft.Log {
	size := 0
	for i, entry := range entries {
		if size += len(entry.Data); size > messageBytes && i > 0 {
			return entries[:i]
		}
	}
	return entries
}

// clampCommitIndex limits the commit index to entries that the message covers. Raft lets the receiver commit everything
// that it has up to the leader's commit index. So an old leader could commit its own entries, if the others committed
// different ones while the message was waiting.
func clampCommitIndex(request *raft.AppendEntriesRequest) {
	request.LeaderCommitIndex = min(request.LeaderCommitIndex, request.PrevLogEntry+uint64(len(request.Entries)))
}

// RequestPreVote asks a member for a pre-vote. If this member must not lead, the request counts as refused, so its
// term stays the same.
func (t *Transport) RequestPreVote(id raft.ServerID, target raft.ServerAddress, request *raft.RequestPreVoteRequest,
	response *raft.RequestPreVoteResponse,
) error {
	if !t.MayLead() || t.Abstains() {
		response.Term = request.Term
		return nil
	}
	return retryStaleConns(func() error { return t.NetworkTransport.RequestPreVote(id, target, request, response) })
}

// RequestVote asks a member for its vote, with the same exception.
func (t *Transport) RequestVote(id raft.ServerID, target raft.ServerAddress, request *raft.RequestVoteRequest,
	response *raft.RequestVoteResponse,
) error {
	if !t.MayLead() || t.Abstains() {
		response.Term = request.Term
		return nil
	}
	t.recordElection(request)
	return retryStaleConns(func() error { return t.NetworkTransport.RequestVote(id, target, request, response) })
}

// pooledMax connections to a member stay open: for heartbeats, entries, commit indexes and reads.
const pooledMax = 3 + ConfirmsMax

// retryStaleConns retries a request while it fails on connections that a member closed when it restarted. Raft requests
// each vote only once, so each such connection would cost an election; and it backs off after each failed heartbeat.
func retryStaleConns(ask func() error) (err error) {
	for range pooledMax + 1 {
		if err = ask(); !isDisconnect(err) && !errors.Is(err, net.ErrClosed) {
			break
		}
	}
	return err
}

// TimeoutNow asks a member to lead. Raft asks no other member before it has a response, so a suspended member would
// use up all the time.
func (t *Transport) TimeoutNow(id raft.ServerID, target raft.ServerAddress, request *raft.TimeoutNowRequest,
	response *raft.TimeoutNowResponse,
) error {
	if raftState := t.raftState.Load(); raftState != nil {
		t.TransferTerm.Store(raftState.Term())
	}
	responded := make(chan error, 1)
	go func() { responded <- t.NetworkTransport.TimeoutNow(id, target, request, &raft.TimeoutNowResponse{}) }()
	select {
	case err := <-responded:
		*response = raft.TimeoutNowResponse{RPCHeader: request.RPCHeader}
		return err
	case <-time.After(t.TransferTimeout):
		return fmt.Errorf("%s did not answer in %v", id, t.TransferTimeout)
	}
}

// Campaign makes this member start an election at once, as if the leader had transferred leadership. If Raft's thread
// is busy, it does nothing: the reason may have passed by then.
func (t *Transport) Campaign() {
	t.sendToRaft(&raft.TimeoutNowRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}})
}

// WaitHandled waits briefly until Raft has handled the messages that have arrived. Raft ignores one of term 0.
func (t *Transport) WaitHandled() {
	t.sendToRaft(&raft.AppendEntriesRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}})
}

func (t *Transport) sendToRaft(request any) {
	responded := make(chan raft.RPCResponse, 1)
	select {
	case t.checked <- raft.RPC{Command: request, RespChan: responded}:
		<-responded
	case <-time.After(t.HandlerTimeout):
	}
}

// SetRaftState sets the access to Raft's state. Raft is created after its transport, so this is a separate call.
func (t *Transport) SetRaftState(raftState RaftState) { t.raftState.Store(&raftState) }

func (t *Transport) leads(term uint64) bool {
	raftState := t.raftState.Load()
	return raftState != nil && raftState.Leads(term) && !t.Abstains()
}

// Abstain withholds this member's heartbeats, entries and vote requests for a duration. It still votes and follows.
func (t *Transport) Abstain(duration time.Duration) {
	t.abstentions.Add(1)
	time.AfterFunc(duration, func() { t.abstentions.Add(-1) })
}

// Abstains reports whether Abstain is in force.
func (t *Transport) Abstains() bool { return t.abstentions.Load() > 0 }

// shouldReplicate reports whether to wait for a member or send it further messages. A member that was removed gets its
// last entries only once.
func (t *Transport) shouldReplicate(id raft.ServerID, term uint64) bool {
	return t.leads(term) && t.raftState.Load().IsMember(id)
}

func isHeartbeat(request *raft.AppendEntriesRequest) bool {
	return request.PrevLogEntry == 0 && len(request.Entries) == 0 && request.LeaderCommitIndex == 0
}

func (t *Transport) recordHeartbeat(id raft.ServerID, responded, accepted bool, took time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if member := t.progress[id]; member != nil && accepted {
		member.heartbeatAt = time.Now()
		member.rtt = min(took, member.rtt+member.rtt/8+pipelineRTT/16) // slow responses count only if all are slow
	} else if member != nil {
		member.ackedAt, member.heartbeatAt = time.Time{}, time.Time{}
	}
	back := t.unreachable[id]
	switch {
	case responded && back != nil:
		t.mux.dropStuck(string(id))
		close(back)
		delete(t.unreachable, id)
	case !responded && back == nil:
		t.unreachable[id] = make(chan struct{})
	}
}

func (t *Transport) isUnreachable(id raft.ServerID) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.unreachable[id] != nil
}

// reachablePollInterval is the interval for checking whether to continue waiting.
const reachablePollInterval = 100 * time.Millisecond

func (t *Transport) waitReachable(id raft.ServerID) {
	t.mu.Lock()
	back := t.unreachable[id]
	t.mu.Unlock()
	select {
	case <-back: // nil if the member is back already; then reachablePollInterval passes
	case <-t.ctx.Done():
	case <-time.After(reachablePollInterval):
	}
}

// Close stops the checks and closes Raft's transport.
func (t *Transport) Close() error {
	close(t.closed)
	return t.NetworkTransport.Close()
}

func (t *Transport) filterLoop() {
	for {
		select {
		case <-t.closed:
			return
		case message := <-t.NetworkTransport.Consumer():
			stream, ok := message.Command.(*raft.InstallSnapshotRequest)
			if ok && t.HasEntry(stream.LastLogIndex, stream.LastLogTerm) {
				go skipSnapshot(message, stream)
				continue
			}
			if ok {
				message.Reader = wrapSnapshotReader(message.Reader)
			}
			if err := t.checkRequest(message.Command); err != nil {
				message.Respond(emptyResponse(message.Command), err)
				continue
			}
			if request, ok := message.Command.(*raft.AppendEntriesRequest); ok && string(request.Leader) == commitNotice {
				message.RespChan = t.delayResponse(request.LeaderCommitIndex, message.RespChan)
			}
			select {
			case t.checked <- message:
			case <-t.closed:
				return
			}
		}
	}
}

// skipSnapshot skips a snapshot that was sent only because a response was lost. Raft would drop the log for it, with
// entries that were acknowledged.
func skipSnapshot(message raft.RPC, stream *raft.InstallSnapshotRequest) {
	_, err := io.Copy(io.Discard, message.Reader)
	message.Respond(&raft.InstallSnapshotResponse{Term: stream.Term, Success: err == nil}, err)
}

func (t *Transport) checkRequest(command any) error {
	switch request := command.(type) {
	case *raft.AppendEntriesRequest:
		if err := t.CheckLeader(request.ID, request.Term, request.PrevLogEntry, request.PrevLogTerm); err != nil {
			return err
		}
		t.recordLeader(request)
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
		clampCommitIndex(request) // leaders of earlier releases do not do this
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
		t.recordElection(request)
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
			return errors.New("the member has just stepped down, and declines leadership")
		}
	}
	return nil
}

// emptyResponse returns the response that the other side reads together with an error.
func emptyResponse(command any) any {
	if _, ok := command.(*raft.TimeoutNowRequest); ok {
		return &raft.TimeoutNowResponse{}
	}
	return &raft.AppendEntriesResponse{}
}

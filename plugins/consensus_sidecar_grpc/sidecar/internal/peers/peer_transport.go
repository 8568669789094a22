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
	mux    *Mux
	ctx    context.Context // cancelled before Raft shuts down
	toRaft chan raft.RPC   // incoming messages that have passed the checks
	closed chan struct{}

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

// RaftStateOf returns the functions with which the transport reads the state of a Raft instance.
func RaftStateOf(member *raft.Raft) RaftState {
	return RaftState{
		Term: member.CurrentTerm,
		// The role is read before the term. Terms only grow, so the role cannot belong to a later term.
		Leads: func(term uint64) bool {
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
		toRaft:      make(chan raft.RPC),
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
func (t *Transport) Consumer() <-chan raft.RPC { return t.toRaft }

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
		ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(self.NodeID), Addr: []byte(self.Encode()),
		Term: term, Leader: []byte(confirmTag),
	}
	var response raft.AppendEntriesResponse
	return t.NetworkTransport.AppendEntries(id, target, request, &response) == nil && response.Success && response.Term <= term
}

// handleHeartbeat passes an incoming heartbeat to Raft's main thread, like all other messages, or responds to it
// directly if that thread is not needed or is busy.
func (t *Transport) handleHeartbeat(message raft.RPC) {
	request := message.Command.(*raft.AppendEntriesRequest)
	// A leader that serves a read sends a tagged heartbeat, only to confirm that this member knows no newer term.
	isTermConfirmation := string(request.Leader) == confirmTag
	if raftState := t.raftState.Load(); raftState != nil && isTermConfirmation {
		term := raftState.Term()
		message.Respond(&raft.AppendEntriesResponse{Term: term, Success: term <= request.Term}, nil)
		return
	}
	t.recordLeader(request)
	select {
	case t.toRaft <- message:
	case <-time.After(t.HandlerTimeout):
		// Raft's thread is blocked by a snapshot or the disk. An empty response shows the leader that this member is alive.
		message.Respond(&raft.AppendEntriesResponse{}, nil)
	case <-t.ctx.Done():
		message.Respond(&raft.AppendEntriesResponse{}, raft.ErrTransportShutdown)
	}
}

// AppendEntries sends a heartbeat or entries to a member, as long as this member leads in the request's term.
func (t *Transport) AppendEntries(id raft.ServerID, target raft.ServerAddress, request *raft.AppendEntriesRequest,
	response *raft.AppendEntriesResponse,
) error {
	if !t.leads(request.Term) {
		// Raft reads the log outside its main thread. Once deposed, it may have read entries of the next leader, which
		// must not be sent in the old term. If it still leads now, it has read only its own.
		return raft.ErrNotLeader
	}
	if isHeartbeat(request) {
		return t.sendHeartbeat(id, target, request, response)
	}
	if t.isRedundant(id, request) {
		// The member has recently accepted the same information, so success is reported without contacting it.
		*response = raft.AppendEntriesResponse{RPCHeader: request.RPCHeader, Term: request.Term, Success: true}
		return nil
	}
	// After failures Raft backs off for up to ten seconds, which would delay a member that returns. So entries wait
	// here instead, until the member responds to a heartbeat.
	for t.isUnreachable(id) && t.shouldReplicate(id, request.Term) && t.ctx.Err() == nil {
		t.waitReachable(id)
	}
	if err := t.ctx.Err(); err != nil {
		return err
	}
	return t.sendEntries(id, target, request, response)
}

// sendHeartbeat sends a heartbeat, and records its outcome and round-trip time.
func (t *Transport) sendHeartbeat(id raft.ServerID, target raft.ServerAddress, request *raft.AppendEntriesRequest,
	response *raft.AppendEntriesResponse,
) error {
	began := time.Now()
	err := retryStaleConns(func() error { return t.NetworkTransport.AppendEntries(id, target, request, response) })
	responded := err == nil
	t.recordHeartbeat(id, responded, responded && response.Success, time.Since(began))
	return err
}

// sendEntries sends entries to a member, and records its acknowledgement. It may add entries to the request or remove
// some; Raft continues after the last one that the request has on return.
func (t *Transport) sendEntries(id raft.ServerID, target raft.ServerAddress, request *raft.AppendEntriesRequest,
	response *raft.AppendEntriesResponse,
) error {
	t.extendForCatchUp(id, request)
	if err := t.waitRemovalsCommitted(id, request); err != nil {
		return err
	}
	began := time.Now()
	if err := t.appendInParts(id, target, request, response); err != nil {
		return err
	}
	if response.Success {
		t.recordAck(id, target, request, began)
	}
	if count := len(request.Entries); count > 0 {
		// Raft counts the leader towards the majority, so it must not see the response before the leader has synced.
		t.WaitSynced(request.Entries[count-1].Index)
	}
	return nil
}

// messageBytes limits the entries in one message, except for a single larger one. The receiver holds a whole message
// in memory, and stores none of it if the connection breaks.
const messageBytes = 4 << 20

// appendInParts sends a request's entries in messages of limited size. If it stops after some were accepted, it cuts
// request.Entries down to those and reports success, so that Raft continues after them. Sending all parts in one
// call saves Raft from reading the log again for each.
func (t *Transport) appendInParts(id raft.ServerID, target raft.ServerAddress, request *raft.AppendEntriesRequest,
	response *raft.AppendEntriesResponse,
) error {
	part := *request
	acceptedCount := 0
	for {
		part.Entries = limitSize(request.Entries[acceptedCount:])
		part.LeaderCommitIndex = request.LeaderCommitIndex
		clampCommitIndex(&part)
		*response = raft.AppendEntriesResponse{}
		err := t.NetworkTransport.AppendEntries(id, target, &part, response)
		if err != nil || !response.Success {
			// Raft must see the failure if there is no progress to report, or if a newer term deposes this leader.
			if acceptedCount == 0 || response.Term > request.Term {
				return err
			}
			break
		}
		acceptedCount += len(part.Entries)
		if acceptedCount == len(request.Entries) {
			return nil
		}
		lastAccepted := request.Entries[acceptedCount-1]
		// Raft may need this acknowledgement to commit, so it must not wait for the remaining parts.
		isUncommitted := lastAccepted.Index > request.LeaderCommitIndex
		if isUncommitted || !t.shouldReplicate(id, request.Term) {
			break
		}
		part.PrevLogEntry, part.PrevLogTerm = lastAccepted.Index, lastAccepted.Term
	}
	request.Entries = request.Entries[:acceptedCount]
	*response = raft.AppendEntriesResponse{Term: request.Term, Success: true}
	return nil
}

// limitSize returns the first entries that fit into messageBytes, but at least one if there is any.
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

// RequestVote asks a member for its vote. If this member must not lead, the request counts as refused.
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
	t.sendToRaft(&raft.TimeoutNowRequest{ProtocolVersion: raft.ProtocolVersionMax})
}

// WaitHandled waits briefly until Raft has handled the messages that have arrived. Raft ignores one of term 0.
func (t *Transport) WaitHandled() {
	t.sendToRaft(&raft.AppendEntriesRequest{ProtocolVersion: raft.ProtocolVersionMax})
}

func (t *Transport) sendToRaft(request any) {
	responded := make(chan raft.RPCResponse, 1)
	select {
	case t.toRaft <- raft.RPC{Command: request, RespChan: responded}:
		<-responded
	case <-time.After(t.HandlerTimeout):
	}
}

// SetRaftState sets the access to Raft's state. Raft is created after its transport, so this is a separate call.
func (t *Transport) SetRaftState(raftState RaftState) { t.raftState.Store(&raftState) }

// leads reports whether this member may act as the leader of a term: it leads in that term, and does not abstain.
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

// recordHeartbeat updates a member's round-trip time and reachability after a heartbeat. A member whose Raft thread
// is busy has responded, but not accepted.
func (t *Transport) recordHeartbeat(id raft.ServerID, responded, accepted bool, took time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if member := t.progress[id]; member != nil {
		member.recordHeartbeat(accepted, took)
	}
	// Senders of entries wait on this channel while the member is unreachable.
	reachableAgain, wasUnreachable := t.unreachable[id]
	switch {
	case responded && wasUnreachable:
		// Other connections to the member may still be in TCP's retransmission backoff from the outage.
		t.mux.dropStuck(string(id))
		close(reachableAgain)
		delete(t.unreachable, id)
	case !responded && !wasUnreachable:
		t.unreachable[id] = make(chan struct{})
	}
}

// recordHeartbeat updates the member's timestamps and the estimate of its round-trip time.
func (p *progress) recordHeartbeat(accepted bool, took time.Duration) {
	if !accepted {
		// The member may have restarted, so isRedundant must no longer rely on its last acknowledgement.
		p.ackedAt, p.heartbeatAt = time.Time{}, time.Time{}
		return
	}
	p.heartbeatAt = time.Now()
	// The estimate falls at once but rises in small steps, so slow responses count only if all are slow.
	riseMax := p.rtt/8 + pipelineRTT/16
	p.rtt = min(took, p.rtt+riseMax)
}

func (t *Transport) isUnreachable(id raft.ServerID) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.unreachable[id] != nil
}

// reachablePollInterval is the interval for checking whether to continue waiting.
const reachablePollInterval = 100 * time.Millisecond

// waitReachable waits until an unreachable member responds to a heartbeat, but at most for reachablePollInterval.
func (t *Transport) waitReachable(id raft.ServerID) {
	t.mu.Lock()
	// If the member has responded meanwhile, the channel is nil and the whole interval passes.
	reachableAgain := t.unreachable[id]
	t.mu.Unlock()
	select {
	case <-reachableAgain:
	case <-t.ctx.Done():
	case <-time.After(reachablePollInterval):
	}
}

// Close stops the checks and closes Raft's transport.
func (t *Transport) Close() error {
	close(t.closed)
	return t.NetworkTransport.Close()
}

// filterLoop passes incoming messages that pass the checks on to Raft, until the transport is closed.
func (t *Transport) filterLoop() {
	for {
		select {
		case <-t.closed:
			return
		case incoming := <-t.NetworkTransport.Consumer():
			message, isForRaft := t.filter(incoming)
			if !isForRaft {
				// filter has taken care of the response.
				continue
			}
			select {
			case t.toRaft <- message:
			case <-t.closed:
				return
			}
		}
	}
}

// filter checks an incoming message, and returns it adapted for Raft. It returns false if Raft must not see the
// message, and then responds to the sender itself.
func (t *Transport) filter(message raft.RPC) (raft.RPC, bool) {
	if snapshot, isSnapshot := message.Command.(*raft.InstallSnapshotRequest); isSnapshot {
		if t.HasEntry(snapshot.LastLogIndex, snapshot.LastLogTerm) {
			// The log covers the snapshot already. Installing it would make Raft drop acknowledged entries.
			go skipSnapshot(message, snapshot)
			return raft.RPC{}, false
		}
		// With this wrapper, a snapshot that Raft rejects is not read to its end.
		message.Reader = wrapSnapshotReader(message.Reader)
	}
	if err := t.checkRequest(message.Command); err != nil {
		message.Respond(emptyResponse(message.Command), err)
		return raft.RPC{}, false
	}
	if request, ok := message.Command.(*raft.AppendEntriesRequest); ok && string(request.Leader) == commitNotice {
		// The message only announces a commit index. A late response paces such notices to the node's speed.
		message.RespChan = t.delayResponse(request.LeaderCommitIndex, message.RespChan)
	}
	return message, true
}

// skipSnapshot skips a snapshot that was sent only because a response was lost. Raft would drop the log for it, with
// entries that were acknowledged.
func skipSnapshot(message raft.RPC, snapshot *raft.InstallSnapshotRequest) {
	_, err := io.Copy(io.Discard, message.Reader)
	message.Respond(&raft.InstallSnapshotResponse{Term: snapshot.Term, Success: err == nil}, err)
}

// checkRequest returns an error if an incoming Raft request must be refused. It may also rewrite the request, to work
// around limits of the Raft library.
func (t *Transport) checkRequest(command any) error {
	switch request := command.(type) {
	case *raft.AppendEntriesRequest:
		return t.checkAppend(request)
	case *raft.InstallSnapshotRequest:
		return t.checkSnapshot(request)
	case *raft.RequestPreVoteRequest:
		t.adaptPreVote(request)
		return t.CheckVote()
	case *raft.RequestVoteRequest:
		t.recordElection(request)
		t.adaptVote(request)
		return t.CheckVote()
	case *raft.TimeoutNowRequest:
		return t.checkLeadershipTransfer()
	}
	return nil
}

// checkAppend returns an error if a leader's entries are corrupt, or contradict committed ones (CheckLeader).
// Otherwise it prepares the request for Raft.
func (t *Transport) checkAppend(request *raft.AppendEntriesRequest) error {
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
	// A commit index beyond the entries that the message covers could commit entries that the leader does not have.
	clampCommitIndex(request)
	// The request may refer to entries that this member has already compacted away.
	t.Rebase(request)
	return nil
}

// checkSnapshot returns an error if a leader's snapshot contradicts a committed entry, and else announces its size.
func (t *Transport) checkSnapshot(request *raft.InstallSnapshotRequest) error {
	if err := t.CheckLeader(request.ID, request.Term, request.LastLogIndex, request.LastLogTerm); err != nil {
		return err
	}
	t.OnInstall(request.Size)
	return nil
}

// checkLeadershipTransfer returns an error if this member must not take over leadership now.
func (t *Transport) checkLeadershipTransfer() error {
	if err := t.CheckVote(); err != nil {
		return err
	}
	if !t.MayLead() {
		return ErrMustNotLead
	}
	if t.Abstains() {
		return errors.New("the member has just stepped down, and declines leadership")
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

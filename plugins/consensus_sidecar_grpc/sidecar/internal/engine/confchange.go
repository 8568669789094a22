package engine

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc/status"

	"raftkv/sidecar/internal/config"
	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/peers"
)

// Codes of refusals for which a retry does not help.
const (
	noSuchMember = "no_such_member"
	lastMember   = "last_member"
	memberExists = "member_exists"
)

const (
	changeRetryInterval = 100 * time.Millisecond
	// newMemberTimeout limits the wait for a new member that is still starting; its address may also be wrong.
	newMemberTimeout = 10 * time.Second
	// transferTimeout limits one attempt to transfer leadership. Nothing is written meanwhile.
	transferTimeout = 5 * time.Second
	// One of several candidates has at least transfereeWaitMin to catch up.
	transfereeWaitMin = 150 * time.Millisecond
	// catchUpRound: a new member has caught up once it receives all its missing entries within this time.
	catchUpRound = time.Second
)

// errNotLeader: another member leads now or soon, so retry there. Nothing was done here, except perhaps a transfer.
var errNotLeader = errors.New("is no longer the leader")

// errNoResponse: a probe of a member failed, or timed out.
var errNoResponse = errors.New("does not answer")

// Change changes the members or the leader. Any member accepts the request; the leader carries it out.
func (e *Engine) Change(ctx context.Context, request *pb.ChangeRequest) *pb.ChangeResponse {
	ctx, cancel := withTimeoutMS(ctx, request.GetTimeoutMs())
	defer cancel()
	_, isTransfer := request.GetChange().(*pb.ChangeRequest_Transfer)
	mayHaveMoved := false // leadership moved, perhaps to the requested member
	for {
		response, err := e.changeOnce(ctx, request)
		mayHaveMoved = mayHaveMoved || isTransfer && errors.Is(err, errNotLeader)
		switch {
		case err == nil && mayHaveMoved && response.GetOutcome() == pb.Outcome_OUTCOME_NOT_APPLIED && response.GetCode() == "":
			return changeUnknown(response.GetReason())
		case err == nil:
			return response
		}
		select {
		case <-ctx.Done():
			if mayHaveMoved {
				return changeUnknown(err.Error())
			}
			return changeFailed(err, "")
		case <-time.After(changeRetryInterval): // this member may not know the new leader yet
		}
	}
}

// changeOnce sends the change to the current leader. After an error, such as errNotLeader, the caller may try again.
func (e *Engine) changeOnce(ctx context.Context, request *pb.ChangeRequest) (*pb.ChangeResponse, error) {
	_, found, err := e.waitForLeader(ctx)
	switch {
	case err != nil:
		return changeFailed(err, ""), nil
	case found.isLocal:
		return e.changeAsLeader(ctx, request)
	}
	return e.forwardChange(ctx, found.address, request)
}

// forwardChange forwards a change to the leader; its errors are like those of changeOnce.
func (e *Engine) forwardChange(ctx context.Context, leader peers.Address, request *pb.ChangeRequest,
) (*pb.ChangeResponse, error) {
	peer, err := e.connectToLeader(ctx, leader)
	if err != nil {
		return nil, err
	}
	// A leader that transfers leadership responds after it was replaced.
	ctx, cancel := e.untilLeaderChanges(ctx, leader, config.Milliseconds(e.config.PeerTimeoutMS))
	defer cancel()
	response, err := peer.Change(ctx, &pb.ChangeRequest{
		Change: request.GetChange(), TimeoutMs: uint64(timeLeft(ctx).Milliseconds()),
	})
	switch {
	case err != nil:
		return changeUnknown("the leader, " + leader.NodeID + ", did not answer"), nil
	case response.GetMoved():
		return nil, fmt.Errorf("%s %w", leader.NodeID, errNotLeader)
	}
	return response.GetResponse(), nil
}

func changeDone() *pb.ChangeResponse { return &pb.ChangeResponse{Outcome: pb.Outcome_OUTCOME_DONE} }

func changeFailed(err error, code string) *pb.ChangeResponse {
	return &pb.ChangeResponse{Outcome: pb.Outcome_OUTCOME_NOT_APPLIED, Reason: err.Error(), Code: code}
}

func changeUnknown(reason string) *pb.ChangeResponse {
	return &pb.ChangeResponse{
		Outcome: pb.Outcome_OUTCOME_UNKNOWN, Reason: reason + "; list the members to see if the change was made",
	}
}

// changeAsLeader carries out a change as the leader; its only error is errNotLeader.
func (e *Engine) changeAsLeader(ctx context.Context, request *pb.ChangeRequest) (*pb.ChangeResponse, error) {
	running, err := e.requireRunning()
	if err != nil {
		return changeFailed(err, ""), nil
	}
	raftNode := running.raft
	if raftNode.State() != raft.Leader {
		return nil, fmt.Errorf("%s %w", e.config.NodeID, errNotLeader)
	}
	if change, ok := request.GetChange().(*pb.ChangeRequest_Transfer); ok {
		response, err := e.transfer(ctx, raftNode, change.Transfer)
		if err == nil || change.Transfer != "" {
			return response, err
		}
		switch _, next, err := e.waitForLeader(ctx); { // this node may have lost leadership without a successor
		case err != nil:
			return changeUnknown(err.Error()), nil
		case next.isLocal:
			return changeFailed(unavailable("leadership transfer failed: %s was elected again", e.config.NodeID), ""), nil
		}
		return changeDone(), nil
	}
	isDemoted := request.GetAdd().GetObserver() && request.GetAdd().GetNodeId() == e.config.NodeID
	if (isDemoted || request.GetRemove() == e.config.NodeID) && len(voters(raftNode)) > 1 {
		// A leader that is to lose its vote first transfers leadership, and its successor makes the change.
		response, err := e.transfer(ctx, raftNode, "")
		if err != nil {
			return nil, err
		}
		return changeFailed(unavailable("%s", response.GetReason()), ""), nil
	}
	if member := request.GetAdd(); member != nil { // before the lock, so that other changes may proceed meanwhile
		switch err := e.waitForNewMember(ctx, member); {
		case raftNode.State() != raft.Leader:
			return nil, fmt.Errorf("%s %w", e.config.NodeID, errNotLeader)
		case err != nil:
			return changeFailed(err, ""), nil
		}
	}
	if !e.confChangeMu.TryLock() {
		return changeFailed(unavailable("another membership change is in progress; retry when it is done"), ""), nil
	}
	defer e.confChangeMu.Unlock()
	defer e.changed.broadcast() // Raft does not report a new role
	if response, err := e.waitLogCommitted(ctx, raftNode); response != nil || err != nil {
		return response, err
	}
	switch change := request.GetChange().(type) {
	case *pb.ChangeRequest_Add:
		return e.addMember(ctx, running, change.Add), nil
	case *pb.ChangeRequest_Remove:
		return e.removeMember(ctx, raftNode, change.Remove), nil
	}
	return changeFailed(refused("the request must add a member, remove one, or transfer leadership"), "bad_request"), nil
}

// waitLogCommitted waits until the whole log is committed; otherwise the next leader might know other members. Its only
// error is errNotLeader.
func (e *Engine) waitLogCommitted(ctx context.Context, raftNode *raft.Raft) (*pb.ChangeResponse, error) {
	for last := raftNode.LastIndex(); raftNode.CommitIndex() < last; {
		if raftNode.State() != raft.Leader {
			return nil, fmt.Errorf("%s %w", e.config.NodeID, errNotLeader)
		}
		select {
		case <-ctx.Done():
			return changeFailed(unavailable("an earlier membership change or log entry is not committed yet; retry"), ""), nil
		case <-time.After(pollInterval):
		}
	}
	return nil, nil
}

func (e *Engine) removeMember(ctx context.Context, raftNode *raft.Raft, nodeID string) *pb.ChangeResponse {
	server, ok := findServer(e.servers(), nodeID)
	switch {
	case !ok:
		return changeFailed(fmt.Errorf("%s is not a member; the members are %s", nodeID,
			formatMembers(addressesByID(peers.Membership(e.servers()).GetMembers()))), noSuchMember)
	case server.Suffrage == raft.Voter && len(voters(raftNode)) == 1:
		return changeFailed(errors.New("the last voting member cannot be removed"), lastMember)
	}
	_, response := e.waitCommitted(ctx, raftNode.RemoveServer(server.ID, 0, timeLeft(ctx)))
	return response
}

// waitCommitted waits for a change that Raft has accepted. It returns the change's index and the response.
func (e *Engine) waitCommitted(ctx context.Context, future raft.IndexFuture) (uint64, *pb.ChangeResponse) {
	committed := make(chan error, 1)
	go func() { committed <- future.Error() }()
	select {
	case <-ctx.Done():
		return 0, changeUnknown("the membership change was not confirmed in time")
	case <-e.ctx.Done():
		return 0, changeUnknown("the node is stopped")
	case err := <-committed:
		switch {
		case err == nil:
			return future.Index(), changeDone()
		case errors.Is(err, raft.ErrLeadershipLost), errors.Is(err, raft.ErrRaftShutdown):
			return 0, changeUnknown("leadership was lost before the change was committed")
		}
		return 0, changeFailed(unavailable("%v", err), "")
	}
}

// waitForNewMember waits until a node that is to be added responds or refuses, or another member leads.
func (e *Engine) waitForNewMember(ctx context.Context, member *pb.Member) error {
	address := peers.Address{HostPort: member.GetAddress(), NodeID: member.GetNodeId()}
	if known, ok := findServer(e.servers(), address.NodeID); ok && (known.Suffrage == raft.Voter || peers.IsObserver(known)) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, newMemberTimeout)
	defer cancel()
	ctx, stop := e.untilLeaderChanges(ctx, peers.Address{NodeID: e.config.NodeID}, 0)
	defer stop()
	var reason error
	for {
		_, err := e.mux.QueryBootstrap(ctx, address)
		if err == nil {
			return nil
		}
		if reason == nil || ctx.Err() == nil { // an interrupted attempt has a less useful error
			reason = err
		}
		if !errors.Is(err, peers.ErrRefused) {
			select {
			case <-time.After(changeRetryInterval):
				continue
			case <-ctx.Done():
			}
		}
		return unreachable(address, reason)
	}
}

func unreachable(address peers.Address, reason error) error {
	return unavailable("%s at %s is unreachable: %v", address.NodeID, address.HostPort, reason)
}

// addMember adds a member as a learner, and gives it its role once it has caught up. It also changes a member's role.
func (e *Engine) addMember(ctx context.Context, running *running, member *pb.Member) *pb.ChangeResponse {
	address := peers.Address{HostPort: member.GetAddress(), NodeID: member.GetNodeId()}
	known, isKnown := findServer(e.servers(), address.NodeID)
	if isKnown && (known.Suffrage == raft.Voter || peers.IsObserver(known)) {
		return e.setRole(ctx, running.raft, address, known, member.GetObserver())
	}
	peerStatus, err := e.mux.QueryBootstrap(ctx, address)
	if err != nil {
		return changeFailed(unreachable(address, err), "")
	}
	address.DirectoryID = peerStatus.GetDirectoryId()
	if configured := cmp.Or(e.config.Members[address.NodeID], address.HostPort); configured != address.HostPort {
		there, err := e.mux.QueryBootstrap(ctx, peers.Address{HostPort: configured, NodeID: address.NodeID})
		if err != nil || there.GetDirectoryId() != address.DirectoryID {
			return changeFailed(fmt.Errorf("the leader's cluster.members has %s at %s, where the new member is "+
				"unreachable; give the new member another id, or correct cluster.members on every node",
				address.NodeID, configured), memberExists)
		}
	}
	// The first entries of an epoch may be in no log, so a new member must begin with a snapshot.
	if err := e.trimTo(ctx, running, 1); err != nil {
		return changeFailed(unavailable("cannot compact the Raft log before adding a member: %v", err), "")
	}
	if err := moveBase(ctx, running); err != nil {
		e.logger.Info("cannot take a fresh snapshot; the new member will receive more log entries", "reason", err.Error())
	}
	addedAt, response := e.waitCommitted(ctx, running.raft.AddNonvoter(raft.ServerID(address.NodeID), address.Encode(), 0, timeLeft(ctx)))
	if response.GetOutcome() != pb.Outcome_OUTCOME_DONE {
		return response
	}
	if member.GetObserver() { // its snapshot may take hours, in which a voter may have to be replaced
		e.confChangeMu.Unlock()
		err = e.waitCaughtUp(ctx, running.raft, address, true)
		e.confChangeMu.Lock()
		addedAt = 0 // other changes may have come since
		now, _ := findServer(e.servers(), address.NodeID)
		isRepeat := err == nil && now.Address == address.EncodeObserver() // an identical request came first
		if now.Suffrage == raft.Voter || now.Address != address.Encode() && !isRepeat {
			return changeFailed(unavailable("another request has added or removed %s meanwhile", address.NodeID), "")
		}
	} else {
		err = e.waitCaughtUp(ctx, running.raft, address, false)
	}
	if err != nil {
		// The caller's deadline may have passed, so the removal gets its own timeout.
		again, cancel := context.WithTimeout(e.ctx, time.Duration(e.config.PeerTimeoutMS)*time.Millisecond)
		defer cancel()
		e.waitCommitted(again, running.raft.RemoveServer(raft.ServerID(address.NodeID), addedAt, timeLeft(again)))
		return changeFailed(err, "")
	}
	if id := raft.ServerID(address.NodeID); member.GetObserver() {
		_, response = e.waitCommitted(ctx, running.raft.AddNonvoter(id, address.EncodeObserver(), addedAt, timeLeft(ctx)))
	} else {
		_, response = e.waitCommitted(ctx, running.raft.AddVoter(id, address.Encode(), addedAt, timeLeft(ctx)))
	}
	return response
}

// setRole accepts adding a member again if it is the same node at the same address, and gives it that role.
func (e *Engine) setRole(ctx context.Context, raftNode *raft.Raft, asked peers.Address, known raft.Server, observes bool,
) *pb.ChangeResponse {
	stored, err := peers.Decode(known.Address)
	at := stored
	at.HostPort = cmp.Or(e.config.Members[at.NodeID], stored.HostPort)
	isOwn := known.ID == e.me && asked.HostPort == e.config.Advertise
	if err != nil || asked.HostPort != at.HostPort && asked.HostPort != stored.HostPort && !isOwn {
		return changeFailed(fmt.Errorf("%s is a member already, at %s; give the new member another id, "+
			"or remove %s first", asked.NodeID, at.HostPort, asked.NodeID), memberExists)
	}
	votes := known.Suffrage == raft.Voter
	if votes && observes {
		return e.demote(ctx, raftNode, stored)
	}
	response := e.checkMember(ctx, at)
	if votes || observes || response.GetOutcome() != pb.Outcome_OUTCOME_DONE {
		return response
	}
	if err := e.waitCaughtUp(ctx, raftNode, stored, false); err != nil {
		return changeFailed(err, "")
	}
	_, response = e.waitCommitted(ctx, raftNode.AddVoter(known.ID, stored.Encode(), 0, timeLeft(ctx)))
	return response
}

// demote makes a voter an observer, even one that is unreachable. The first step changes only its address, so it is a
// voter until it is an observer.
func (e *Engine) demote(ctx context.Context, raftNode *raft.Raft, address peers.Address) *pb.ChangeResponse {
	if len(voters(raftNode)) == 1 {
		return changeFailed(errors.New("the last voter cannot become an observer; promote another member first"), lastMember)
	}
	id := raft.ServerID(address.NodeID)
	marked, response := e.waitCommitted(ctx, raftNode.AddNonvoter(id, address.EncodeObserver(), 0, timeLeft(ctx)))
	if response.GetOutcome() == pb.Outcome_OUTCOME_DONE {
		_, response = e.waitCommitted(ctx, raftNode.DemoteVoter(id, marked, timeLeft(ctx)))
	}
	return response
}

// checkMember accepts a member whose own data directory responds at its address.
func (e *Engine) checkMember(ctx context.Context, at peers.Address) *pb.ChangeResponse {
	if at.NodeID == e.config.NodeID {
		return changeDone()
	}
	peerStatus, err := e.mux.QueryBootstrap(ctx, at)
	if err != nil {
		return changeFailed(unavailable("%s is a member already, but is unreachable: %v", at.NodeID, err), "")
	}
	if at.DirectoryID != "" && peerStatus.GetDirectoryId() != at.DirectoryID {
		return changeFailed(peers.LostDiskError(at.NodeID), memberExists)
	}
	return changeDone()
}

// waitCaughtUp waits until a new member has stored and applied what is committed, and then what was committed meanwhile,
// until its lag is small: writes may wait for it once it votes. Its store may be ahead of its log, so both count. No
// write waits for an observer, so one round is enough.
//
// It gives up on a member that has gone silent, because the wait for a voter blocks all other membership changes.
func (e *Engine) waitCaughtUp(ctx context.Context, raftNode *raft.Raft, address peers.Address, observes bool) error {
	target, term, began := raftNode.CommitIndex(), raftNode.CurrentTerm(), time.Now()
	reason := "its progress is unknown"
	heardAt := time.Now()
	for {
		if raftNode.State() != raft.Leader || raftNode.CurrentTerm() != term {
			return unavailable("%s is no longer the leader; retry", e.config.NodeID)
		}
		if _, isKnown := findServer(e.servers(), address.NodeID); !isKnown {
			return unavailable("%s was removed while it was catching up", address.NodeID)
		}
		// On a thin link, the probe may wait behind the snapshot for longer than the usual timeout.
		found, err := e.probeWithin(ctx, address, e.learnerSilenceMax)
		if err == nil {
			heardAt = time.Now()
		}
		switch has := min(found.GetAppliedIndex(), e.matchIndex(found)); {
		case err != nil:
			if _, err := e.mux.QueryBootstrap(ctx, address); errors.Is(err, peers.ErrRefused) { // another node is there now
				return unreachable(address, err)
			}
			reason = status.Convert(err).Message()
			// Behind a very long queue every probe times out, and only the flow of the snapshot is a sign of life.
			if e.isReceiving(address.NodeID) {
				heardAt = time.Now()
			} else if time.Since(heardAt) >= e.learnerSilenceMax {
				return unavailable("%s at %s stopped responding while it was catching up: %s",
					address.NodeID, address.HostPort, reason)
			}
		case has < target:
			reason = fmt.Sprintf("it has applied entries up to index %d of %d", has, target)
		case observes || time.Since(began) <= catchUpRound:
			return nil
		default:
			target, began = raftNode.CommitIndex(), time.Now()
			continue
		}
		select {
		case <-ctx.Done():
			return unavailable("%s at %s did not catch up in time: %s", address.NodeID, address.HostPort, reason)
		case <-time.After(max(pollInterval, min(time.Since(began)/10, catchUpRound/4))): // a snapshot may take hours
		}
	}
}

// transfer transfers leadership to a member, or to any member if nodeID is empty. errNotLeader means that this node is
// no longer the leader; its successor, if there is one, may not be the requested member.
func (e *Engine) transfer(ctx context.Context, raftNode *raft.Raft, nodeID string) (*pb.ChangeResponse, error) {
	asked := slices.DeleteFunc(voters(raftNode), func(s raft.Server) bool {
		return s.ID == e.me || nodeID != "" && string(s.ID) != nodeID
	})
	switch {
	case nodeID == e.config.NodeID:
		return changeDone(), nil
	case len(asked) == 0 && nodeID != "":
		return changeFailed(fmt.Errorf("cannot transfer leadership to %s: it is not a voting member", nodeID),
			noSuchMember), nil
	case len(asked) == 0:
		return changeFailed(errors.New("cannot transfer leadership: there is no other voting member"), lastMember), nil
	}
	if nodeID != "" { // writes continue during this wait
		switch err := e.waitForTransferee(ctx, raftNode, asked[0], raftNode.LastIndex()); {
		case errors.Is(err, errNotLeader):
			return nil, err
		case err != nil:
			return e.transferTimedOut(nodeID, err), nil
		}
	}
	if !e.transferring.CompareAndSwap(false, true) {
		return changeFailed(unavailable("a leadership transfer is already in progress; retry"), ""), nil
	}
	defer e.transferring.Store(false)
	ctx, cancel := context.WithTimeout(ctx, transferTimeout)
	defer cancel()
	e.sortByProgress(asked)
	reason, wasRequested := errors.New("the deadline passed before the first attempt"), false
	for try := 0; ctx.Err() == nil; try++ { // the first candidate may be suspended, or must not lead
		nextAttempt := time.After(changeRetryInterval)
		isShortened := try > 0 && timeLeft(ctx) < time.Second // its wait may be less than a long round trip
		requested, err := e.transferTo(ctx, raftNode, asked[try%len(asked)])
		switch {
		case raftNode.State() != raft.Leader:
			return nil, fmt.Errorf("%s %w", e.config.NodeID, errNotLeader)
		case errors.Is(err, peers.ErrMustNotLead) && nodeID != "":
			return changeFailed(unavailable("%s declines leadership: %v", nodeID, peers.ErrMustNotLead), ""), nil
		case isShortened && errors.Is(err, errNoResponse): // the member may be healthy, so keep the earlier reason
		case err != nil:
			reason = err
		}
		wasRequested = wasRequested || requested
		select {
		case <-ctx.Done():
		case <-nextAttempt:
		}
	}
	response := e.transferTimedOut(nodeID, reason)
	if wasRequested { // a suspended member may still take over when it resumes
		return changeUnknown(response.GetReason()), nil
	}
	return response, nil
}

func (e *Engine) transferTimedOut(nodeID string, reason error) *pb.ChangeResponse {
	return changeFailed(unavailable("%s did not take over in time (%v); %s is still the leader",
		orElse(nodeID, "the other members"), reason, e.config.NodeID), "")
}

// transferTo transfers leadership to a member once it responds and has the whole log; see stuck_transfer.go. requested
// reports whether the member may have received the request.
func (e *Engine) transferTo(ctx context.Context, raftNode *raft.Raft, server raft.Server) (requested bool, err error) {
	soon, cancel := context.WithTimeout(ctx, transfereeWait(e.config.TransfereeTimeout(), timeLeft(ctx)))
	defer cancel()
	// A probe for newer entries could overtake their sync, and a second probe costs another round trip.
	if err := e.waitForTransferee(soon, raftNode, server, raftNode.CommitIndex()); err != nil {
		return false, err
	}
	running, err := e.requireRunning()
	if err != nil {
		return false, err
	}
	if err := e.waitAcknowledged(soon, running, server.ID); err != nil {
		return false, err
	}
	handed := make(chan error, 1)
	go func() { handed <- e.attemptTransfer(running, server) }()
	select {
	case <-ctx.Done():
		return true, fmt.Errorf("%s did not respond to the leadership transfer", server.ID)
	case err = <-handed:
	}
	switch {
	case err == nil:
	case strings.Contains(err.Error(), peers.ErrMustNotLead.Error()): // the error arrives as text
		return false, peers.ErrMustNotLead
	case errors.Is(err, raft.ErrLeadershipTransferInProgress), errors.Is(err, raft.ErrEnqueueTimeout):
		return false, err
	}
	return true, err
}

// transfereeWait is long enough for a distant candidate, and leaves time for others if it is suspended.
func transfereeWait(timeout, remaining time.Duration) time.Duration {
	return max(transfereeWaitMin, min(timeout, remaining/2))
}

// waitForTransferee waits until a member has the log up to last; errNotLeader if this node is no longer the leader.
func (e *Engine) waitForTransferee(ctx context.Context, raftNode *raft.Raft, server raft.Server, last uint64) error {
	address, err := peers.Decode(server.Address)
	if err != nil {
		return err
	}
	reason := fmt.Errorf("%s %w", server.ID, errNoResponse)
	for {
		response, err := e.probe(ctx, address)
		switch {
		case raftNode.State() != raft.Leader:
			return fmt.Errorf("%s %w", e.config.NodeID, errNotLeader)
		case err == nil && e.matchIndex(response) >= last:
			return nil
		case err == nil:
			reason = fmt.Errorf("%s is behind: its log ends at index %d of %d", server.ID, e.matchIndex(response), last)
		case ctx.Err() == nil: // otherwise there was no time to query the member
			reason = fmt.Errorf("%s %w: %s", server.ID, errNoResponse, status.Convert(err).Message())
		}
		select {
		case <-ctx.Done():
			return reason
		case <-time.After(pollInterval):
		}
	}
}

func orElse(text, otherwise string) string {
	if text == "" {
		return otherwise
	}
	return text
}

func findServer(servers []raft.Server, nodeID string) (raft.Server, bool) {
	for _, server := range servers {
		if string(server.ID) == nodeID {
			return server, true
		}
	}
	return raft.Server{}, false
}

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
	// transfereeWaitMin is the least time that a candidate for a leadership transfer gets to catch up.
	transfereeWaitMin = 150 * time.Millisecond
	// catchUpRound is the time within which a new member must receive all its missing entries to count as caught up.
	catchUpRound = time.Second
	// anyMember, as the target of a leadership transfer, lets the leader choose its successor.
	anyMember = ""
	// anyConfiguration, as the previous index of a membership change, makes Raft accept the change unconditionally.
	anyConfiguration = 0
)

// errNotLeader means that another member leads now or soon, so the caller should retry there. Nothing was done here,
// except perhaps a leadership transfer.
var errNotLeader = errors.New("is no longer the leader")

// errNoResponse means that a probe of a member failed or timed out.
var errNoResponse = errors.New("does not answer")

// Change adds or removes a member, or transfers leadership. Any member accepts the request and passes it to the leader,
// retrying until the request's timeout if the leader changes or is unreachable.
func (e *Engine) Change(ctx context.Context, request *pb.ChangeRequest) *pb.ChangeResponse {
	ctx, cancel := withTimeoutMS(ctx, request.GetTimeoutMs())
	defer cancel()
	_, isTransfer := request.GetChange().(*pb.ChangeRequest_Transfer)
	mayHaveTransferred := false
	for {
		response, err := e.changeOnce(ctx, request)
		if err == nil {
			if mayHaveTransferred && isRetryableFailure(response) {
				return changeUnknown(response.GetReason())
			}
			return response
		}
		if isTransfer && errors.Is(err, errNotLeader) {
			// Leadership has moved, perhaps to the requested member, so a later failure has an unknown outcome.
			mayHaveTransferred = true
		}
		select {
		case <-ctx.Done():
			if mayHaveTransferred {
				return changeUnknown(err.Error())
			}
			return changeFailed(err, "")
		case <-time.After(changeRetryInterval):
			// The pause gives this member time to learn of the new leader.
		}
	}
}

// isRetryableFailure reports whether a change was not applied, for a reason that may pass. Other failures have a code.
func isRetryableFailure(response *pb.ChangeResponse) bool {
	return response.GetOutcome() == pb.Outcome_OUTCOME_NOT_APPLIED && response.GetCode() == ""
}

// notLeaderError returns errNotLeader with this member's id.
func (e *Engine) notLeaderError() error {
	return fmt.Errorf("%s %w", e.config.NodeID, errNotLeader)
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
	// A leader that transfers leadership responds after it was replaced, so the call gets a long grace period.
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

// changeFailed returns the response for a change that was not applied. The code is empty if a retry may help.
func changeFailed(err error, code string) *pb.ChangeResponse {
	return &pb.ChangeResponse{Outcome: pb.Outcome_OUTCOME_NOT_APPLIED, Reason: err.Error(), Code: code}
}

func changeUnknown(reason string) *pb.ChangeResponse {
	return &pb.ChangeResponse{
		Outcome: pb.Outcome_OUTCOME_UNKNOWN, Reason: reason + "; list the members to see if the change was made",
	}
}

// changeAsLeader carries out a membership change or a leadership transfer on the leader. Its only error is
// errNotLeader, after which the caller retries at the next leader. Any other failure is reported in the response.
func (e *Engine) changeAsLeader(ctx context.Context, request *pb.ChangeRequest) (*pb.ChangeResponse, error) {
	running, err := e.requireRunning()
	if err != nil {
		return changeFailed(err, ""), nil
	}
	raftNode := running.raft
	if raftNode.State() != raft.Leader {
		return nil, e.notLeaderError()
	}
	if change, isTransfer := request.GetChange().(*pb.ChangeRequest_Transfer); isTransfer {
		return e.handleTransferRequest(ctx, raftNode, change.Transfer)
	}
	if removesVoteOf(request, e.config.NodeID) && len(voters(raftNode)) > 1 {
		return e.leaveChangeToSuccessor(ctx, raftNode)
	}
	if member := request.GetAdd(); member != nil {
		// This wait comes before changeMembership takes its lock, so that it does not block other changes.
		err := e.waitForNewMember(ctx, member)
		if raftNode.State() != raft.Leader {
			return nil, e.notLeaderError()
		}
		if err != nil {
			return changeFailed(err, ""), nil
		}
	}
	return e.changeMembership(ctx, running, request)
}

// removesVoteOf reports whether a request removes a member or makes it an observer.
func removesVoteOf(request *pb.ChangeRequest, nodeID string) bool {
	isDemoted := request.GetAdd().GetObserver() && request.GetAdd().GetNodeId() == nodeID
	return isDemoted || request.GetRemove() == nodeID
}

// leaveChangeToSuccessor transfers leadership because this leader is to lose its vote. After a transfer it returns
// errNotLeader, so that the caller sends the change to the successor.
func (e *Engine) leaveChangeToSuccessor(ctx context.Context, raftNode *raft.Raft) (*pb.ChangeResponse, error) {
	failure, err := e.transfer(ctx, raftNode, anyMember)
	if err != nil {
		return nil, err
	}
	return changeFailed(unavailable("%s", failure.GetReason()), ""), nil
}

// handleTransferRequest transfers leadership to a member, or to anyMember. It returns errNotLeader once this member
// has given up leadership for a named target: the caller then retries, and so learns whether that target leads.
func (e *Engine) handleTransferRequest(ctx context.Context, raftNode *raft.Raft, target string,
) (*pb.ChangeResponse, error) {
	response, err := e.transfer(ctx, raftNode, target)
	isStillLeader := err == nil
	if isStillLeader || target != anyMember {
		return response, err
	}
	// This member may have lost leadership without a successor, so the transfer counts only once another member leads.
	_, next, err := e.waitForLeader(ctx)
	if err != nil {
		return changeUnknown(err.Error()), nil
	}
	if next.isLocal {
		return changeFailed(unavailable("leadership transfer failed: %s was elected again", e.config.NodeID), ""), nil
	}
	return changeDone(), nil
}

// changeMembership adds or removes a member on the leader, one change at a time. Its only error is errNotLeader; any
// other failure is reported in the response.
func (e *Engine) changeMembership(ctx context.Context, running *running, request *pb.ChangeRequest,
) (*pb.ChangeResponse, error) {
	if !e.confChangeMu.TryLock() {
		return changeFailed(unavailable("another membership change is in progress; retry when it is done"), ""), nil
	}
	defer e.confChangeMu.Unlock()
	// Raft sends no notification when a member's role changes, so status watchers are woken here.
	defer e.changed.broadcast()

	// While the log has uncommitted entries, the next leader might know other members than this leader does.
	err := e.waitLogCommitted(ctx, running.raft)
	if errors.Is(err, errNotLeader) {
		return nil, err
	}
	if err != nil {
		return changeFailed(err, ""), nil
	}
	switch change := request.GetChange().(type) {
	case *pb.ChangeRequest_Add:
		return e.addMember(ctx, running, change.Add), nil
	case *pb.ChangeRequest_Remove:
		return e.removeMember(ctx, running.raft, change.Remove), nil
	}
	return changeFailed(refused("the request must add a member, remove one, or transfer leadership"), "bad_request"), nil
}

// waitLogCommitted waits until all entries that are now in the leader's log are committed. It returns errNotLeader if
// this member loses leadership first.
func (e *Engine) waitLogCommitted(ctx context.Context, raftNode *raft.Raft) error {
	last := raftNode.LastIndex()
	for raftNode.CommitIndex() < last {
		if raftNode.State() != raft.Leader {
			return e.notLeaderError()
		}
		select {
		case <-ctx.Done():
			return unavailable("an earlier membership change or log entry is not committed yet; retry")
		case <-time.After(pollInterval):
		}
	}
	return nil
}

// removeMember removes a member, unless it is the last voter, and waits until the removal is committed.
func (e *Engine) removeMember(ctx context.Context, raftNode *raft.Raft, nodeID string) *pb.ChangeResponse {
	server, ok := findServer(e.servers(), nodeID)
	switch {
	case !ok:
		return changeFailed(fmt.Errorf("%s is not a member; the members are %s", nodeID,
			formatMembers(addressesByID(peers.Membership(e.servers()).GetMembers()))), noSuchMember)
	case server.Suffrage == raft.Voter && len(voters(raftNode)) == 1:
		return changeFailed(errors.New("the last voting member cannot be removed"), lastMember)
	}
	_, response := e.waitCommitted(ctx, raftNode.RemoveServer(server.ID, anyConfiguration, timeLeft(ctx)))
	return response
}

// waitCommitted waits for the outcome of a membership change that was submitted to Raft. It returns the change's log
// index, or 0 unless it was committed, and the response for the client. If the wait is cut short, the outcome is
// unknown, because the change may still be committed.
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

// waitForNewMember waits until a node that is to be added responds, as it may still be starting. It gives up if the
// node refuses the handshake, after newMemberTimeout, or when another member becomes leader.
func (e *Engine) waitForNewMember(ctx context.Context, member *pb.Member) error {
	address := peers.Address{HostPort: member.GetAddress(), NodeID: member.GetNodeId()}
	if known, isMember := findServer(e.servers(), address.NodeID); isMember && !isLearner(known) {
		// The node has finished joining earlier, so the request can at most change its role.
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, newMemberTimeout)
	defer cancel()
	ctx, stop := e.untilLeaderChanges(ctx, peers.Address{NodeID: e.config.NodeID}, noGracePeriod)
	defer stop()
	var reason error
	for {
		// The query serves as a ping, because a node responds to it even before its Raft has started.
		_, err := e.mux.QueryBootstrap(ctx, address)
		if err == nil {
			return nil
		}
		// An attempt that ctx interrupted has a less useful error than the attempt before it.
		if reason == nil || ctx.Err() == nil {
			reason = err
		}
		if errors.Is(err, peers.ErrRefused) {
			return unreachable(address, reason)
		}
		select {
		case <-time.After(changeRetryInterval):
		case <-ctx.Done():
			return unreachable(address, reason)
		}
	}
}

func unreachable(address peers.Address, reason error) error {
	return unavailable("%s at %s is unreachable: %v", address.NodeID, address.HostPort, reason)
}

// addMember adds a node as a learner, and makes it a voter or an observer once it has caught up. For a node that is a
// voter or an observer already, it only sets the role. The caller holds confChangeMu.
func (e *Engine) addMember(ctx context.Context, running *running, member *pb.Member) *pb.ChangeResponse {
	address := peers.Address{HostPort: member.GetAddress(), NodeID: member.GetNodeId()}
	if known, isMember := findServer(e.servers(), address.NodeID); isMember && !isLearner(known) {
		return e.setRole(ctx, running.raft, address, known, member.GetObserver())
	}
	// The membership records the id of each data directory, so that a member that has lost its disk is recognized.
	peerStatus, err := e.mux.QueryBootstrap(ctx, address)
	if err != nil {
		return changeFailed(unreachable(address, err), "")
	}
	address.DirectoryID = peerStatus.GetDirectoryId()
	if err := e.checkConfiguredAddress(ctx, address); err != nil {
		return changeFailed(err, memberExists)
	}
	addedAt, response := e.addLearner(ctx, running, address)
	if response.GetOutcome() != pb.Outcome_OUTCOME_DONE {
		return response
	}
	if member.GetObserver() {
		return e.promoteToObserver(ctx, running.raft, address)
	}
	return e.promoteToVoter(ctx, running.raft, address, addedAt)
}

// checkConfiguredAddress returns an error if cluster.members has another address for a new member's id, and that
// address does not lead to the same data directory.
func (e *Engine) checkConfiguredAddress(ctx context.Context, address peers.Address) error {
	configured := cmp.Or(e.config.Members[address.NodeID], address.HostPort)
	if configured == address.HostPort {
		return nil
	}
	peerStatus, err := e.mux.QueryBootstrap(ctx, peers.Address{HostPort: configured, NodeID: address.NodeID})
	if err != nil || peerStatus.GetDirectoryId() != address.DirectoryID {
		return fmt.Errorf("the leader's cluster.members has %s at %s, where the new member is "+
			"unreachable; give the new member another id, or correct cluster.members on every node",
			address.NodeID, configured)
	}
	return nil
}

// addLearner adds a node without a vote, and makes sure that it is sent a snapshot. Its results are waitCommitted's.
func (e *Engine) addLearner(ctx context.Context, running *running, address peers.Address) (uint64, *pb.ChangeResponse) {
	// The store may have begun with data that is in no log, as after a restore. Without entry 1, Raft sends a snapshot.
	if err := e.trimTo(ctx, running, 1); err != nil {
		return 0, changeFailed(unavailable("cannot compact the Raft log before adding a member: %v", err), "")
	}
	if err := takeSnapshot(ctx, running); err != nil {
		e.logger.Info("cannot take a fresh snapshot; the new member will receive more log entries", "reason", err.Error())
	}
	id := raft.ServerID(address.NodeID)
	return e.waitCommitted(ctx, running.raft.AddNonvoter(id, address.Encode(), anyConfiguration, timeLeft(ctx)))
}

// promoteToVoter gives a new learner a vote once it has caught up, or else removes it. addedAt is the index of the
// entry that added the learner; Raft refuses either step if the membership has changed since.
func (e *Engine) promoteToVoter(ctx context.Context, raftNode *raft.Raft, address peers.Address, addedAt uint64,
) *pb.ChangeResponse {
	const isObserver = false
	if err := e.waitCaughtUp(ctx, raftNode, address, isObserver); err != nil {
		e.removeLearner(raftNode, address, addedAt)
		return changeFailed(err, "")
	}
	id := raft.ServerID(address.NodeID)
	_, response := e.waitCommitted(ctx, raftNode.AddVoter(id, address.Encode(), addedAt, timeLeft(ctx)))
	return response
}

// promoteToObserver makes a new learner an observer once it has caught up, or else removes it. The caller holds
// confChangeMu, which is released during the wait: the snapshot may take hours, in which a voter may need replacing.
func (e *Engine) promoteToObserver(ctx context.Context, raftNode *raft.Raft, address peers.Address) *pb.ChangeResponse {
	const isObserver = true
	e.confChangeMu.Unlock()
	catchUpErr := e.waitCaughtUp(ctx, raftNode, address, isObserver)
	e.confChangeMu.Lock()

	current, _ := findServer(e.servers(), address.NodeID)
	isUnchanged := current.Address == address.Encode()
	isDoneByIdenticalRequest := catchUpErr == nil && current.Address == address.EncodeObserver()
	if current.Suffrage == raft.Voter || !(isUnchanged || isDoneByIdenticalRequest) {
		return changeFailed(unavailable("another request has added or removed %s meanwhile", address.NodeID), "")
	}
	if catchUpErr != nil {
		e.removeLearner(raftNode, address, anyConfiguration)
		return changeFailed(catchUpErr, "")
	}
	id := raft.ServerID(address.NodeID)
	// Observers are non-voters with a marker in their address, so adding the learner again changes its role.
	future := raftNode.AddNonvoter(id, address.EncodeObserver(), anyConfiguration, timeLeft(ctx))
	_, response := e.waitCommitted(ctx, future)
	return response
}

// removeLearner tries to remove a learner that did not catch up, if the membership is still that of the given index.
func (e *Engine) removeLearner(raftNode *raft.Raft, address peers.Address, configurationIndex uint64) {
	// The request's deadline may have passed, so the removal gets its own timeout.
	ctx, cancel := context.WithTimeout(e.ctx, config.Milliseconds(e.config.PeerTimeoutMS))
	defer cancel()
	e.waitCommitted(ctx, raftNode.RemoveServer(raft.ServerID(address.NodeID), configurationIndex, timeLeft(ctx)))
}

// setRole handles a request to add a node that is already a voter or an observer (a permanent member without a vote).
// If the request has one of that member's addresses, the member gets the requested role.
func (e *Engine) setRole(ctx context.Context, raftNode *raft.Raft, requested peers.Address, member raft.Server,
	wantsObserver bool,
) *pb.ChangeResponse {
	stored, err := peers.Decode(member.Address)
	// An address in cluster.members takes precedence over the one that is stored in the Raft membership.
	effective := stored
	effective.HostPort = cmp.Or(e.config.Members[stored.NodeID], stored.HostPort)
	isOwnAddress := member.ID == e.me && requested.HostPort == e.config.Advertise
	isSameAddress := requested.HostPort == effective.HostPort || requested.HostPort == stored.HostPort || isOwnAddress
	if err != nil || !isSameAddress {
		return changeFailed(fmt.Errorf("%s is a member already, at %s; give the new member another id, "+
			"or remove %s first", requested.NodeID, effective.HostPort, requested.NodeID), memberExists)
	}

	isVoter := member.Suffrage == raft.Voter
	if isVoter && wantsObserver {
		return e.demote(ctx, raftNode, stored)
	}
	response := e.checkMemberIdentity(ctx, effective)
	needsPromotion := !isVoter && !wantsObserver
	if !needsPromotion || response.GetOutcome() != pb.Outcome_OUTCOME_DONE {
		return response
	}
	if err := e.waitCaughtUp(ctx, raftNode, stored, wantsObserver); err != nil {
		return changeFailed(err, "")
	}
	_, response = e.waitCommitted(ctx, raftNode.AddVoter(member.ID, stored.Encode(), anyConfiguration, timeLeft(ctx)))
	return response
}

// demote makes a voter an observer, even one that is unreachable. The first step changes only its address, so it is a
// voter until it is an observer.
func (e *Engine) demote(ctx context.Context, raftNode *raft.Raft, address peers.Address) *pb.ChangeResponse {
	if len(voters(raftNode)) == 1 {
		return changeFailed(errors.New("the last voter cannot become an observer; promote another member first"), lastMember)
	}
	id := raft.ServerID(address.NodeID)
	future := raftNode.AddNonvoter(id, address.EncodeObserver(), anyConfiguration, timeLeft(ctx))
	markedAt, response := e.waitCommitted(ctx, future)
	if response.GetOutcome() == pb.Outcome_OUTCOME_DONE {
		_, response = e.waitCommitted(ctx, raftNode.DemoteVoter(id, markedAt, timeLeft(ctx)))
	}
	return response
}

// checkMemberIdentity checks that a member responds at its address, and still has the data directory that it joined
// with.
func (e *Engine) checkMemberIdentity(ctx context.Context, at peers.Address) *pb.ChangeResponse {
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

// waitCaughtUp waits until a new member has nearly caught up with the leader, because writes may wait for it once it
// votes. In each round, the member must store and apply what was committed when the round began. A future voter must
// finish a round within catchUpRound. No write waits for an observer, so one round of any length is enough.
func (e *Engine) waitCaughtUp(ctx context.Context, raftNode *raft.Raft, address peers.Address, isObserver bool) error {
	target := raftNode.CommitIndex()
	term := raftNode.CurrentTerm()
	roundBegan := time.Now()
	progress := catchUpProgress{address: address, heardAt: time.Now(), reason: "its progress is unknown"}
	for {
		if raftNode.State() != raft.Leader || raftNode.CurrentTerm() != term {
			return unavailable("%s is no longer the leader; retry", e.config.NodeID)
		}
		if _, isMember := findServer(e.servers(), address.NodeID); !isMember {
			return unavailable("%s was removed while it was catching up", address.NodeID)
		}
		hasReachedTarget, err := e.probeCatchUp(ctx, &progress, target)
		if err != nil {
			return err
		}
		if hasReachedTarget {
			if isObserver || time.Since(roundBegan) <= catchUpRound {
				return nil
			}
			target = raftNode.CommitIndex()
			roundBegan = time.Now()
			continue
		}
		select {
		case <-ctx.Done():
			return unavailable("%s at %s did not catch up in time: %s", address.NodeID, address.HostPort, progress.reason)
		case <-time.After(catchUpPollInterval(time.Since(roundBegan))):
		}
	}
}

// catchUpPollInterval returns the time between two probes. It grows with the round, as a snapshot may take hours.
func catchUpPollInterval(roundDuration time.Duration) time.Duration {
	return max(pollInterval, min(roundDuration/10, catchUpRound/4))
}

// catchUpProgress is what the leader knows about a member that is catching up.
type catchUpProgress struct {
	address peers.Address
	heardAt time.Time // time of the member's last sign of life
	reason  string    // why the member has not caught up yet
}

// probeCatchUp probes a member once, updates progress, and reports whether the member has stored and applied the log up
// to target. An error means that further waiting is useless.
func (e *Engine) probeCatchUp(ctx context.Context, progress *catchUpProgress, target uint64) (bool, error) {
	// On a slow link, the probe may wait behind the snapshot for longer than the usual timeout.
	response, err := e.probeWithin(ctx, progress.address, e.learnerSilenceMax)
	if err != nil {
		progress.reason = status.Convert(err).Message()
		return false, e.checkSilentLearner(ctx, progress)
	}
	progress.heardAt = time.Now()
	// After a snapshot, the member's store may be ahead of its log, so both must reach the target.
	reached := min(response.GetAppliedIndex(), e.matchIndex(response))
	if reached < target {
		progress.reason = fmt.Sprintf("it has applied entries up to index %d of %d", reached, target)
		return false, nil
	}
	return true, nil
}

// checkSilentLearner returns an error if the leader should give up on a catching-up member whose probe has failed.
// The wait must not be endless, because the wait for a voter blocks all other membership changes.
func (e *Engine) checkSilentLearner(ctx context.Context, progress *catchUpProgress) error {
	address := progress.address
	if _, err := e.mux.QueryBootstrap(ctx, address); errors.Is(err, peers.ErrRefused) {
		// A refusal means that another node is at that address now.
		return unreachable(address, err)
	}
	if e.isReceiving(address.NodeID) {
		// Behind a very long queue every probe times out, and only the flow of the snapshot is a sign of life.
		progress.heardAt = time.Now()
		return nil
	}
	if time.Since(progress.heardAt) >= e.learnerSilenceMax {
		return unavailable("%s at %s stopped responding while it was catching up: %s",
			address.NodeID, address.HostPort, progress.reason)
	}
	return nil
}

// transfer transfers leadership to the member nodeID, or to anyMember. While this member remains leader, it returns a
// response. Once this member has lost leadership, which includes a successful transfer, it returns errNotLeader: the
// successor, if there is one, may not be the requested member.
func (e *Engine) transfer(ctx context.Context, raftNode *raft.Raft, nodeID string) (*pb.ChangeResponse, error) {
	hasTarget := nodeID != anyMember
	candidates := slices.DeleteFunc(voters(raftNode), func(voter raft.Server) bool {
		return voter.ID == e.me || (hasTarget && string(voter.ID) != nodeID)
	})
	switch {
	case nodeID == e.config.NodeID:
		return changeDone(), nil
	case len(candidates) == 0 && hasTarget:
		return changeFailed(fmt.Errorf("cannot transfer leadership to %s: it is not a voting member", nodeID),
			noSuchMember), nil
	case len(candidates) == 0:
		return changeFailed(errors.New("cannot transfer leadership: there is no other voting member"), lastMember), nil
	}
	if hasTarget {
		// Writes are held back once e.transferring is set, so the target catches up before that.
		err := e.waitForTransferee(ctx, raftNode, candidates[0], raftNode.LastIndex())
		if errors.Is(err, errNotLeader) {
			return nil, err
		}
		if err != nil {
			return e.transferTimedOut(nodeID, err), nil
		}
	}
	if !e.transferring.CompareAndSwap(false, true) {
		return changeFailed(unavailable("a leadership transfer is already in progress; retry"), ""), nil
	}
	defer e.transferring.Store(false)
	ctx, cancel := context.WithTimeout(ctx, transferTimeout)
	defer cancel()
	e.sortByProgress(candidates)
	return e.transferToCandidates(ctx, raftNode, candidates, nodeID)
}

// transferToCandidates offers leadership to the candidates in turn, as the first may be suspended or decline. It
// returns errNotLeader once this member no longer leads, or a response with the failure when ctx ends. nodeID is the
// member that the client has asked for, or anyMember.
func (e *Engine) transferToCandidates(ctx context.Context, raftNode *raft.Raft, candidates []raft.Server, nodeID string,
) (*pb.ChangeResponse, error) {
	reason := errors.New("the deadline passed before the first attempt")
	mayHaveReachedAnyone := false
	for attempt := 0; ctx.Err() == nil; attempt++ {
		nextAttempt := time.After(changeRetryInterval)
		isRushedRetry := attempt > 0 && timeLeft(ctx) < time.Second
		mayHaveReached, err := e.transferTo(ctx, raftNode, candidates[attempt%len(candidates)])
		switch {
		case raftNode.State() != raft.Leader:
			return nil, e.notLeaderError()
		case errors.Is(err, peers.ErrMustNotLead) && nodeID != anyMember:
			return changeFailed(unavailable("%s declines leadership: %v", nodeID, peers.ErrMustNotLead), ""), nil
		case isRushedRetry && errors.Is(err, errNoResponse):
			// A healthy but distant member may have had too little time to respond, so the earlier reason is kept.
		case err != nil:
			reason = err
		}
		mayHaveReachedAnyone = mayHaveReachedAnyone || mayHaveReached
		select {
		case <-ctx.Done():
		case <-nextAttempt:
		}
	}
	response := e.transferTimedOut(nodeID, reason)
	if mayHaveReachedAnyone {
		// A suspended member that has the request may still take over when it resumes.
		return changeUnknown(response.GetReason()), nil
	}
	return response, nil
}

func (e *Engine) transferTimedOut(nodeID string, reason error) *pb.ChangeResponse {
	return changeFailed(unavailable("%s did not take over in time (%v); %s is still the leader",
		cmp.Or(nodeID, "the other members"), reason, e.config.NodeID), "")
}

// transferTo makes one attempt to transfer leadership to a member, once that member responds and has the whole log.
// mayHaveReached reports whether the member may have received the request, and so may take over despite an error.
func (e *Engine) transferTo(ctx context.Context, raftNode *raft.Raft, server raft.Server,
) (mayHaveReached bool, err error) {
	catchUpCtx, cancel := context.WithTimeout(ctx, transfereeWait(e.config.TransfereeTimeout(), timeLeft(ctx)))
	defer cancel()
	// The probe checks only committed entries. Newer ones may not be synced yet, which would cost a second probe.
	if err := e.waitForTransferee(catchUpCtx, raftNode, server, raftNode.CommitIndex()); err != nil {
		return false, err
	}
	running, err := e.requireRunning()
	if err != nil {
		return false, err
	}
	// An attempt that starts before the member has acknowledged the whole log can block Raft for good.
	if err := e.waitAcknowledged(catchUpCtx, running, server.ID); err != nil {
		return false, err
	}
	result := make(chan error, 1)
	go func() { result <- e.attemptTransfer(running, server) }()
	select {
	case <-ctx.Done():
		return true, fmt.Errorf("%s did not respond to the leadership transfer", server.ID)
	case err = <-result:
	}
	if err == nil {
		return true, nil
	}
	// The member's refusal crosses the network as text, so errors.Is would not find it.
	if strings.Contains(err.Error(), peers.ErrMustNotLead.Error()) {
		return false, peers.ErrMustNotLead
	}
	wasNeverSent := errors.Is(err, raft.ErrLeadershipTransferInProgress) || errors.Is(err, raft.ErrEnqueueTimeout)
	return !wasNeverSent, err
}

// transfereeWait returns how long to wait for one candidate: long enough for a distant candidate, but leaving time for
// others if it is suspended.
func transfereeWait(timeout, remaining time.Duration) time.Duration {
	return max(transfereeWaitMin, min(timeout, remaining/2))
}

// waitForTransferee polls the intended next leader until its log matches this member's log up to index last. It returns
// errNotLeader if this member loses leadership. When ctx ends, it returns the latest reason for waiting.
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
			return e.notLeaderError()
		case err == nil && e.matchIndex(response) >= last:
			return nil
		case err == nil:
			reason = fmt.Errorf("%s is behind: its log ends at index %d of %d", server.ID, e.matchIndex(response), last)
		case ctx.Err() == nil:
			// A probe that ctx cut short says nothing about the member, so only other failures replace the reason.
			reason = fmt.Errorf("%s %w: %s", server.ID, errNoResponse, status.Convert(err).Message())
		}
		select {
		case <-ctx.Done():
			return reason
		case <-time.After(pollInterval):
		}
	}
}

func findServer(servers []raft.Server, nodeID string) (raft.Server, bool) {
	for _, server := range servers {
		if string(server.ID) == nodeID {
			return server, true
		}
	}
	return raft.Server{}, false
}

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
	changeAgain = 100 * time.Millisecond
	// newcomerWait limits the wait for a new member that is still starting; its address may also be wrong.
	newcomerWait = 10 * time.Second
	// handOverWithin limits one attempt to transfer leadership. Nothing is written meanwhile.
	handOverWithin = 5 * time.Second
	// One of several candidates has at least keepUpMin to catch up.
	keepUpMin = 150 * time.Millisecond
	// catchUpRound: a new member has caught up once it receives all its missing entries within this time.
	catchUpRound = time.Second
)

// errMoved: another member leads now or soon, so retry there. Nothing was done here, except perhaps a transfer.
var errMoved = errors.New("leads no more")

// Change changes the members or the leader. Any member accepts the request; the leader carries it out.
func (e *Engine) Change(ctx context.Context, request *pb.ChangeRequest) *pb.ChangeResponse {
	ctx, cancel := within(ctx, request.GetTimeoutMs())
	defer cancel()
	_, isTransfer := request.GetChange().(*pb.ChangeRequest_Transfer)
	isOpen := false // leadership moved, perhaps to the requested member
	for {
		answer, err := e.changeOnce(ctx, request)
		isOpen = isOpen || isTransfer && errors.Is(err, errMoved)
		switch {
		case err == nil && isOpen && answer.GetOutcome() == pb.Outcome_OUTCOME_NOT_APPLIED && answer.GetCode() == "":
			return maybeChanged(answer.GetReason())
		case err == nil:
			return answer
		}
		select {
		case <-ctx.Done():
			if isOpen {
				return maybeChanged(err.Error())
			}
			return notChanged(err, "")
		case <-time.After(changeAgain): // this member may not know the new leader yet
		}
	}
}

// changeOnce sends the change to the current leader. After an error, such as errMoved, the caller may try again.
func (e *Engine) changeOnce(ctx context.Context, request *pb.ChangeRequest) (*pb.ChangeResponse, error) {
	_, found, err := e.leader(ctx)
	switch {
	case err != nil:
		return notChanged(err, ""), nil
	case found.mine:
		return e.lead(ctx, request)
	}
	return e.askChange(ctx, found.address, request)
}

// askChange forwards a change to the leader; its errors are like those of changeOnce.
func (e *Engine) askChange(ctx context.Context, leader peers.Address, request *pb.ChangeRequest,
) (*pb.ChangeResponse, error) {
	peer, err := e.reach(ctx, leader)
	if err != nil {
		return nil, err
	}
	// A leader that transfers leadership responds after it was replaced.
	ctx, cancel := e.untilReplaced(ctx, leader, config.Milliseconds(e.config.PeerTimeoutMS))
	defer cancel()
	answer, err := peer.Change(ctx, &pb.ChangeRequest{
		Change: request.GetChange(), TimeoutMs: uint64(left(ctx).Milliseconds()),
	})
	switch {
	case err != nil:
		return maybeChanged("the leader, " + leader.NodeID + ", did not answer"), nil
	case answer.GetMoved():
		return nil, fmt.Errorf("%s %w", leader.NodeID, errMoved)
	}
	return answer.GetResponse(), nil
}

func done() *pb.ChangeResponse { return &pb.ChangeResponse{Outcome: pb.Outcome_OUTCOME_DONE} }

func notChanged(err error, code string) *pb.ChangeResponse {
	return &pb.ChangeResponse{Outcome: pb.Outcome_OUTCOME_NOT_APPLIED, Reason: err.Error(), Code: code}
}

func maybeChanged(reason string) *pb.ChangeResponse {
	return &pb.ChangeResponse{
		Outcome: pb.Outcome_OUTCOME_UNKNOWN, Reason: reason + "; see the members for what became of it",
	}
}

// lead carries out a change as the leader; its only error is errMoved.
func (e *Engine) lead(ctx context.Context, request *pb.ChangeRequest) (*pb.ChangeResponse, error) {
	running, err := e.now()
	if err != nil {
		return notChanged(err, ""), nil
	}
	raftNode := running.raft
	if raftNode.State() != raft.Leader {
		return nil, fmt.Errorf("%s %w", e.config.NodeID, errMoved)
	}
	if change, ok := request.GetChange().(*pb.ChangeRequest_Transfer); ok {
		answer, err := e.transfer(ctx, raftNode, change.Transfer)
		if err == nil || change.Transfer != "" {
			return answer, err
		}
		switch _, next, err := e.leader(ctx); { // this node may have lost leadership without a successor
		case err != nil:
			return maybeChanged(err.Error()), nil
		case next.mine:
			return notChanged(unavailable("%s leads again", e.config.NodeID), ""), nil
		}
		return done(), nil
	}
	isDemoted := request.GetAdd().GetObserver() && request.GetAdd().GetNodeId() == e.config.NodeID
	if (isDemoted || request.GetRemove() == e.config.NodeID) && len(voters(raftNode)) > 1 {
		// A leader that is to lose its vote first transfers leadership, and its successor makes the change.
		answer, err := e.transfer(ctx, raftNode, "")
		if err != nil {
			return nil, err
		}
		return notChanged(unavailable("%s", answer.GetReason()), ""), nil
	}
	if member := request.GetAdd(); member != nil { // before the lock, so that other changes may proceed meanwhile
		switch err := e.awaitNewcomer(ctx, member); {
		case raftNode.State() != raft.Leader:
			return nil, fmt.Errorf("%s %w", e.config.NodeID, errMoved)
		case err != nil:
			return notChanged(err, ""), nil
		}
	}
	if !e.changing.TryLock() {
		return notChanged(unavailable("another change of the members is under way; retry when it is done"), ""), nil
	}
	defer e.changing.Unlock()
	defer e.changed.fire() // Raft does not report a new role
	if answer, err := e.settle(ctx, raftNode); answer != nil || err != nil {
		return answer, err
	}
	switch change := request.GetChange().(type) {
	case *pb.ChangeRequest_Add:
		return e.add(ctx, running, change.Add), nil
	case *pb.ChangeRequest_Remove:
		return e.remove(ctx, raftNode, change.Remove), nil
	}
	return notChanged(refused("a change of no kind"), "bad_request"), nil
}

// settle waits until the whole log is committed; otherwise the next leader might know other members. Its only error
// is errMoved.
func (e *Engine) settle(ctx context.Context, raftNode *raft.Raft) (*pb.ChangeResponse, error) {
	for last := raftNode.LastIndex(); raftNode.CommitIndex() < last; {
		if raftNode.State() != raft.Leader {
			return nil, fmt.Errorf("%s %w", e.config.NodeID, errMoved)
		}
		select {
		case <-ctx.Done():
			return notChanged(unavailable("an earlier change is not committed; retry"), ""), nil
		case <-time.After(readAgain):
		}
	}
	return nil, nil
}

func (e *Engine) remove(ctx context.Context, raftNode *raft.Raft, nodeID string) *pb.ChangeResponse {
	server, ok := find(e.servers(), nodeID)
	switch {
	case !ok:
		return notChanged(fmt.Errorf("%s is not a member; the members are %s", nodeID,
			shown(addresses(peers.Membership(e.servers()).GetMembers()))), noSuchMember)
	case server.Suffrage == raft.Voter && len(voters(raftNode)) == 1:
		return notChanged(errors.New("the last member with a vote cannot be removed"), lastMember)
	}
	_, answer := e.commit(ctx, raftNode.RemoveServer(server.ID, 0, left(ctx)))
	return answer
}

// commit waits for a change that Raft has accepted. It returns the change's index and the response.
func (e *Engine) commit(ctx context.Context, future raft.IndexFuture) (uint64, *pb.ChangeResponse) {
	committed := make(chan error, 1)
	go func() { committed <- future.Error() }()
	select {
	case <-ctx.Done():
		return 0, maybeChanged("the change was not confirmed in time")
	case <-e.ctx.Done():
		return 0, maybeChanged("the node is stopped")
	case err := <-committed:
		switch {
		case err == nil:
			return future.Index(), done()
		case errors.Is(err, raft.ErrLeadershipLost), errors.Is(err, raft.ErrRaftShutdown):
			return 0, maybeChanged("leadership was lost before the change was committed")
		}
		return 0, notChanged(unavailable("%v", err), "")
	}
}

// awaitNewcomer waits until a node that is to be added responds or refuses, or another member leads.
func (e *Engine) awaitNewcomer(ctx context.Context, member *pb.Member) error {
	address := peers.Address{HostPort: member.GetAddress(), NodeID: member.GetNodeId()}
	if known, ok := find(e.servers(), address.NodeID); ok && (known.Suffrage == raft.Voter || peers.IsObserver(known)) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, newcomerWait)
	defer cancel()
	ctx, stop := e.untilReplaced(ctx, peers.Address{NodeID: e.config.NodeID}, 0)
	defer stop()
	var reason error
	for {
		_, err := e.port.Stand(ctx, address)
		if err == nil {
			return nil
		}
		if reason == nil || ctx.Err() == nil { // an interrupted attempt has a less useful error
			reason = err
		}
		if !errors.Is(err, peers.ErrRefused) {
			select {
			case <-time.After(changeAgain):
				continue
			case <-ctx.Done():
			}
		}
		return notReached(address, reason)
	}
}

func notReached(address peers.Address, reason error) error {
	return unavailable("%s at %s does not answer: %v", address.NodeID, address.HostPort, reason)
}

// add adds a member as a learner, and gives it its role once it has caught up. It also changes a member's role.
func (e *Engine) add(ctx context.Context, running *running, member *pb.Member) *pb.ChangeResponse {
	address := peers.Address{HostPort: member.GetAddress(), NodeID: member.GetNodeId()}
	known, isKnown := find(e.servers(), address.NodeID)
	if isKnown && (known.Suffrage == raft.Voter || peers.IsObserver(known)) {
		return e.setRole(ctx, running.raft, address, known, member.GetObserver())
	}
	stand, err := e.port.Stand(ctx, address)
	if err != nil {
		return notChanged(notReached(address, err), "")
	}
	address.DirectoryID = stand.GetDirectoryId()
	if configured := cmp.Or(e.config.Members[address.NodeID], address.HostPort); configured != address.HostPort {
		there, err := e.port.Stand(ctx, peers.Address{HostPort: configured, NodeID: address.NodeID})
		if err != nil || there.GetDirectoryId() != address.DirectoryID {
			return notChanged(fmt.Errorf("the leader's cluster.members has %s at %s, where the newcomer does not answer; "+
				"give the newcomer another id, or correct cluster.members on every node", address.NodeID, configured), memberExists)
		}
	}
	// The first entries of an epoch may be in no log, so a new member must begin with a snapshot.
	if err := e.trimTo(ctx, running, 1); err != nil {
		return notChanged(unavailable("the log cannot be let go: %v", err), "")
	}
	if err := moveBase(ctx, running); err != nil {
		e.logger.Info("the newcomer gets more of the log than it needs", "reason", err.Error())
	}
	fed, answer := e.commit(ctx, running.raft.AddNonvoter(raft.ServerID(address.NodeID), address.Encode(), 0, left(ctx)))
	if answer.GetOutcome() != pb.Outcome_OUTCOME_DONE {
		return answer
	}
	if member.GetObserver() { // its snapshot may take hours, in which a voter may have to be replaced
		e.changing.Unlock()
		err = e.caughtUp(ctx, running.raft, address, true)
		e.changing.Lock()
		fed = 0 // other changes may have come since
		now, _ := find(e.servers(), address.NodeID)
		isRepeat := err == nil && now.Address == address.EncodeObserver() // an identical request came first
		if now.Suffrage == raft.Voter || now.Address != address.Encode() && !isRepeat {
			return notChanged(unavailable("another request has added or removed %s meanwhile", address.NodeID), "")
		}
	} else {
		err = e.caughtUp(ctx, running.raft, address, false)
	}
	if err != nil {
		// The caller's deadline may have passed, so the removal gets its own timeout.
		again, cancel := context.WithTimeout(e.ctx, time.Duration(e.config.PeerTimeoutMS)*time.Millisecond)
		defer cancel()
		e.commit(again, running.raft.RemoveServer(raft.ServerID(address.NodeID), fed, left(again)))
		return notChanged(err, "")
	}
	if id := raft.ServerID(address.NodeID); member.GetObserver() {
		_, answer = e.commit(ctx, running.raft.AddNonvoter(id, address.EncodeObserver(), fed, left(ctx)))
	} else {
		_, answer = e.commit(ctx, running.raft.AddVoter(id, address.Encode(), fed, left(ctx)))
	}
	return answer
}

// setRole accepts adding a member again if it is the same node at the same address, and gives it that role.
func (e *Engine) setRole(ctx context.Context, raftNode *raft.Raft, asked peers.Address, known raft.Server, observes bool,
) *pb.ChangeResponse {
	stored, err := peers.Decode(known.Address)
	at := stored
	at.HostPort = cmp.Or(e.config.Members[at.NodeID], stored.HostPort)
	isOwn := known.ID == e.me && asked.HostPort == e.config.Advertise
	if err != nil || asked.HostPort != at.HostPort && asked.HostPort != stored.HostPort && !isOwn {
		return notChanged(fmt.Errorf("%s is a member already, at %s; give the newcomer another id, or remove %s first",
			asked.NodeID, at.HostPort, asked.NodeID), memberExists)
	}
	votes := known.Suffrage == raft.Voter
	if votes && observes {
		return e.demote(ctx, raftNode, stored)
	}
	answer := e.checkMember(ctx, at)
	if votes || observes || answer.GetOutcome() != pb.Outcome_OUTCOME_DONE {
		return answer
	}
	if err := e.caughtUp(ctx, raftNode, stored, false); err != nil {
		return notChanged(err, "")
	}
	_, answer = e.commit(ctx, raftNode.AddVoter(known.ID, stored.Encode(), 0, left(ctx)))
	return answer
}

// demote makes a voter an observer, even one that is unreachable. The first step changes only its address, so it is a
// voter until it is an observer.
func (e *Engine) demote(ctx context.Context, raftNode *raft.Raft, address peers.Address) *pb.ChangeResponse {
	if len(voters(raftNode)) == 1 {
		return notChanged(errors.New("the last voter cannot become an observer; promote another member first"), lastMember)
	}
	id := raft.ServerID(address.NodeID)
	marked, answer := e.commit(ctx, raftNode.AddNonvoter(id, address.EncodeObserver(), 0, left(ctx)))
	if answer.GetOutcome() == pb.Outcome_OUTCOME_DONE {
		_, answer = e.commit(ctx, raftNode.DemoteVoter(id, marked, left(ctx)))
	}
	return answer
}

// checkMember accepts a member whose own data directory responds at its address.
func (e *Engine) checkMember(ctx context.Context, at peers.Address) *pb.ChangeResponse {
	if at.NodeID == e.config.NodeID {
		return done()
	}
	stand, err := e.port.Stand(ctx, at)
	if err != nil {
		return notChanged(unavailable("%s is a member already, but not reached: %v", at.NodeID, err), "")
	}
	if at.DirectoryID != "" && stand.GetDirectoryId() != at.DirectoryID {
		return notChanged(peers.Replacement(at.NodeID), memberExists)
	}
	return done()
}

// caughtUp waits until a new member has stored and applied what is committed, and then what was committed meanwhile,
// until its lag is small: writes may wait for it once it votes. Its store may be ahead of its log, so both count. No
// write waits for an observer, so one round is enough.
func (e *Engine) caughtUp(ctx context.Context, raftNode *raft.Raft, address peers.Address, observes bool) error {
	target, term, began := raftNode.CommitIndex(), raftNode.CurrentTerm(), time.Now()
	reason := "it was not asked"
	for {
		if raftNode.State() != raft.Leader || raftNode.CurrentTerm() != term {
			return unavailable("%s leads no more; send it again", e.config.NodeID)
		}
		if _, isKnown := find(e.servers(), address.NodeID); !isKnown {
			return unavailable("%s was removed", address.NodeID)
		}
		found, err := e.probe(ctx, address)
		switch has := min(found.GetAppliedIndex(), e.match(found)); {
		case err != nil:
			if _, err := e.port.Stand(ctx, address); errors.Is(err, peers.ErrRefused) { // another node is there now
				return notReached(address, err)
			}
			reason = err.Error()
		case has < target:
			reason = fmt.Sprintf("it has applied %d of %d", has, target)
		case observes || time.Since(began) <= catchUpRound:
			return nil
		default:
			target, began = raftNode.CommitIndex(), time.Now()
			continue
		}
		select {
		case <-ctx.Done():
			return unavailable("%s at %s did not catch up in time: %s", address.NodeID, address.HostPort, reason)
		case <-time.After(max(readAgain, min(time.Since(began)/10, catchUpRound/4))): // a snapshot may take hours
		}
	}
}

// transfer transfers leadership to a member, or to any member if nodeID is empty. errMoved means that this node is no
// longer the leader; its successor, if there is one, may not be the requested member.
func (e *Engine) transfer(ctx context.Context, raftNode *raft.Raft, nodeID string) (*pb.ChangeResponse, error) {
	asked := slices.DeleteFunc(voters(raftNode), func(s raft.Server) bool {
		return s.ID == e.me || nodeID != "" && string(s.ID) != nodeID
	})
	switch {
	case nodeID == e.config.NodeID:
		return done(), nil
	case len(asked) == 0 && nodeID != "":
		return notChanged(fmt.Errorf("%s is not a member that could lead", nodeID), noSuchMember), nil
	case len(asked) == 0:
		return notChanged(errors.New("there is no other member to lead"), lastMember), nil
	}
	if nodeID != "" { // writes continue during this wait
		switch err := e.keepsUp(ctx, raftNode, asked[0]); {
		case errors.Is(err, errMoved):
			return nil, err
		case err != nil:
			return e.notTaken(nodeID, err), nil
		}
	}
	if !e.handingOver.CompareAndSwap(false, true) {
		return notChanged(unavailable("leadership is being handed over already; retry"), ""), nil
	}
	defer e.handingOver.Store(false)
	ctx, cancel := context.WithTimeout(ctx, handOverWithin)
	defer cancel()
	e.bestFirst(asked)
	reason, isTold := errors.New("there was no time"), false
	for try := 0; ctx.Err() == nil; try++ { // the first candidate may be suspended, or must not lead
		told, err := e.handTo(ctx, raftNode, asked[try%len(asked)])
		switch {
		case raftNode.State() != raft.Leader:
			return nil, fmt.Errorf("%s %w", e.config.NodeID, errMoved)
		case errors.Is(err, peers.ErrMustNotLead) && nodeID != "":
			return notChanged(unavailable("%s declines: %v", nodeID, peers.ErrMustNotLead), ""), nil
		case err != nil:
			reason = err
		}
		isTold = isTold || told
		select {
		case <-ctx.Done():
		case <-time.After(changeAgain):
		}
	}
	answer := e.notTaken(nodeID, reason)
	if isTold { // a suspended member may still take over when it resumes
		return maybeChanged(answer.GetReason()), nil
	}
	return answer, nil
}

func (e *Engine) notTaken(nodeID string, reason error) *pb.ChangeResponse {
	return notChanged(unavailable("%s did not take over in time (%v); %s goes on", orElse(nodeID, "the other members"),
		reason, e.config.NodeID), "")
}

// handTo transfers leadership to a member that has the whole log. Raft accepts no writes while it waits for that
// member, but only its first attempt has a timeout: a second one to a member that accepts no entries would wait
// forever. So this checks first that it has them. told reports whether the member may have received the request.
func (e *Engine) handTo(ctx context.Context, raftNode *raft.Raft, server raft.Server) (told bool, err error) {
	soon, cancel := context.WithTimeout(ctx, keepUpWait(config.Milliseconds(e.config.ElectionTimeoutMS), left(ctx)))
	defer cancel()
	if err := e.keepsUp(soon, raftNode, server); err != nil {
		return false, err
	}
	future := raftNode.LeadershipTransferToServer(server.ID, server.Address)
	handed := make(chan error, 1)
	go func() { handed <- future.Error() }()
	select {
	case <-ctx.Done():
		return true, fmt.Errorf("%s had not answered", server.ID)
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

// keepUpWait is long enough for a distant candidate, and leaves time for others if it is suspended.
func keepUpWait(election, remaining time.Duration) time.Duration {
	return max(keepUpMin, min(election/2, remaining/3))
}

// keepsUp waits until a member has the log as it is now; errMoved if this node is no longer the leader.
func (e *Engine) keepsUp(ctx context.Context, raftNode *raft.Raft, server raft.Server) error {
	address, err := peers.Decode(server.Address)
	if err != nil {
		return err
	}
	last := raftNode.LastIndex()
	reason := fmt.Errorf("%s does not answer", server.ID)
	for {
		said, err := e.probe(ctx, address)
		switch {
		case raftNode.State() != raft.Leader:
			return fmt.Errorf("%s %w", e.config.NodeID, errMoved)
		case err == nil && e.match(said) >= last:
			return nil
		case err == nil:
			reason = fmt.Errorf("%s has entries up to %d of %d", server.ID, e.match(said), last)
		case ctx.Err() == nil: // otherwise there was no time to query the member
			reason = fmt.Errorf("%s does not answer: %s", server.ID, status.Convert(err).Message())
		}
		select {
		case <-ctx.Done():
			return reason
		case <-time.After(readAgain):
		}
	}
}

func orElse(text, otherwise string) string {
	if text == "" {
		return otherwise
	}
	return text
}

func find(servers []raft.Server, nodeID string) (raft.Server, bool) {
	for _, server := range servers {
		if string(server.ID) == nodeID {
			return server, true
		}
	}
	return raft.Server{}, false
}

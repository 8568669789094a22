package peers

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
)

const (
	// pipelineRTT is the round trip from which a member is sent entries before it has acknowledged earlier ones. A
	// nearer one gains more from larger batches.
	pipelineRTT = 3 * time.Millisecond
	// inFlightMax limits the unacknowledged messages of a pipeline.
	inFlightMax = 32
	// pipedBytesMax is the size that the slowest link transfers within the default timeout.
	pipedBytesMax = 2 * slowestBytesPerSecond
	// pipelineCooldown is the time between two pipelines to a member, as each closes its connection when it ends.
	pipelineCooldown = time.Second
	// observerBatchDelay is the longest that entries gather for a member without a vote. No commit waits for it, and
	// fewer messages cost the leader less.
	observerBatchDelay = 20 * time.Millisecond
)

// pipeline sends entries and commit indexes to a distant member that keeps up. A failure or a backlog closes it, and
// Raft then continues from the last response, one message at a time.
//
// The library's own pipeline waits forever if it is full when a response fails (hashicorp/raft issue 612). Here it is
// never full, and each wait for capacity ends with the pipeline.
type pipeline struct {
	transport    *Transport
	id           raft.ServerID
	target       raft.ServerAddress
	inner        raft.AppendPipeline
	ctx          context.Context
	cancel       context.CancelFunc
	closed       chan struct{} // closed when Raft takes no more responses
	responses    chan raft.AppendFuture
	committed    chan struct{} // signalled when the commit index may have grown
	responded    chan struct{} // signalled when inFlight has fallen
	inFlight     atomic.Int32
	storeLatency atomic.Int64 // nanoseconds that the member usually needs to store a message

	sending sync.Mutex
	sent    raft.AppendEntriesRequest // the newest message, as in progress.acked
}

// AppendEntriesPipeline opens a pipeline to a distant member, and declines for a near one or soon after the last
// pipeline. Raft calls it after each message that a member accepts.
func (t *Transport) AppendEntriesPipeline(id raft.ServerID, target raft.ServerAddress) (raft.AppendPipeline, error) {
	t.mu.Lock()
	member := t.progress[id]
	wanted := member != nil && member.rtt >= pipelineRTT && time.Since(member.pipedAt) > pipelineCooldown
	t.mu.Unlock()
	if !wanted {
		return nil, raft.ErrPipelineReplicationNotSupported
	}
	inner, err := t.NetworkTransport.AppendEntriesPipeline(id, target)
	if err != nil {
		return nil, err
	}
	p := &pipeline{
		transport: t, id: id, target: target, inner: inner, closed: make(chan struct{}),
		responses: make(chan raft.AppendFuture), committed: make(chan struct{}, 1), responded: make(chan struct{}, 1),
	}
	p.ctx, p.cancel = context.WithCancel(t.ctx)
	t.mu.Lock()
	defer t.mu.Unlock()
	member.pipeline, p.sent = p, member.acked
	notify(p.committed)
	go p.receive()
	go p.notifyCommits()
	return p, nil
}

// Consumer returns the responses. The last one is a refusal, which makes Raft close the pipeline.
func (p *pipeline) Consumer() <-chan raft.AppendFuture { return p.responses }

// Close drops the messages in flight.
func (p *pipeline) Close() error {
	t := p.transport
	t.mu.Lock()
	if member := t.progress[p.id]; member.pipeline == p {
		member.pipeline, member.pipedAt = nil, time.Now()
	}
	t.mu.Unlock()
	p.cancel()
	close(p.closed)
	return p.inner.Close()
}

// AppendEntries sends a message, and returns when the next one is due. sendAlone waits for the member's response, and
// sendPipelined does not. Raft reads all responses from Consumer, so there is no result.
func (p *pipeline) AppendEntries(request *raft.AppendEntriesRequest, _ *raft.AppendEntriesResponse,
) (raft.AppendFuture, error) {
	switch {
	case hasBacklog(request) || p.isMemberNear():
		// Large batches serve such a member better, so the pipeline ends and Raft sends one message at a time.
		p.sendAlone(request)
		p.cancel()
	case mustSendAlone(request):
		p.sendAlone(request)
	case len(request.Entries) > 0:
		p.waitInFlightBelow(inFlightMax, nil)
		p.sendPipelined(request)
		p.waitForNextBatch()
	case p.inFlight.Load() > 0:
		// An empty message adds nothing to those in flight, and is dropped. The short wait prevents a busy loop during
		// a leadership transfer, when Raft resends without backoff.
		p.waitInFlightBelow(1, time.After(time.Millisecond))
	case p.transport.isRedundant(p.id, request):
		// On this path the transport responds at once, without contacting the member.
		p.sendAlone(request)
	default:
		// This empty message is needed, but new entries must not wait for its response.
		p.sendPipelined(request)
	}
	return nil, nil
}

// hasBacklog reports whether more entries are waiting than one message holds. In a pipeline, Raft would not send the
// rest at once.
func hasBacklog(request *raft.AppendEntriesRequest) bool {
	count := len(request.Entries)
	// The slice's capacity is Raft's limit for one batch.
	isFullBatch := count > 0 && count == cap(request.Entries)
	return isFullBatch || len(limitSize(request.Entries)) < count
}

// isMemberNear reports whether the member's round-trip time has fallen well below that at which a pipeline is opened.
func (p *pipeline) isMemberNear() bool { return p.transport.rtt(p.id) < pipelineRTT/2 }

// sendPipelined sends a message without waiting for its response.
func (p *pipeline) sendPipelined(request *raft.AppendEntriesRequest) {
	p.sending.Lock()
	p.send(request)
	p.sending.Unlock()
}

// waitForNextBatch pauses after a message, so that new entries gather into one batch on the leader.
func (p *pipeline) waitForNextBatch() {
	// The member syncs each message, so messages that follow faster than its disk would only queue up there.
	p.waitInFlightBelow(1, time.After(time.Duration(p.storeLatency.Load())*3/2))
	if !p.transport.raftState.Load().IsVoter(p.id) {
		// No commit waits for this member. The count is never below 0, so responses do not shorten this pause.
		p.waitInFlightBelow(0, time.After(min(observerBatchDelay, p.transport.rtt(p.id)/5)))
	}
}

// mustSendAlone reports whether a message is long or changes the members.
func mustSendAlone(request *raft.AppendEntriesRequest) bool {
	size := 0
	for _, entry := range request.Entries {
		if size += len(entry.Data); size > pipedBytesMax || entry.Type == raft.LogConfiguration {
			return true
		}
	}
	return false
}

// waitInFlightBelow waits until fewer than count messages await their response, the timeout fires, or the pipeline
// ends. A nil timeout never fires.
func (p *pipeline) waitInFlightBelow(count int32, timeout <-chan time.Time) {
	for p.inFlight.Load() >= count {
		select {
		case <-p.responded:
		case <-timeout:
			return
		case <-p.ctx.Done():
			return
		}
	}
}

// send writes a message to the pipeline, or ends the pipeline if it cannot. It checks for leadership after the message
// was made, for the reason that Transport.AppendEntries gives. The caller holds p.sending.
func (p *pipeline) send(request *raft.AppendEntriesRequest) {
	if p.ctx.Err() != nil || !p.transport.leads(request.Term) {
		p.cancel()
		return
	}
	clampCommitIndex(request)
	p.sent = withoutEntries(request)
	p.inFlight.Add(1)
	if _, err := p.inner.AppendEntries(request, &raft.AppendEntriesResponse{}); err != nil {
		p.cancel()
	}
}

// sendAlone sends a message as without a pipeline, after the responses to all earlier messages have arrived.
func (p *pipeline) sendAlone(request *raft.AppendEntriesRequest) {
	p.sending.Lock()
	defer p.sending.Unlock()
	p.waitInFlightBelow(1, nil)
	done := &completedAppend{request: request, began: time.Now()}
	if p.ctx.Err() != nil || p.transport.AppendEntries(p.id, p.target, request, &done.response) != nil {
		p.cancel()
		return
	}
	p.sent = withoutEntries(request)
	p.deliver(done, p.ctx.Done())
}

// notifyCommits tells the member about each new commit index until the pipeline ends. For that it repeats p.sent, the
// position of the newest message, with the higher commit index and without entries.
func (p *pipeline) notifyCommits() {
	for {
		select {
		case <-p.ctx.Done():
			return
		case <-p.committed:
		}
		p.sending.Lock()
		notice := p.sent
		// The member may commit only entries that it was sent.
		lastSentIndex := p.sent.PrevLogEntry
		notice.LeaderCommitIndex = min(p.transport.commitIndex(), lastSentIndex)
		hasNewCommits := notice.LeaderCommitIndex > p.sent.LeaderCommitIndex
		// A full pipeline is skipped: its next acknowledgement signals p.committed again.
		if hasNewCommits && p.inFlight.Load() < inFlightMax {
			p.send(&notice)
		}
		p.sending.Unlock()
	}
}

// receive passes the member's responses to Raft, until a message fails or the pipeline ends.
func (p *pipeline) receive() {
	// A final response without success makes Raft close the pipeline.
	refusal := &completedAppend{request: &raft.AppendEntriesRequest{}, began: time.Now()}
	defer p.deliver(refusal, p.closed)
	t := p.transport
	lastStoredAt := time.Now()
	for {
		var completed raft.AppendFuture
		select {
		case <-p.ctx.Done():
			return
		case completed = <-p.inner.Consumer():
		}
		if completed.Error() != nil {
			return
		}
		request := completed.Request()
		if count := len(request.Entries); count > 0 {
			p.updateStoreLatency(completed.Start(), lastStoredAt)
			lastStoredAt = time.Now()
			// Raft counts the leader towards the majority, so it must not see the response before the leader has synced.
			t.WaitSynced(request.Entries[count-1].Index)
		}
		if completed.Response().Success {
			t.recordAck(p.id, p.target, request, completed.Start())
		}
		p.deliver(completed, p.ctx.Done())
		p.inFlight.Add(-1)
		notify(p.responded)
	}
}

// updateStoreLatency adds a sample to the moving average of the time that the member needs to store a message. The
// message was sent at sentAt and has just been answered; the one before it was answered at previousAt.
func (p *pipeline) updateStoreLatency(sentAt, previousAt time.Time) {
	// A message that was queued behind the previous one has taken only the time between the two responses.
	sincePrevious := time.Since(previousAt)
	withoutNetwork := time.Since(sentAt) - p.transport.rtt(p.id)
	sample := max(0, min(sincePrevious, withoutNetwork))
	p.storeLatency.Store((3*p.storeLatency.Load() + int64(sample)) / 4)
}

// deliver gives Raft a response. After a refusal or a higher term, Raft takes no further one.
func (p *pipeline) deliver(done raft.AppendFuture, giveUp <-chan struct{}) {
	select {
	case p.responses <- done:
	case <-giveUp:
	}
	if !done.Response().Success || done.Response().Term > done.Request().Term {
		p.cancel()
	}
}

// completedAppend is a raft.AppendFuture that has its response.
type completedAppend struct {
	request  *raft.AppendEntriesRequest
	response raft.AppendEntriesResponse
	began    time.Time
}

func (e *completedAppend) Error() error                          { return nil }
func (e *completedAppend) Start() time.Time                      { return e.began }
func (e *completedAppend) Request() *raft.AppendEntriesRequest   { return e.request }
func (e *completedAppend) Response() *raft.AppendEntriesResponse { return &e.response }

// notify signals a channel without blocking. A signal that is still pending covers this one.
func notify(channel chan struct{}) {
	select {
	case channel <- struct{}{}:
	default:
	}
}

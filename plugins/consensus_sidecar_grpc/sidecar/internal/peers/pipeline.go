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
	closed       chan struct{} // Raft takes no more responses
	responses    chan raft.AppendFuture
	committed    chan struct{} // the commit index may have grown
	responded    chan struct{} // inFlight has fallen
	inFlight     atomic.Int32
	storeLatency atomic.Int64 // nanoseconds that the member usually needs to store a message

	sending sync.Mutex
	sent    raft.AppendEntriesRequest // the newest message, as in progress.acked
}

// AppendEntriesPipeline is called by Raft after each message that a member accepts.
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

// AppendEntries sends a message, and returns when the next one is due. Raft reads only Consumer, so there is no
// result.
func (p *pipeline) AppendEntries(request *raft.AppendEntriesRequest, _ *raft.AppendEntriesResponse,
) (raft.AppendFuture, error) {
	count := len(request.Entries)
	// In a pipeline, Raft would not send the rest of a backlog at once. The slice's capacity is Raft's batch limit.
	isBehind := count > 0 && count == cap(request.Entries) || len(limitSize(request.Entries)) < count
	switch {
	case isBehind || p.transport.rtt(p.id) < pipelineRTT/2:
		p.sendAlone(request)
		p.cancel()
	case mustSendAlone(request):
		p.sendAlone(request)
	case count > 0:
		p.waitInFlightBelow(inFlightMax, nil)
		p.sending.Lock()
		p.send(request)
		p.sending.Unlock()
		// The member syncs each message. Entries gather here meanwhile, instead of queueing up there.
		p.waitInFlightBelow(1, time.After(time.Duration(p.storeLatency.Load())*3/2))
		if !p.transport.raftState.Load().IsVoter(p.id) {
			p.waitInFlightBelow(0, time.After(min(observerBatchDelay, p.transport.rtt(p.id)/5)))
		}
	case p.inFlight.Load() > 0: // a repeated message; during a leadership transfer, Raft resends without backoff
		p.waitInFlightBelow(1, time.After(time.Millisecond))
	case p.transport.isRedundant(p.id, request): // the transport responds without contacting the member
		p.sendAlone(request)
	default: // new entries must not wait for its response
		p.sending.Lock()
		p.send(request)
		p.sending.Unlock()
	}
	return nil, nil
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

// waitInFlightBelow waits until fewer messages are in flight, the time is up, or the pipeline ends.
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

// send checks for leadership after the message was made, for the reason that Transport.AppendEntries gives.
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

// notifyCommits sends each new commit index behind the entries that are on their way.
func (p *pipeline) notifyCommits() {
	for {
		select {
		case <-p.ctx.Done():
			return
		case <-p.committed:
		}
		p.sending.Lock()
		request := p.sent
		request.LeaderCommitIndex = min(p.transport.commitIndex(), request.PrevLogEntry)
		if request.LeaderCommitIndex > p.sent.LeaderCommitIndex && p.inFlight.Load() < inFlightMax {
			p.send(&request)
		}
		p.sending.Unlock()
	}
}

// receive passes the member's responses to Raft, each once this log has synced its entries too.
func (p *pipeline) receive() {
	defer p.deliver(&completedAppend{request: &raft.AppendEntriesRequest{}, began: time.Now()}, p.closed)
	for t, previous := p.transport, time.Now(); ; {
		var done raft.AppendFuture
		select {
		case <-p.ctx.Done():
			return
		case done = <-p.inner.Consumer():
		}
		if done.Error() != nil {
			return
		}
		request := done.Request()
		if count := len(request.Entries); count > 0 {
			work := max(0, min(time.Since(previous), time.Since(done.Start())-t.rtt(p.id)))
			p.storeLatency.Store((3*p.storeLatency.Load() + int64(work)) / 4)
			previous = time.Now()
			t.WaitSynced(request.Entries[count-1].Index)
		}
		if done.Response().Success {
			t.recordAck(p.id, p.target, request, done.Start())
		}
		p.deliver(done, p.ctx.Done())
		p.inFlight.Add(-1)
		notify(p.responded)
	}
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

func notify(channel chan struct{}) {
	select {
	case channel <- struct{}{}:
	default:
	}
}

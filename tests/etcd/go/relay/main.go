// Command relay lets the fault rig use etcd's own client (tests/robustness/etcd_client.py).
//
// It reads one JSON request a line, and answers each with one line. It ends with its input.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"hash/crc32"
	"io"
	"log"
	"net"
	"os"
	"runtime"
	"strings"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
)

// node says where to connect. Netns is the path of its network namespace, if it has one.
type node struct {
	Address, Netns, Token string
}

type request struct {
	Node      node
	Op        string
	Seconds   float64
	Key       string
	Prefix    bool
	Stale     bool
	Writes    map[string]*string // null deletes the key
	Unchanged map[string]int64   // the revision of each key's last change; 0 if it must not exist
	From      int64
	Previous  bool
	Leader    bool // the watch ends if its node has no leader
}

type row struct {
	Value    string `json:"value"`
	Revision int64  `json:"revision"`
}

// failure describes a call that failed. Outcome is the node's trailer, and empty if the node did not answer.
type failure struct {
	Status  string `json:"status"`
	Text    string `json:"text"`
	Sent    bool   `json:"sent"`
	Outcome string `json:"outcome"`
	Code    string `json:"code"`
}

// Error differs from etcd's texts, because the client replaces an error that has one of them.
func (f *failure) Error() string { return f.Status + ": " + f.Text }

type answer map[string]any

type relay struct {
	node    node
	client  *clientv3.Client
	watched clientv3.WatchChan
	streams atomic.Int64 // counts the streams that were opened, so it grows when the client resumes its watch
}

func main() {
	requests, answers := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	var r relay
	for {
		var asked request
		if err := requests.Decode(&asked); err == io.EOF {
			return
		} else if err != nil {
			log.Fatal(err)
		}
		result, err := r.serve(asked)
		if failed := (*failure)(nil); errors.As(err, &failed) {
			result = answer{"failure": failed}
		} else if err != nil {
			log.Fatal(err)
		}
		if err := answers.Encode(result); err != nil {
			log.Fatal(err)
		}
	}
}

func (r *relay) serve(asked request) (answer, error) {
	if asked.Node != r.node || asked.Op == "watch" {
		if err := r.connect(asked.Node); err != nil {
			return nil, err
		}
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Duration(asked.Seconds*float64(time.Second)))
	defer cancel()
	switch asked.Op {
	case "read":
		return r.read(ctx, asked)
	case "change":
		return r.change(ctx, asked)
	case "watch":
		r.watch(asked)
		return answer{}, nil
	case "events":
		found := r.events(ctx)
		found["streams"] = r.streams.Load()
		return found, nil
	}
	return nil, errors.New("unknown operation " + asked.Op)
}

func (r *relay) connect(to node) (err error) {
	if r.client != nil {
		r.client.Close()
	}
	soon := backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1.5, MaxDelay: 250 * time.Millisecond}
	r.node = to
	r.client, err = clientv3.New(clientv3.Config{
		Endpoints:       []string{to.Address},
		Token:           to.Token,
		Logger:          zap.NewNop(),
		MaxUnaryRetries: 1, // counts attempts: a failure must describe all that was sent
		DialOptions: []grpc.DialOption{
			grpc.WithContextDialer(to.dial),
			grpc.WithChainUnaryInterceptor(describeFailure),
			grpc.WithChainStreamInterceptor(r.countStream),
			grpc.WithConnectParams(grpc.ConnectParams{Backoff: soon, MinConnectTimeout: 5 * time.Second}),
		},
	})
	return err
}

// dial connects in a thread that has entered the node's namespace. The thread stays locked, so Go never reuses it.
func (n node) dial(ctx context.Context, address string) (connection net.Conn, err error) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		if n.Netns != "" {
			runtime.LockOSThread()
			namespace, err := os.Open(n.Netns)
			if err != nil {
				log.Fatal(err)
			}
			defer namespace.Close()
			if err := unix.Setns(int(namespace.Fd()), unix.CLONE_NEWNET); err != nil {
				log.Fatal(err)
			}
		}
		connection, err = new(net.Dialer).DialContext(ctx, "tcp", address)
	}()
	<-done
	return connection, err
}

func (r *relay) countStream(
	ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	defer r.streams.Add(1)
	return open(ctx, desc, cc, method, options...)
}

// describeFailure keeps what etcd's client drops. gRPC names a peer only for a call that got a stream.
func describeFailure(
	ctx context.Context, method string, in, out any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
) error {
	var trailer metadata.MD
	var reached peer.Peer
	options = append(options, grpc.WaitForReady(false), grpc.Trailer(&trailer), grpc.Peer(&reached))
	err := invoke(ctx, method, in, out, cc, options...)
	if err == nil {
		return nil
	}
	return &failure{
		Status:  status.Code(err).String(),
		Text:    status.Convert(err).Message(),
		Sent:    reached.Addr != nil,
		Outcome: strings.Join(trailer.Get("raftkv-outcome"), ","),
		Code:    strings.Join(trailer.Get("raftkv-code"), ","),
	}
}

func (r *relay) read(ctx context.Context, asked request) (answer, error) {
	var options []clientv3.OpOption
	if asked.Prefix {
		options = append(options, clientv3.WithPrefix())
	}
	if asked.Stale {
		options = append(options, clientv3.WithSerializable())
	}
	found, err := r.client.Get(ctx, asked.Key, options...)
	if err != nil {
		return nil, err
	}
	rows := map[string]row{}
	for _, each := range found.Kvs {
		rows[string(each.Key)] = row{string(each.Value), each.ModRevision}
	}
	return answer{"rows": rows}, nil
}

// change calls Put or DeleteRange for one write without a condition, and Txn for anything else.
func (r *relay) change(ctx context.Context, asked request) (answer, error) {
	var compares []clientv3.Cmp
	for key, revision := range asked.Unchanged {
		compares = append(compares, clientv3.Compare(clientv3.ModRevision(key), "=", revision))
	}
	var writes []clientv3.Op
	for key, value := range asked.Writes {
		if value == nil {
			writes = append(writes, clientv3.OpDelete(key))
		} else {
			writes = append(writes, clientv3.OpPut(key, *value))
		}
	}
	operation := writes[0]
	if len(compares) > 0 || len(writes) > 1 {
		operation = clientv3.OpTxn(compares, writes, nil)
	}
	done, err := r.client.Do(ctx, operation)
	switch {
	case err != nil:
		return nil, err
	case done.Put() != nil:
		return answer{"ok": true, "revision": done.Put().Header.Revision}, nil
	case done.Del() != nil && done.Del().Deleted > 0:
		return answer{"ok": true, "revision": done.Del().Header.Revision}, nil
	case done.Del() != nil:
		return answer{"ok": true, "revision": 0}, nil
	case done.Txn().Succeeded:
		return answer{"ok": true, "revision": done.Txn().Header.Revision}, nil
	}
	return answer{"ok": false, "revision": 0}, nil
}

// watch begins a watch of a prefix, which lasts as long as the client. The client resumes it when a connection breaks.
func (r *relay) watch(asked request) {
	options := []clientv3.OpOption{
		clientv3.WithPrefix(), clientv3.WithRev(asked.From), clientv3.WithProgressNotify(), clientv3.WithCreatedNotify(),
	}
	if asked.Previous {
		options = append(options, clientv3.WithPrevKV())
	}
	client, watched := r.client, make(chan clientv3.WatchResponse)
	r.watched = watched
	ctx := client.Ctx()
	if asked.Leader {
		ctx = clientv3.WithRequireLeader(ctx)
	}
	go func() { // Watch blocks until the node has created the watch
		defer close(watched)
		for response := range client.Watch(ctx, asked.Key, options...) {
			select {
			case watched <- response:
			case <-client.Ctx().Done():
			}
		}
	}()
}

// events returns the watch's responses until the time is over, or the watch has ended.
func (r *relay) events(ctx context.Context) answer {
	responses := []answer{}
	for {
		select {
		case <-ctx.Done():
			return answer{"responses": responses}
		case response, open := <-r.watched:
			if !open {
				return answer{"responses": responses, "ended": "the client closed the watch"}
			}
			if err := response.Err(); err != nil {
				return answer{"responses": responses, "ended": err.Error(), "compacted": response.CompactRevision}
			}
			events := [][]any{}
			for _, event := range response.Events {
				var checksum any
				if event.Type == clientv3.EventTypePut {
					checksum = crc32.ChecksumIEEE(event.Kv.Value)
				}
				events = append(events, []any{event.Kv.ModRevision, string(event.Kv.Key), checksum, event.PrevKv.GetModRevision()})
			}
			responses = append(responses, answer{"revision": response.Header.Revision, "events": events, "created": response.Created})
		}
	}
}

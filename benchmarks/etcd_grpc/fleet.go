package main

// The operation fleet imitates many independent programs. Each keeps one lease alive, on a stream or an HTTP connection
// of its own, and renews it three times within its TTL. One more client puts a key 50 times a second.

import (
	"bufio"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"math/rand"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

const (
	fleetTTL        = 10 * time.Second
	renewalInterval = fleetTTL / 3
	// A program whose renewal has failed tries the next member after renewalBackoff.
	renewalBackoff = 100 * time.Millisecond
	fleetPutRate   = 50
	grantsAtOnce   = 128
	// Servers limit the connections from one address, so the programs connect from this many loopback addresses. The
	// gRPC streams of one address share a connection to each member.
	fleetHosts = 333
)

var (
	fleetSize = flag.Int("leases", 10_000, "for the operation fleet: number of programs, each with one lease")
	fleetHTTP = flag.String("http", "", "for the operation fleet: renew through RaftKV's own API at these URLs, with commas")
)

// fleetResult is the printed result. Lost counts the leases that expired, also before the measurement.
type fleetResult struct {
	Renewals measured `json:"renewals"`
	Puts     measured `json:"puts"`
	Lost     int      `json:"lost"`
}

// leaseConnection is one program's stream or connection to one member.
type leaseConnection interface {
	// renew reports whether the lease still exists.
	renew(lease int64) (bool, error)
	close()
}

type fleet struct {
	memberCount int
	connect     func(member, host int) (leaseConnection, error)

	mu        sync.Mutex
	latencies []time.Duration
	failed    int
	lost      int
}

// runFleet starts the programs, prints a line once each has renewed its lease, and then measures. It prints the result,
// and keeps the fleet running until its input closes, so that the caller can read the servers' CPU time first.
func runFleet(grpcURLs string, duration time.Duration) {
	f := &fleet{}
	if *fleetHTTP == "" {
		f.memberCount, f.connect = streamConnector(addressesOf(grpcURLs))
	} else {
		f.memberCount, f.connect = httpConnector(addressesOf(*fleetHTTP))
	}
	writer := connect(strings.Split(grpcURLs, ",")[0])
	f.start(writer)
	time.Sleep(renewalInterval)

	f.takeRenewals(time.Now())
	fmt.Println("ready")
	began := time.Now()
	puts := offer(workloads["put"], []*clientv3.Client{writer}, 1, fleetPutRate, duration)
	renewals, lost := f.takeRenewals(began)
	if err := json.NewEncoder(os.Stdout).Encode(fleetResult{renewals, puts, lost}); err != nil {
		fail(err)
	}
	_, _ = io.Copy(io.Discard, os.Stdin)
}

func addressesOf(urls string) []string {
	return strings.Split(strings.ReplaceAll(urls, "http://", ""), ",")
}

// start grants the leases and starts their programs.
func (f *fleet) start(client *clientv3.Client) {
	random := rand.New(rand.NewSource(1))
	slots := make(chan struct{}, grantsAtOnce)
	var granted sync.WaitGroup
	for program := range *fleetSize {
		firstDelay := time.Duration(random.Int63n(int64(renewalInterval)))
		slots <- struct{}{}
		granted.Go(func() {
			defer func() { <-slots }()
			lease, err := client.Grant(context.Background(), int64(fleetTTL.Seconds()))
			if err != nil {
				fail(err)
			}
			go f.keepAlive(program, int64(lease.ID), time.Now().Add(firstDelay))
		})
	}
	granted.Wait()
}

// keepAlive is one program. It renews its lease from the time due on, and ends only if the lease is lost.
func (f *fleet) keepAlive(program int, lease int64, due time.Time) {
	member, host := program%f.memberCount, program/f.memberCount%fleetHosts
	for {
		connection, err := f.connect(member, host)
		for err == nil {
			time.Sleep(time.Until(due))
			sent := time.Now()
			var exists bool
			if exists, err = connection.renew(lease); err != nil {
				connection.close()
				break
			}
			f.recordRenewal(time.Since(sent), exists)
			if !exists {
				return
			}
			due = due.Add(renewalInterval)
		}
		f.recordFailure()
		member = (member + 1) % f.memberCount
		time.Sleep(renewalBackoff)
	}
}

func (f *fleet) recordRenewal(latency time.Duration, exists bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.latencies = append(f.latencies, latency)
	if !exists {
		f.lost++
	}
}

func (f *fleet) recordFailure() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.failed++
}

// takeRenewals returns the renewals since the last call, and the number of leases that were ever lost.
func (f *fleet) takeRenewals(since time.Time) (measured, int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	renewals := summary(f.latencies, since)
	renewals.Failed = f.failed
	f.latencies, f.failed = nil, 0
	return renewals, f.lost
}

// dialFrom connects from the loopback address of one of the fleet's hosts.
func dialFrom(ctx context.Context, host int, address string) (net.Conn, error) {
	source := net.IPv4(127, 1, byte(host/200), byte(host%200+1))
	return (&net.Dialer{LocalAddr: &net.TCPAddr{IP: source}}).DialContext(ctx, "tcp", address)
}

type leaseStream struct {
	stream pb.Lease_LeaseKeepAliveClient
	cancel context.CancelFunc
}

func streamConnector(addresses []string) (int, func(member, host int) (leaseConnection, error)) {
	clients := make([][fleetHosts]pb.LeaseClient, len(addresses))
	for member, address := range addresses {
		for host := range fleetHosts {
			dial := func(ctx context.Context, address string) (net.Conn, error) { return dialFrom(ctx, host, address) }
			// A fixed window turns off gRPC's pings, which would measure the link after each response.
			connection, err := grpc.NewClient("passthrough:///"+address, grpc.WithContextDialer(dial),
				grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithInitialWindowSize(1<<20))
			if err != nil {
				fail(err)
			}
			clients[member][host] = pb.NewLeaseClient(connection)
		}
	}
	return len(addresses), func(member, host int) (leaseConnection, error) {
		ctx, cancel := context.WithCancel(context.Background())
		stream, err := clients[member][host].LeaseKeepAlive(ctx)
		if err != nil {
			cancel()
			return nil, err
		}
		return leaseStream{stream, cancel}, nil
	}
}

func (s leaseStream) renew(lease int64) (bool, error) {
	if err := s.stream.Send(&pb.LeaseKeepAliveRequest{ID: lease}); err != nil {
		return false, err
	}
	response, err := s.stream.Recv()
	return response.GetTTL() > 0, err
}

func (s leaseStream) close() { s.cancel() }

// leaseSocket writes its requests itself: net/http's client would take CPU time from the servers.
type leaseSocket struct {
	socket net.Conn
	reader *bufio.Reader
}

func httpConnector(addresses []string) (int, func(member, host int) (leaseConnection, error)) {
	return len(addresses), func(member, host int) (leaseConnection, error) {
		socket, err := dialFrom(context.Background(), host, addresses[member])
		if err != nil {
			return nil, err
		}
		return leaseSocket{socket, bufio.NewReaderSize(socket, 512)}, nil
	}
}

// renew sends the request that the Python client sends.
func (s leaseSocket) renew(lease int64) (bool, error) {
	const format = "POST /v1/leases/keepalive HTTP/1.1\r\nHost: %s\r\nContent-Type: application/json\r\n" +
		"Content-Length: %d\r\n\r\n%s"
	body := fmt.Sprintf(`{"leases":["%x"]}`, lease)
	if _, err := fmt.Fprintf(s.socket, format, s.socket.RemoteAddr(), len(body), body); err != nil {
		return false, err
	}
	response, err := http.ReadResponse(s.reader, nil)
	if err != nil {
		return false, err
	}
	defer response.Body.Close()

	var result struct {
		Leases []struct {
			TTL float64 `json:"ttl_s"`
		}
	}
	if err := json.NewDecoder(response.Body).Decode(&result); err != nil || len(result.Leases) != 1 {
		return false, fmt.Errorf("the renewal failed with status %s", response.Status)
	}
	return result.Leases[0].TTL > 0, nil
}

func (s leaseSocket) close() { _ = s.socket.Close() }

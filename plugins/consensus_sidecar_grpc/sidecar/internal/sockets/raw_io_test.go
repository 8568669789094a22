package sockets_test

import (
	"bytes"
	"errors"
	"io"
	"math/rand"
	"net"
	"os"
	"syscall"
	"testing"
	"time"

	"raftkv/sidecar/internal/sockets"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func pair(t *testing.T) (wrapped net.Conn, plain *net.TCPConn) {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)
	defer listener.Close()
	one, err := net.Dial("tcp", listener.Addr().String())
	must(t, err)
	other, err := listener.Accept()
	must(t, err)
	t.Cleanup(func() { _, _ = one.Close(), other.Close() })
	return sockets.Wrap(one), other.(*net.TCPConn)
}

// One write of more than the system's buffers arrives whole, and then the end of the stream.
func TestLargeWriteArrivesWhole(t *testing.T) {
	one, other := pair(t)
	sent := make([]byte, 16<<20)
	rand.New(rand.NewSource(1)).Read(sent)
	written := make(chan error)
	go func() {
		_, err := io.Copy(one, bytes.NewReader(sent))
		written <- errors.Join(err, one.Close())
	}()
	found, err := io.ReadAll(sockets.Wrap(other))
	must(t, errors.Join(err, <-written))
	if !bytes.Equal(found, sent) {
		t.Fatal(len(found))
	}
}

// Callers can tell a timeout, a reset and their own close apart.
func TestTimeoutResetAndCloseAreDistinguishable(t *testing.T) {
	one, other := pair(t)
	data := make([]byte, 64<<20)
	expect := func(operation func([]byte) (int, error), wanted error) {
		t.Helper()
		if done, err := operation(data); !errors.Is(err, wanted) || done < 0 || done == len(data) {
			t.Fatal(done, err, wanted)
		}
	}
	for _, operation := range []func([]byte) (int, error){one.Read, one.Write} {
		must(t, one.SetDeadline(time.Now().Add(10*time.Millisecond)))
		expect(operation, os.ErrDeadlineExceeded)
	}
	must(t, errors.Join(one.SetDeadline(time.Time{}), other.SetLinger(0), other.Close()))
	expect(one.Read, syscall.ECONNRESET)
	expect(one.Write, syscall.EPIPE)
	must(t, one.Close())
	expect(one.Read, net.ErrClosed)
}

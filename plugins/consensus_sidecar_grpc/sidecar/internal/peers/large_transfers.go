package peers

import (
	"bufio"
	"errors"
	"io"
	"net"
	"strings"
	"time"
)

const (
	// slowestBytesPerSecond is the least rate at which a link must carry a long message: a quarter of 1 Mbit/s.
	slowestBytesPerSecond = 32 << 10
	// shortBytes is the size that any link transfers within the timeout.
	shortBytes = 4 << 10
)

// scaledDeadlineConn is an outgoing connection whose deadline grows with what is written. Raft gives every message the
// same timeout, so on a slow link a long one would be sent again forever. The system still drops the connection to a
// dead machine; see unacknowledgedMS.
type scaledDeadlineConn struct {
	net.Conn
	deadline time.Time
}

func (c *scaledDeadlineConn) SetDeadline(deadline time.Time) error {
	c.deadline = deadline
	return c.Conn.SetDeadline(deadline)
}

// SetWriteDeadline is called by a pipeline, whose messages are short. It clears an earlier call's deadline.
func (c *scaledDeadlineConn) SetWriteDeadline(deadline time.Time) error {
	c.deadline = time.Time{}
	return c.Conn.SetWriteDeadline(deadline)
}

func (c *scaledDeadlineConn) Write(data []byte) (int, error) {
	if len(data) > shortBytes && !c.deadline.IsZero() {
		needed := time.Duration(len(data)) * time.Second / slowestBytesPerSecond
		if err := c.SetDeadline(c.deadline.Add(needed)); err != nil {
			return 0, err
		}
	}
	return c.Conn.Write(data)
}

var errSnapshotRefused = errors.New("snapshot rejected; closing the connection")

// incomingSnapshot is a snapshot as Raft reads it. Raft discards the rest of one that it does not install, with
// io.Copy, and handles nothing else meanwhile. That may be gigabytes, so this type closes the connection instead.
type incomingSnapshot struct {
	*io.LimitedReader
	connection *bufio.Reader
}

// wrapSnapshotReader wraps the reader of a stream from Raft's transport.
func wrapSnapshotReader(stream io.Reader) io.Reader {
	if limited, ok := stream.(*io.LimitedReader); ok {
		if connection, ok := limited.R.(*bufio.Reader); ok {
			return incomingSnapshot{limited, connection}
		}
	}
	return stream
}

// WriteTo is called by io.Copy. If bytes are left, the transport sends Raft's response and then finds the connection
// at its end, so it never takes them for messages.
func (s incomingSnapshot) WriteTo(io.Writer) (int64, error) {
	if s.N == 0 {
		return 0, nil
	}
	s.connection.Reset(strings.NewReader(""))
	return 0, errSnapshotRefused
}

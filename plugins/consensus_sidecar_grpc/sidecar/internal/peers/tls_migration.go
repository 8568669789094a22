package peers

// While a cluster changes to TLS, a port accepts both TLS and clear text. A caller without TLS waits for the
// challenge, so such a port sends it first, in clear text, and then sees from the response which kind of caller it
// has. A caller with TLS skips that challenge, and gets another one inside TLS.

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io"
	"net"
)

// tlsPrefix is how a TLS handshake begins. As the length of a message, it is above messageBytesMax.
var tlsPrefix = [2]byte{0x16, 0x03}

// errSpeaksTLS means that tlsPrefix was read in place of a message's length.
var errSpeaksTLS = errors.New("the peer uses TLS, but this node has no tls_certificate_file")

// clearTextHint explains a handshake in which both ends waited, or one hung up.
const clearTextHint = "if only some members have tls_certificate_file, set tls_accept_clear_text on those"

// replayConn is a connection whose first bytes were read already.
type replayConn struct {
	net.Conn
	reader io.Reader
}

func replay(connection net.Conn, first [2]byte) net.Conn {
	return &replayConn{connection, io.MultiReader(bytes.NewReader(first[:]), connection)}
}

func (c *replayConn) Read(into []byte) (int, error) { return c.reader.Read(into) }

// challengeSkippingConn is a connection that drops a challenge in clear text from its beginning.
type challengeSkippingConn struct {
	net.Conn
	rest io.Reader // nil before the first read
}

// Read returns the bytes that follow the clear-text challenge, if the peer has sent one.
func (c *challengeSkippingConn) Read(into []byte) (int, error) {
	if c.rest == nil {
		rest, err := skipChallenge(c.Conn)
		if err != nil {
			return 0, err
		}
		c.rest = rest
	}
	return c.rest.Read(into)
}

// skipChallenge discards the challenge that a peer sends first if it also accepts clear text, and returns the TLS
// stream behind it. A challenge begins with its length in two bytes.
func skipChallenge(connection net.Conn) (io.Reader, error) {
	var first [2]byte
	if _, err := io.ReadFull(connection, first[:]); err != nil {
		return nil, err
	}
	size := binary.BigEndian.Uint16(first[:])
	if size > messageBytesMax {
		// No challenge is this long, so the two bytes belong to TLS and are put back.
		return replay(connection, first), nil
	}
	if _, err := io.CopyN(io.Discard, connection, int64(size)); err != nil {
		return nil, err
	}
	return connection, nil
}

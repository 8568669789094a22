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

// errSpeaksTLS: tlsPrefix was read in the place of a message's length.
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

func (c *challengeSkippingConn) Read(into []byte) (int, error) {
	if c.rest == nil {
		var first [2]byte
		if _, err := io.ReadFull(c.Conn, first[:]); err != nil {
			return 0, err
		}
		size := binary.BigEndian.Uint16(first[:])
		if size > messageBytesMax {
			c.rest = replay(c.Conn, first)
		} else if _, err := io.CopyN(io.Discard, c.Conn, int64(size)); err != nil {
			return 0, err
		} else {
			c.rest = c.Conn
		}
	}
	return c.rest.Read(into)
}

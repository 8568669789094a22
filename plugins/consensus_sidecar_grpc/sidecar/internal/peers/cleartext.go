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

// tlsBegin is how a TLS handshake begins. As the length of a message, it is above messageBytesMax.
var tlsBegin = [2]byte{0x16, 0x03}

// errSpeaksTLS: tlsBegin was read in the place of a message's length.
var errSpeaksTLS = errors.New("the other end speaks TLS, and this node has no tls_certificate_file")

// clearTextHint explains a handshake in which both ends waited, or one hung up.
const clearTextHint = "if only some members have tls_certificate_file, set tls_accept_clear_text on those"

// replayed is a connection whose first bytes were read already.
type replayed struct {
	net.Conn
	reader io.Reader
}

func replay(connection net.Conn, first [2]byte) net.Conn {
	return &replayed{connection, io.MultiReader(bytes.NewReader(first[:]), connection)}
}

func (c *replayed) Read(into []byte) (int, error) { return c.reader.Read(into) }

// skipping is a connection that drops a challenge in clear text from its beginning.
type skipping struct {
	net.Conn
	rest io.Reader // nil before the first read
}

func (c *skipping) Read(into []byte) (int, error) {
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

package peers

import (
	"encoding/hex"
	"net"
	"testing"

	"raftkv/sidecar/internal/peerpb"
)

// The format around the messages of peer.proto, and of Raft's membership, is the same as in the first release with
// this engine. Members of both releases run side by side during an upgrade.
func TestHandshakeFormatMatchesTheFirstRelease(t *testing.T) {
	here, there := net.Pipe()
	defer here.Close()
	defer there.Close()
	said := make([]byte, 256)
	read := make(chan int)
	go func() {
		n, _ := there.Read(said)
		read <- n
	}()
	handshaker := &Handshaker{secret: []byte("secret")}
	if err := handshaker.send(here, "greeting", &peerpb.Greeting{Protocol: 1, NodeId: "n1"}, []byte("nonce")); err != nil {
		t.Fatal(err)
	}
	const then = "002a0a06080122026e311220c3bf5f001ee7c0ad20c2e744ad2ca2511cfafdea2ddfc71ed3297da1102bceaf"
	if now := hex.EncodeToString(said[:<-read]); now != then {
		t.Errorf("a greeting is %s, was %s", now, then)
	}
	if now := (Address{HostPort: "a:1", DirectoryID: "d1", NodeID: "n1"}).Encode(); now != "a:1/d1/n1" {
		t.Errorf("a member's address is %s", now)
	}
}

package peers_test

import (
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"raftkv/sidecar/internal/peerpb"
	"raftkv/sidecar/internal/peers"
)

// gRPC would dial a member's former address for ever. If this cluster is a clone, the original cluster runs there.
func TestDisconnectedFormerAddressIsNoLongerDialled(t *testing.T) {
	t.Parallel()
	calls := peers.NewClients(open(t, "n1", nil, 1_000))
	defer calls.Close()
	former, err := calls.Peer(peers.Address{HostPort: "127.0.0.1:0", DirectoryID: "d2", NodeID: "n2"})
	must(t, err)
	calls.CloseExcept(map[peers.Address]bool{{HostPort: "127.0.0.2:0", DirectoryID: "d2", NodeID: "n2"}: true})
	if _, err := former.Probe(t.Context(), &peerpb.ProbeRequest{}); status.Code(err) != codes.Canceled {
		t.Fatal("the client is still open:", err)
	}
}

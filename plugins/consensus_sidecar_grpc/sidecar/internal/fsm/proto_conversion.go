package fsm

import (
	"fmt"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"

	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/peers"
)

// EntryToProto converts a Raft log entry to the message that the node receives. Raft's internal entries become no-ops,
// so that the node sees every index.
func EntryToProto(entry *raft.Log) (*pb.Entry, error) {
	translated := &pb.Entry{Index: entry.Index, Term: entry.Term}
	switch entry.Type {
	case raft.LogCommand:
		translated.Kind, translated.Data = pb.EntryKind_ENTRY_KIND_COMMAND, entry.Data
	case raft.LogConfiguration:
		membership := peers.Membership(raft.DecodeConfiguration(entry.Data).Servers)
		data, err := proto.MarshalOptions{Deterministic: true}.Marshal(membership)
		if err != nil {
			return nil, fmt.Errorf("cannot encode the membership in entry %d: %w", entry.Index, err)
		}
		translated.Kind, translated.Data = pb.EntryKind_ENTRY_KIND_CONFIG, data
	default:
		translated.Kind = pb.EntryKind_ENTRY_KIND_NOOP
	}
	return translated, nil
}

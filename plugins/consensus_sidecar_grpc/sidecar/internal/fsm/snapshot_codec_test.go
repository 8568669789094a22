package fsm

import (
	"bytes"
	"testing"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	pb "raftkv/sidecar/internal/consensuspb"
)

func TestTheChunkCodecAgreesWithProtobuf(t *testing.T) {
	encode := func(part *pb.SnapshotResponse) []byte {
		data, err := proto.Marshal(part)
		if err != nil {
			t.Fatal(err)
		}
		return data
	}
	chunk := func(data []byte) []byte {
		return encode(&pb.SnapshotResponse{Part: &pb.SnapshotResponse_Chunk{Chunk: data}})
	}
	header := encode(&pb.SnapshotResponse{Part: &pb.SnapshotResponse_Header{Header: &pb.StreamHeader{LengthBytes: 7}}})
	long, codec := chunk(bytes.Repeat([]byte("long"), 100_000)), newChunkCodec()
	for number, data := range [][]byte{
		header, long, chunk([]byte("short")), chunk(nil), nil, long[:1], long[:1_000], append(chunk([]byte("a")), header...),
	} {
		var found, wanted pb.SnapshotResponse
		half := len(data) / 2
		err := codec.Unmarshal(mem.BufferSlice{mem.SliceBuffer(data[:half]), mem.SliceBuffer(data[half:])}, &found)
		if (err == nil) != (proto.Unmarshal(data, &wanted) == nil) || !proto.Equal(&found, &wanted) {
			t.Errorf("message %d was decoded differently; error: %v", number, err)
		}
	}
}

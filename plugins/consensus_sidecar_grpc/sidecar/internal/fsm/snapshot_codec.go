package fsm

import (
	"slices"

	"google.golang.org/grpc/encoding"
	grpcproto "google.golang.org/grpc/encoding/proto"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"

	pb "raftkv/sidecar/internal/consensuspb"
)

var chunkField = (&pb.SnapshotResponse{}).ProtoReflect().Descriptor().Fields().ByName("chunk").Number()

// chunkCodec decodes the chunks of one stream into one buffer, so each is valid until the next. For every chunk,
// gRPC's own codec clears a megabyte, copies twice and leaves garbage.
type chunkCodec struct {
	encoding.CodecV2
	buffer []byte
}

func newChunkCodec() *chunkCodec { return &chunkCodec{CodecV2: encoding.GetCodecV2(grpcproto.Name)} }

// Unmarshal decodes a message that holds only a chunk into the shared buffer, and passes any other to gRPC's codec.
func (c *chunkCodec) Unmarshal(data mem.BufferSlice, message any) error {
	c.buffer = slices.Grow(c.buffer[:0], data.Len())[:data.Len()]
	data.CopyTo(c.buffer)
	part, isPart := message.(*pb.SnapshotResponse)
	if field, kind, head := protowire.ConsumeTag(c.buffer); isPart && field == chunkField && kind == protowire.BytesType {
		if chunk, length := protowire.ConsumeBytes(c.buffer[head:]); head+length == len(c.buffer) {
			part.Part = &pb.SnapshotResponse_Chunk{Chunk: chunk}
			return nil
		}
	}
	return c.CodecV2.Unmarshal(data, message)
}

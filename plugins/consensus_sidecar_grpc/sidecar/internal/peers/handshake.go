package peers

import (
	"cmp"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"raftkv/sidecar/internal/config"
	"raftkv/sidecar/internal/peerpb"
)

const (
	nonceBytes      = 16
	messageBytesMax = 1 << 10
	secretsDiffer   = "the secrets differ"
)

// LocalState gives access to the sidecar's current state.
type LocalState interface {
	// History returns the history id of the node's data, nil if there is none yet, and the cluster's id, "" if
	// unknown.
	History() (history []byte, clusterID string)
	// DirectoryOf returns the data directory id of a member; "" if unknown.
	DirectoryOf(nodeID string) string
	// IsOnlyMember reports whether this node is the only member.
	IsOnlyMember() bool
	// ClosedReason returns the reason for accepting no connections but those of KIND_ASK; "" if members are accepted.
	ClosedReason() string
}

// Handshaker runs the handshake of a connection; peer.proto has the messages.
type Handshaker struct {
	*introducer
	config *config.Config
	secret []byte // empty: anyone can make a valid proof, which is meant for loopback
	local  LocalState
	// previous greets with the secret that is being replaced; nil if there is none.
	previous *Handshaker
	// contactedBy is a node of an existing cluster that connected before Raft started here, and so considers this node a
	// member.
	contactedBy atomic.Pointer[string]
}

// NewHandshaker returns the handshaker of this node.
func NewHandshaker(c *config.Config, local LocalState) (*Handshaker, error) {
	secret, err := c.SecretBytes()
	previous, previousErr := c.PreviousSecretBytes()
	h := &Handshaker{introducer: &introducer{}, config: c, secret: secret, local: local}
	if len(previous) > 0 {
		h.previous = &Handshaker{introducer: h.introducer, config: c, secret: previous, local: local}
	}
	return h, errors.Join(err, previousErr)
}

// ErrRefused: the peer has refused the handshake.
var ErrRefused = errors.New("refused")

// errOtherSecret is the ErrRefused of a peer that does not know the secret that this node proved.
var errOtherSecret = fmt.Errorf("%w", ErrRefused)

// ErrOtherDirectory: a node has a member's id but another data directory. Its disk was lost, and with it the votes
// and acknowledgements that the member had given.
var ErrOtherDirectory = errors.New("a member with another data directory")

// LostDiskError returns the error for such a node, with the remedy.
func LostDiskError(nodeID string) error {
	return fmt.Errorf("%s is %w. A node that lost its disk needs a new id: start it with another node.id (NODE_ID) "+
		"and node.bootstrap = false, then `raftkv members replace %s NEW_ID` at another member. But keep its data if "+
		"it was removed and added again: a member has missed that, and catches up only under another leader, so "+
		"start all members", nodeID, ErrOtherDirectory, nodeID)
}

func (h *Handshaker) seal(what string, body []byte, nonces ...[]byte) []byte {
	mac := hmac.New(sha256.New, h.secret)
	for _, part := range append([][]byte{[]byte("raftkv-sidecar"), []byte(what), body}, nonces...) {
		var length [4]byte // lengths keep adjacent parts from being shifted into each other
		binary.BigEndian.PutUint32(length[:], uint32(len(part)))
		mac.Write(length[:])
		mac.Write(part)
	}
	return mac.Sum(nil)
}

func (h *Handshaker) send(connection net.Conn, what string, message proto.Message, nonces ...[]byte) error {
	body, err := proto.Marshal(message)
	if err != nil {
		return err
	}
	return write(connection, &peerpb.Sealed{Body: body, Proof: h.seal(what, body, nonces...)})
}

// receive reads a sealed message, and returns the handshaker with the secret that it proves. An invalid proof gives nil
// and is no error, so that the caller can send a reason.
func (h *Handshaker) receive(connection net.Conn, what string, message proto.Message, nonces ...[]byte) (*Handshaker, error) {
	var sealed peerpb.Sealed
	if err := read(connection, &sealed); err != nil {
		return nil, err
	}
	if err := proto.Unmarshal(sealed.GetBody(), message); err != nil {
		return nil, fmt.Errorf("received an invalid %s: %w", what, err)
	}
	for each := h; each != nil; each = each.previous {
		if hmac.Equal(sealed.GetProof(), each.seal(what, sealed.GetBody(), nonces...)) {
			return each, nil
		}
	}
	return nil, nil
}

func write(connection net.Conn, message proto.Message) error {
	data, err := proto.Marshal(message)
	if err != nil {
		return err
	}
	_, err = connection.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(data))), data...))
	return err
}

func read(connection net.Conn, message proto.Message) error {
	var length [2]byte
	if _, err := io.ReadFull(connection, length[:]); err != nil {
		return err
	}
	if length == tlsPrefix {
		return errSpeaksTLS
	}
	size := binary.BigEndian.Uint16(length[:])
	if size > messageBytesMax {
		return fmt.Errorf("a handshake message has %d bytes; the limit is %d", size, messageBytesMax)
	}
	data := make([]byte, size)
	if _, err := io.ReadFull(connection, data); err != nil {
		return err
	}
	return proto.Unmarshal(data, message)
}

func nonce() []byte {
	data := make([]byte, nonceBytes)
	_, _ = rand.Read(data) // never fails
	return data
}

// Initiate runs the handshake as the connecting side. The deadline applies only to the handshake.
func (h *Handshaker) Initiate(connection net.Conn, at Address, kind peerpb.Kind, deadline time.Time) (*peerpb.Welcome, error) {
	to := at.NodeID
	if err := connection.SetDeadline(deadline); err != nil {
		return nil, err
	}
	var challenge peerpb.Challenge
	if err := read(connection, &challenge); err != nil {
		return nil, fmt.Errorf("%s sent no handshake challenge: %w", to, err)
	}
	introduction, err := h.introduce(h.config.Advertise, h.marks()[to])
	if err != nil {
		return nil, err
	}
	history, clusterID := h.local.History()
	mine := nonce()
	greeting := &peerpb.Greeting{
		Protocol:    config.Protocol,
		ClusterName: h.config.ClusterName,
		ClusterId:   clusterID,
		NodeId:      h.config.NodeID,
		To:          to,
		Kind:        kind,
		DirectoryId: h.config.DirectoryID,
		HistoryId:   history,
		Nonce:       mine,

		ToDirectoryId: h.local.DirectoryOf(to),
		Introduction:  introduction,
	}
	if err := h.send(connection, "greeting", greeting, challenge.GetNonce()); err != nil {
		return nil, err
	}
	var welcome peerpb.Welcome
	proved, err := h.receive(connection, "welcome", &welcome, challenge.GetNonce(), mine)
	if theirs := welcome.GetIntroduction(); proved != nil && h.shouldCheck(kind, theirs) {
		if err := cmp.Or(h.rollback.CheckOwn(Process{to, theirs.GetProcess(), at.HostPort}, theirs.GetMark()),
			h.rollback.CheckPeer(to, welcome.GetDirectoryId(), theirs.GetLastIndex(), introduction.GetMark())); err != nil {
			return nil, fmt.Errorf("the connection to %s is %w: %w", to, ErrRefused, err)
		}
	}
	switch {
	case err != nil:
		return nil, fmt.Errorf("%s did not complete the handshake: %w", to, err)
	case strings.HasPrefix(welcome.GetRefused(), secretsDiffer):
		return nil, fmt.Errorf("%s %w: %s", to, errOtherSecret, welcome.GetRefused())
	case welcome.GetRefused() != "":
		return nil, fmt.Errorf("%s %w: %s", to, ErrRefused, welcome.GetRefused())
	case proved == nil:
		return nil, fmt.Errorf("%s does not know the cluster's secret", to)
	case kind != peerpb.Kind_KIND_ASK && h.hasOtherDirectory(to, welcome.GetDirectoryId()):
		return nil, LostDiskError(to)
	}
	return &welcome, connection.SetDeadline(time.Time{})
}

// Accept runs the handshake as the listening side, and returns the peer's greeting.
func (h *Handshaker) Accept(connection net.Conn, deadline time.Time) (*peerpb.Greeting, error) {
	if err := connection.SetDeadline(deadline); err != nil {
		return nil, err
	}
	challenge, marks, began := nonce(), h.marks(), time.Now()
	if err := write(connection, &peerpb.Challenge{Nonce: challenge}); err != nil {
		return nil, err
	}
	var greeting peerpb.Greeting
	proved, err := h.receive(connection, "greeting", &greeting, challenge)
	if err != nil {
		return nil, err
	}
	welcome := &peerpb.Welcome{Refused: h.refusalReason(&greeting, proved != nil)}
	var caller Process
	if welcome.GetRefused() == "" {
		if caller, err = h.admit(&greeting, welcome, marks[greeting.GetNodeId()], began); err != nil {
			welcome.Refused = err.Error()
		}
	}
	err = cmp.Or(proved, h).send(connection, "welcome", welcome, challenge, greeting.GetNonce())
	if err != nil && welcome.GetRefused() == "" { // prefer the refusal: calling back may have used up the timeout
		return nil, err
	}
	if welcome.GetIntroduction() != nil && h.shouldCheck(greeting.GetKind(), greeting.GetIntroduction()) {
		// After the welcome, from which the caller learns why this member exits.
		if err := h.rollback.CheckOwn(caller, greeting.GetIntroduction().GetMark()); err != nil {
			return nil, err
		}
	}
	if refused := welcome.GetRefused(); refused != "" {
		return nil, fmt.Errorf("%q was refused: %s", greeting.GetNodeId(), refused)
	}
	return &greeting, connection.SetDeadline(time.Time{})
}

// admit fills in the welcome for a caller of this cluster, and returns the reason to refuse it. A clone is not shown
// the member's mark: it would advise replacing the member.
func (h *Handshaker) admit(greeting *peerpb.Greeting, welcome *peerpb.Welcome, mark *peerpb.Mark, began time.Time,
) (caller Process, err error) {
	theirs := greeting.GetIntroduction()
	peer := Address{HostPort: theirs.GetAddress(), DirectoryID: greeting.GetDirectoryId(), NodeID: greeting.GetNodeId()}
	isChecked := h.shouldCheck(greeting.GetKind(), theirs)
	if isChecked {
		if caller, err = h.checkClone(peer, theirs.GetProcess(), began); err != nil {
			return caller, err
		}
	}
	welcome.DirectoryId = h.config.DirectoryID
	if welcome.Introduction, err = h.introduce(h.config.Advertise, mark); err != nil || !isChecked {
		return caller, err
	}
	return caller, h.rollback.CheckPeer(peer.NodeID, peer.DirectoryID, theirs.GetLastIndex(), mark)
}

func (h *Handshaker) refusalReason(greeting *peerpb.Greeting, proved bool) string {
	_, clusterID := h.local.History()
	switch {
	case !proved:
		return secretsDiffer + ": use the same secret_file on every node"
	case greeting.GetProtocol() != config.Protocol:
		return fmt.Sprintf("expected peer protocol %d, got %d: run one release on every node",
			config.Protocol, greeting.GetProtocol())
	case greeting.GetClusterName() != h.config.ClusterName:
		return fmt.Sprintf("cluster mismatch: this is cluster %q", h.config.ClusterName)
	case greeting.GetClusterId() != "" && clusterID != "" && greeting.GetClusterId() != clusterID:
		return "cluster mismatch: this is cluster " + clusterID
	case greeting.GetTo() != h.config.NodeID:
		return "this is node " + h.config.NodeID // released peers match this text
	case greeting.GetKind() == peerpb.Kind_KIND_ASK:
		return ""
	case h.local.ClosedReason() != "":
		if len(greeting.GetHistoryId()) > 0 {
			caller := greeting.GetNodeId()
			h.contactedBy.Store(&caller)
		}
		return h.local.ClosedReason()
	case greeting.GetToDirectoryId() != "" && h.config.DirectoryID != "" &&
		greeting.GetToDirectoryId() != h.config.DirectoryID: // reported on the node itself, where its operator reads it
		return LostDiskError(h.config.NodeID).Error()
	case h.hasOtherEpoch(greeting.GetHistoryId()):
		return fmt.Sprintf("this cluster's epoch is not %s: a cluster that was restored or recovered refuses nodes "+
			"with older data; start the node with an empty data directory and a new node.id",
			hex.EncodeToString(greeting.GetHistoryId()))
	case h.hasOtherDirectory(greeting.GetNodeId(), greeting.GetDirectoryId()):
		return LostDiskError(greeting.GetNodeId()).Error()
	}
	return ""
}

func (h *Handshaker) hasOtherDirectory(nodeID, directoryID string) bool {
	known := h.local.DirectoryOf(nodeID)
	return known != "" && directoryID != "" && known != directoryID
}

// hasOtherEpoch reports whether a peer has another history id than this node. A single member creates its own id, so it
// accepts none from a peer.
func (h *Handshaker) hasOtherEpoch(history []byte) bool {
	mine, _ := h.local.History()
	if len(history) == 0 {
		return false
	}
	if len(mine) == 0 {
		return h.local.IsOnlyMember()
	}
	return string(history) != string(mine)
}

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
	// secret may be empty, which is meant for loopback: anyone can then make a valid proof.
	secret []byte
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

// ErrRefused means that the handshake was refused.
var ErrRefused = errors.New("refused")

// errOtherSecret is the ErrRefused of a peer that does not know the secret that this node proved.
var errOtherSecret = fmt.Errorf("%w", ErrRefused)

// ErrOtherDirectory means that a node has a member's id but another data directory. Its disk was lost, and with it the
// votes and acknowledgements that the member had given.
var ErrOtherDirectory = errors.New("a member with another data directory")

// LostDiskError returns the error for such a node, with the remedy.
func LostDiskError(nodeID string) error {
	return fmt.Errorf("%s is %w. A node that lost its disk needs a new id: start it with another node.id (NODE_ID) "+
		"and node.bootstrap = false, then `raftkv members replace %s NEW_ID` at another member. But keep its data if "+
		"it was removed and added again: a member has missed that, and catches up only under another leader, so "+
		"start all members", nodeID, ErrOtherDirectory, nodeID)
}

// sign returns the HMAC that proves that the sender of a message knows the secret.
func (h *Handshaker) sign(messageType string, body []byte, nonces ...[]byte) []byte {
	mac := hmac.New(sha256.New, h.secret)
	for _, part := range append([][]byte{[]byte("raftkv-sidecar"), []byte(messageType), body}, nonces...) {
		// Each part is prefixed with its length, so that bytes cannot be shifted from one part into the next.
		var length [4]byte
		binary.BigEndian.PutUint32(length[:], uint32(len(part)))
		mac.Write(length[:])
		mac.Write(part)
	}
	return mac.Sum(nil)
}

func (h *Handshaker) send(connection net.Conn, messageType string, message proto.Message, nonces ...[]byte) error {
	body, err := proto.Marshal(message)
	if err != nil {
		return err
	}
	return write(connection, &peerpb.Sealed{Body: body, Proof: h.sign(messageType, body, nonces...)})
}

// receive reads a signed message into message, and returns the handshaker whose secret has signed it: h, or
// h.previous while the secret is being rotated. For any other signature it returns nil, nil, so that the caller can
// send a reason for its refusal.
func (h *Handshaker) receive(connection net.Conn, messageType string, message proto.Message, nonces ...[]byte,
) (*Handshaker, error) {
	var sealed peerpb.Sealed
	if err := read(connection, &sealed); err != nil {
		return nil, err
	}
	if err := proto.Unmarshal(sealed.GetBody(), message); err != nil {
		return nil, fmt.Errorf("received an invalid %s: %w", messageType, err)
	}
	for signer := h; signer != nil; signer = signer.previous {
		if hmac.Equal(sealed.GetProof(), signer.sign(messageType, sealed.GetBody(), nonces...)) {
			return signer, nil
		}
	}
	return nil, nil
}

// write sends one handshake message, preceded by its length in two bytes.
func write(connection net.Conn, message proto.Message) error {
	data, err := proto.Marshal(message)
	if err != nil {
		return err
	}
	_, err = connection.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(data))), data...))
	return err
}

// read receives one handshake message, which is preceded by its length in two bytes. It returns errSpeaksTLS if those
// bytes are the beginning of a TLS handshake instead.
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
	// rand.Read never fails.
	_, _ = rand.Read(data)
	return data
}

// Initiate runs the handshake as the connecting side: it reads the peer's challenge, sends a signed greeting, and
// returns the peer's signed welcome. The deadline applies only to the handshake.
func (h *Handshaker) Initiate(connection net.Conn, peer Address, kind peerpb.Kind, deadline time.Time,
) (*peerpb.Welcome, error) {
	if err := connection.SetDeadline(deadline); err != nil {
		return nil, err
	}
	var challenge peerpb.Challenge
	if err := read(connection, &challenge); err != nil {
		return nil, fmt.Errorf("%s sent no handshake challenge: %w", peer.NodeID, err)
	}
	greeting, err := h.newGreeting(peer.NodeID, kind)
	if err != nil {
		return nil, err
	}
	if err := h.send(connection, "greeting", greeting, challenge.GetNonce()); err != nil {
		return nil, err
	}
	var welcome peerpb.Welcome
	signer, err := h.receive(connection, "welcome", &welcome, challenge.GetNonce(), greeting.GetNonce())
	if err != nil {
		return nil, fmt.Errorf("%s did not complete the handshake: %w", peer.NodeID, err)
	}
	isAuthentic := signer != nil
	if err := h.checkWelcome(peer, greeting, &welcome, isAuthentic); err != nil {
		return nil, err
	}
	return &welcome, connection.SetDeadline(time.Time{})
}

// newGreeting returns the message with which this node identifies itself to the node that it has dialled.
func (h *Handshaker) newGreeting(to string, kind peerpb.Kind) (*peerpb.Greeting, error) {
	introduction, err := h.introduce(h.config.Advertise, h.marks()[to])
	if err != nil {
		return nil, err
	}
	history, clusterID := h.local.History()
	return &peerpb.Greeting{
		Protocol:    config.Protocol,
		ClusterName: h.config.ClusterName,
		ClusterId:   clusterID,
		NodeId:      h.config.NodeID,
		To:          to,
		Kind:        kind,
		DirectoryId: h.config.DirectoryID,
		HistoryId:   history,
		Nonce:       nonce(),

		ToDirectoryId: h.local.DirectoryOf(to),
		Introduction:  introduction,
	}, nil
}

// checkWelcome returns an error if a peer's response to this node's greeting is a refusal, or shows that the peer
// must be refused. isAuthentic says whether the response was signed with the cluster's secret.
func (h *Handshaker) checkWelcome(peer Address, greeting *peerpb.Greeting, welcome *peerpb.Welcome, isAuthentic bool,
) error {
	// This check comes first, because a refusal may carry the evidence that this node's own log was rolled back.
	if isAuthentic && h.shouldCheck(greeting.GetKind(), welcome.GetIntroduction()) {
		if err := h.checkRollbacks(peer, greeting, welcome); err != nil {
			return fmt.Errorf("the connection to %s is %w: %w", peer.NodeID, ErrRefused, err)
		}
	}
	refusal := welcome.GetRefused()
	// A query only reads a node's status, so it may reach a node that has lost its data directory.
	isQuery := greeting.GetKind() == peerpb.Kind_KIND_ASK
	switch {
	case strings.HasPrefix(refusal, secretsDiffer):
		return fmt.Errorf("%s %w: %s", peer.NodeID, errOtherSecret, refusal)
	case refusal != "":
		return fmt.Errorf("%s %w: %s", peer.NodeID, ErrRefused, refusal)
	case !isAuthentic:
		return fmt.Errorf("%s does not know the cluster's secret", peer.NodeID)
	case !isQuery && h.hasOtherDirectory(peer.NodeID, welcome.GetDirectoryId()):
		return LostDiskError(peer.NodeID)
	}
	return nil
}

// checkRollbacks returns an error if this node's log or the dialled peer's lacks its mark: the newest entry that the
// other side knows it to have synced. Both checks always run.
func (h *Handshaker) checkRollbacks(peer Address, greeting *peerpb.Greeting, welcome *peerpb.Welcome) error {
	theirs := welcome.GetIntroduction()
	ownMark, peerMark := theirs.GetMark(), greeting.GetIntroduction().GetMark()
	ownErr := h.rollback.CheckOwn(Process{NodeID: peer.NodeID, ID: theirs.GetProcess(), HostPort: peer.HostPort}, ownMark)
	peerErr := h.rollback.CheckPeer(peer.NodeID, welcome.GetDirectoryId(), theirs.GetLastIndex(), peerMark)
	return cmp.Or(ownErr, peerErr)
}

// Accept runs the handshake as the listening side: it sends a challenge, reads the peer's signed greeting, and responds
// with a welcome, which may be a refusal. It returns the greeting of an admitted peer.
func (h *Handshaker) Accept(connection net.Conn, deadline time.Time) (*peerpb.Greeting, error) {
	if err := connection.SetDeadline(deadline); err != nil {
		return nil, err
	}
	challenge := nonce()
	// A mark is the newest entry that a member is known to have synced. The marks are read before the peer reads its
	// last index, or a peer whose log grows meanwhile would seem to have lost entries.
	marks := h.marks()
	began := time.Now()
	if err := write(connection, &peerpb.Challenge{Nonce: challenge}); err != nil {
		return nil, err
	}
	var greeting peerpb.Greeting
	signer, err := h.receive(connection, "greeting", &greeting, challenge)
	if err != nil {
		return nil, err
	}

	isAuthentic := signer != nil
	welcome, caller := h.newWelcome(&greeting, isAuthentic, marks[greeting.GetNodeId()], began)
	refusal := welcome.GetRefused()
	// While the secret is being rotated, the welcome is signed with the one that the peer has used.
	err = cmp.Or(signer, h).send(connection, "welcome", welcome, challenge, greeting.GetNonce())
	// A refusal is the more useful error: dialling the peer back may have used up the time for sending.
	if err != nil && refusal == "" {
		return nil, err
	}
	// This check may stop the sidecar, so it comes after the welcome, from which the peer learns the reason.
	if err := h.checkOwnRollback(caller, &greeting, welcome); err != nil {
		return nil, err
	}
	if refusal != "" {
		return nil, fmt.Errorf("%q was refused: %s", greeting.GetNodeId(), refusal)
	}
	return &greeting, connection.SetDeadline(time.Time{})
}

// newWelcome returns the response to a greeting, which may be a refusal, and the caller's process if it was verified.
func (h *Handshaker) newWelcome(greeting *peerpb.Greeting, isAuthentic bool, mark *peerpb.Mark, began time.Time,
) (*peerpb.Welcome, Process) {
	welcome := &peerpb.Welcome{Refused: h.refusalReason(greeting, isAuthentic)}
	if welcome.GetRefused() != "" {
		return welcome, Process{}
	}
	caller, err := h.admit(greeting, welcome, mark, began)
	if err != nil {
		welcome.Refused = err.Error()
	}
	return welcome, caller
}

// checkOwnRollback returns an error if a caller's greeting shows that this node's log lacks entries that it had synced.
func (h *Handshaker) checkOwnRollback(caller Process, greeting *peerpb.Greeting, welcome *peerpb.Welcome) error {
	// Only a caller that is of this cluster, and no clone, gets an introduction. Others are not believed.
	isTrusted := welcome.GetIntroduction() != nil
	if !isTrusted || !h.shouldCheck(greeting.GetKind(), greeting.GetIntroduction()) {
		return nil
	}
	return h.rollback.CheckOwn(caller, greeting.GetIntroduction().GetMark())
}

// admit fills in the welcome for a caller of this cluster. It returns an error if the caller is a clone of a member, or
// if its log ends before mark, the newest entry that it is known to have synced. began is the handshake's start.
func (h *Handshaker) admit(greeting *peerpb.Greeting, welcome *peerpb.Welcome, mark *peerpb.Mark, began time.Time,
) (caller Process, err error) {
	theirs := greeting.GetIntroduction()
	peer := Address{HostPort: theirs.GetAddress(), DirectoryID: greeting.GetDirectoryId(), NodeID: greeting.GetNodeId()}
	// Status queries, and callers of releases that send no introduction, are exempt from both checks.
	needsChecks := h.shouldCheck(greeting.GetKind(), theirs)
	if needsChecks {
		if caller, err = h.checkClone(peer, theirs.GetProcess(), began); err != nil {
			// A clone must not see the mark: it would find its log too short, and advise replacing the healthy member.
			return caller, err
		}
	}
	welcome.DirectoryId = h.config.DirectoryID
	if welcome.Introduction, err = h.introduce(h.config.Advertise, mark); err != nil {
		return caller, err
	}
	if !needsChecks {
		return caller, nil
	}
	return caller, h.rollback.CheckPeer(peer.NodeID, peer.DirectoryID, theirs.GetLastIndex(), mark)
}

// refusalReason returns why a peer's greeting is refused, or "" to accept it. isAuthentic says whether the greeting
// was signed with the cluster's secret.
func (h *Handshaker) refusalReason(greeting *peerpb.Greeting, isAuthentic bool) string {
	_, clusterID := h.local.History()
	areBothClusterIDsKnown := greeting.GetClusterId() != "" && clusterID != ""
	switch {
	case !isAuthentic:
		return secretsDiffer + ": use the same secret_file on every node"
	case greeting.GetProtocol() != config.Protocol:
		return fmt.Sprintf("expected peer protocol %d, got %d: run one release on every node",
			config.Protocol, greeting.GetProtocol())
	case greeting.GetClusterName() != h.config.ClusterName:
		return fmt.Sprintf("cluster mismatch: this is cluster %q", h.config.ClusterName)
	case areBothClusterIDsKnown && greeting.GetClusterId() != clusterID:
		return "cluster mismatch: this is cluster " + clusterID
	case greeting.GetTo() != h.config.NodeID:
		// Released peers match this text, so it must not change.
		return "this is node " + h.config.NodeID
	case greeting.GetKind() == peerpb.Kind_KIND_ASK:
		// A status query changes nothing, so it is served whatever data the two nodes have.
		return ""
	}
	return h.memberRefusalReason(greeting)
}

// memberRefusalReason returns why a peer of this cluster may not connect as a member, or "" if it may: this node
// accepts no members at present, one side has lost its data directory, or their data is of different epochs.
func (h *Handshaker) memberRefusalReason(greeting *peerpb.Greeting) string {
	if closedReason := h.local.ClosedReason(); closedReason != "" {
		if peerHasData := len(greeting.GetHistoryId()) > 0; peerHasData {
			// An existing cluster considers this node a member, which the bootstrap needs to know.
			caller := greeting.GetNodeId()
			h.contactedBy.Store(&caller)
		}
		return closedReason
	}
	expectedDirectory, ownDirectory := greeting.GetToDirectoryId(), h.config.DirectoryID
	hasLostOwnDirectory := expectedDirectory != "" && ownDirectory != "" && expectedDirectory != ownDirectory
	switch {
	case hasLostOwnDirectory:
		// The peer would notice this too, but a refusal here is logged where this node's operator reads it.
		return LostDiskError(h.config.NodeID).Error()
	case h.hasOtherEpoch(greeting.GetHistoryId()):
		return fmt.Sprintf("this cluster's epoch is not %s: a cluster that was restored or recovered refuses nodes "+
			"with older data; move the node's data directory aside, and start it with a new node.id",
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

package engine_test

import (
	"strings"
	"testing"

	"raftkv/sidecar/internal/peerpb"
	"raftkv/sidecar/internal/state"
	"raftkv/sidecar/internal/testnode"
)

func (m *member) changeMarks(change func(*peerpb.SavedMarks)) {
	m.t.Helper()
	saved, err := state.LoadMarks(m.config.Directory)
	if err != nil {
		m.t.Fatal(err)
	}
	change(saved)
	if err := state.SaveMarks(m.config.Directory, saved); err != nil {
		m.t.Fatal(err)
	}
}

// forgetMeetings removes a stopped member's record of past peer handshakes, which release 0.1.6 does not store.
func (m *member) forgetMeetings() {
	m.changeMarks(func(saved *peerpb.SavedMarks) { saved.Meetings = nil })
}

// listsItself gives a stopped member a new address, and lists that address only in the member's own configuration.
func listsItself(t *testing.T, m *member) {
	t.Helper()
	move(t, m)
	m.config.Members = map[string]string{m.config.NodeID: m.config.Advertise}
}

// A member at a new address waits until it is contacted by a peer whose configuration lists that address.
func TestAMovedMemberWaitsUntilItIsListed(t *testing.T) {
	t.Parallel()
	c := begin(t, 2, nil)
	c.leader().mustSubmit("kept")
	agree(t, c.members, "kept")
	other, moved := c.members[0], c.members[1]
	moved.stop()
	move(t, moved)
	moved.again()
	if !moved.finds("wrong_address") {
		t.Fatal(moved.engine.Status())
	}
	other.stop()
	other.config.Members = map[string]string{moved.config.NodeID: moved.config.Advertise}
	other.again()
	moved.mustSubmit("moved")
	if moved.finds("wrong_address") || other.finds("unlisted_address") {
		t.Fatal(moved.engine.Status(), other.engine.Status())
	}
}

// restartAsLocalhost makes each member advertise an address that the membership does not have.
func (c *cluster) restartAsLocalhost() {
	for _, m := range c.members {
		m.stop()
		m.config.Advertise = strings.Replace(m.config.Advertise, "127.0.0.1", "localhost", 1)
	}
	for _, m := range c.members {
		m.again()
	}
}

// The cluster works if every member advertises an alias of its listed address.
func TestMembersMayAdvertiseAnAliasOfTheirAddress(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c, leader := three(t, nil)
	c.restartAsLocalhost()
	leader.mustSubmit("later")
}

// A leader responds to a transfer request after it was replaced, so the connection to it must outlast its term.
func TestTheConnectionToAMovedLeaderOutlastsItsTerm(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c, _ := three(t, nil)
	c.restartAsLocalhost()
	follower := c.others(c.leader())[0]
	former, err := follower.engine.ConnectToLeader()
	if err != nil {
		t.Fatal(err)
	}
	follower.mustChange(transferTo(follower.config.NodeID))
	follower.engine.ProbeAll()
	if _, err := former.Probe(t.Context(), &peerpb.ProbeRequest{}); err != nil {
		t.Fatal(err)
	}
}

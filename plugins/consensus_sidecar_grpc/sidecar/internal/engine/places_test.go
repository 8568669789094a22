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

// forgetMeetings leaves a stopped member's files as release 0.1.6 does.
func (m *member) forgetMeetings() {
	m.changeMarks(func(saved *peerpb.SavedMarks) { saved.Meetings = nil })
}

// listsItself moves a stopped member, and tells only its own configuration.
func listsItself(t *testing.T, m *member) {
	t.Helper()
	move(t, m)
	m.config.Members = map[string]string{m.config.NodeID: m.config.Advertise}
}

// A member at another address waits, until a member that lists it there calls.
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

// Members that all name their listed addresses in other words find themselves there.
func TestAnotherNameForTheSameAddress(t *testing.T) {
	testnode.Long(t)
	t.Parallel()
	c, leader := three(t, nil)
	for _, m := range c.members {
		m.stop()
		m.config.Advertise = strings.Replace(m.config.Advertise, "127.0.0.1", "localhost", 1)
	}
	for _, m := range c.members {
		m.again()
	}
	leader.mustSubmit("later")
}

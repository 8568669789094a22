package state

import (
	"testing"

	"raftkv/sidecar/internal/testsyncs"
)

// The log is trimmed by what the file says, so a power loss must not undo an update.
func TestUpdateIsSyncedBeforeAndAfterItsRename(t *testing.T) {
	folder, file, _ := written(t)
	update := func() error { return file.Update(func(data *Data) { data.Base.Index++ }) }
	testsyncs.Expect(t, folder, update,
		"write state.json.new", "sync state.json.new", "rename state.json.new state.json", "sync .")
}

// A killed process may have left its rename unsynced.
func TestOpenSyncsTheDirectory(t *testing.T) {
	folder, _, _ := written(t)
	open := func() error {
		_, err := Open(folder)
		return err
	}
	testsyncs.Expect(t, folder, open, "sync .")
}

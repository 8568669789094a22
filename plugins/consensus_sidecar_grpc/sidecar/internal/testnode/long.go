package testnode

import "testing"

// Long marks a test that takes many seconds. `make matrix` runs it, and `make check` does not.
func Long(t *testing.T) {
	t.Helper()
	if testing.Short() {
		t.Skip("long")
	}
}

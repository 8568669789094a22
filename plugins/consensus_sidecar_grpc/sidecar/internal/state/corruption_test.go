package state

import (
	"bytes"
	"os"
	"reflect"
	"strings"
	"testing"
)

func written(t *testing.T) (folder string, file *File, data []byte) {
	t.Helper()
	folder = t.TempDir()
	file, err := Open(folder)
	if err == nil {
		err = file.Update(func(r *Data) { r.HistoryID, r.Base = "ab12", Base{Index: 40, Term: 3} })
	}
	if err == nil {
		data, err = os.ReadFile(file.path)
	}
	if err != nil {
		t.Fatal(err)
	}
	return folder, file, data
}

// A flipped bit or a truncation never changes the loaded state: it is harmless, or refused with the remedy.
func TestCorruptStateFileIsRefused(t *testing.T) {
	folder, file, data := written(t)
	for at := range data {
		flipped := bytes.Clone(data)
		flipped[at] ^= 1
		for _, left := range [][]byte{flipped, data[:at]} {
			if err := os.WriteFile(file.path, left, 0o600); err != nil {
				t.Fatal(err)
			}
			found, err := Open(folder)
			if err == nil && !reflect.DeepEqual(found.Get(), file.Get()) ||
				err != nil && !strings.Contains(err.Error(), "raftkv members replace") {
				t.Fatal(string(left), err)
			}
		}
	}
}

// Whatever a crash leaves in the temporary file, the previous state still loads and can be changed.
func TestCrashBeforeTheRenameChangesNothing(t *testing.T) {
	folder, file, data := written(t)
	for _, left := range [][]byte{nil, data[:len(data)/2], data, make([]byte, 2*len(data)), nil} {
		if err := os.WriteFile(file.path+".new", left, 0o600); err != nil {
			t.Fatal(err)
		}
		found, err := Open(folder)
		if err != nil || !reflect.DeepEqual(found.Get(), file.Get()) {
			t.Fatal(string(left), err)
		}
		file = found
		if err := file.Update(func(r *Data) { r.Base.Index++ }); err != nil {
			t.Fatal(err)
		}
	}
}

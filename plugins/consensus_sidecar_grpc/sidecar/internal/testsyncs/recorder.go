// Package testsyncs records the real syncs of a function, in order with the changes of files that they make durable.
//
// The kernel pauses the function at each sync (seccomp, Linux 5.5), and the changes are found by comparing the
// directory, so it does not matter which library makes the calls. The Python tests have the same recorder,
// tests/support/syncs.py.
package testsyncs

import (
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"
)

// Expect runs work, and fails the test unless the events in a directory without subdirectories are exactly these:
// "write NAME", "rename OLD NEW", "sync NAME", and "sync ." for the directory. Repetitions count as one event.
//
// Only the syncs of work's own goroutine are recorded, and work must not end the test.
func Expect(t *testing.T, directory string, work func() error, expected ...string) {
	t.Helper()
	r := &recorder{t: t, directory: directory}
	r.recordChanges()
	r.events = nil

	listeners, result := make(chan int), make(chan error, 1)
	go func() {
		// The thread is never unlocked, so it exits with the goroutine, and its seccomp filter goes with it.
		runtime.LockOSThread()
		listener, err := notifyAtSyncs()
		listeners <- listener
		if err == nil {
			err = work()
		}
		result <- err
	}()
	listener := <-listeners
	if listener < 0 {
		t.Skip("this kernel cannot report syncs: ", <-result)
	}
	defer unix.Close(listener)

	// Each sync of work stays paused until it is recorded here. The loop ends when work has returned.
	for len(result) == 0 {
		r.recordNextSync(listener)
	}
	r.must(<-result)
	r.recordChanges()
	if events := slices.Compact(r.events); !slices.Equal(events, expected) {
		t.Fatalf("expected %q, got %q", expected, events)
	}
}

type recorder struct {
	t         *testing.T
	directory string
	files     map[uint64]file // by inode
	events    []string
}

type file struct {
	name     string
	checksum uint32
}

func (r *recorder) must(err error) {
	r.t.Helper()
	if err != nil {
		r.t.Fatal(err)
	}
}

// recordChanges records an event for each file that was renamed or written since the last call. It compares the
// directory with its earlier state, and recognizes files by their inodes.
func (r *recorder) recordChanges() {
	entries, err := os.ReadDir(r.directory)
	r.must(err)
	before := r.files
	r.files = map[uint64]file{}
	for _, entry := range entries {
		inode, now := r.inspect(entry.Name())
		old, existed := before[inode]
		if existed && old.name != now.name {
			r.events = append(r.events, "rename "+old.name+" "+now.name)
		}
		if !existed || old.checksum != now.checksum {
			r.events = append(r.events, "write "+now.name)
		}
		r.files[inode] = now
	}
}

// inspect keeps the file open until the test ends, so that its inode is not reused.
func (r *recorder) inspect(name string) (uint64, file) {
	path := filepath.Join(r.directory, name)
	opened, err := os.Open(path)
	r.must(err)
	r.t.Cleanup(func() { _ = opened.Close() })
	var stat unix.Stat_t
	r.must(unix.Fstat(int(opened.Fd()), &stat))
	data, err := os.ReadFile(path)
	r.must(err)
	return stat.Ino, file{name, crc32.ChecksumIEEE(data)}
}

// notification is the kernel's struct seccomp_notif.
type notification struct {
	id        uint64
	_         [24]byte
	arguments [6]uint64
}

// response is the kernel's struct seccomp_notif_resp.
type response struct {
	id    uint64
	_     [12]byte
	flags uint32
}

// recordNextSync waits briefly for a paused sync, records it, and lets it continue.
func (r *recorder) recordNextSync(listener int) {
	const waitMS = 5
	polled := []unix.PollFd{{Fd: int32(listener), Events: unix.POLLIN}}
	if _, err := unix.Poll(polled, waitMS); !errors.Is(err, unix.EINTR) {
		r.must(err)
	}
	var call notification
	if polled[0].Revents&unix.POLLIN == 0 || !r.ioctl(listener, unix.SECCOMP_IOCTL_NOTIF_RECV, unsafe.Pointer(&call)) {
		// No sync is waiting, or a signal has interrupted the call. The caller polls again.
		return
	}

	r.recordChanges()
	r.events = append(r.events, "sync "+r.nameOf(call.arguments[0]))
	proceed := response{id: call.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
	// The response is repeated if a signal interrupts it, or the sync would stay paused forever.
	for !r.ioctl(listener, unix.SECCOMP_IOCTL_NOTIF_SEND, unsafe.Pointer(&proceed)) {
		continue
	}
}

// ioctl returns false if a signal interrupted it.
func (r *recorder) ioctl(listener int, request uintptr, argument unsafe.Pointer) bool {
	_, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(listener), request, uintptr(argument))
	if errno != 0 && errno != unix.EINTR {
		r.t.Fatal(errno)
	}
	return errno == 0
}

func (r *recorder) nameOf(descriptor uint64) string {
	path, err := os.Readlink(fmt.Sprintf("/proc/self/fd/%d", descriptor))
	r.must(err)
	directory, err := filepath.EvalSymlinks(r.directory)
	r.must(err)
	name, err := filepath.Rel(directory, path)
	r.must(err)
	return name
}

// notifyAtSyncs lets the kernel pause this thread at each sync, until the returned descriptor gets a response. It
// returns -1 with an error.
func notifyAtSyncs() (int, error) {
	var preemption unix.Sigset_t
	// Go's scheduler would interrupt the paused call with SIGURG, so that signal is blocked.
	preemption.Val[0] = 1 << (unix.SIGURG - 1)
	err := errors.Join(
		unix.PthreadSigmask(unix.SIG_BLOCK, &preemption, nil),
		unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0),
	)
	if err != nil {
		return -1, err
	}

	filter := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}, // the number of the system call
		{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: unix.SYS_FSYNC, Jt: 2},
		{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: unix.SYS_FDATASYNC, Jt: 1},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_ALLOW},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_USER_NOTIF},
	}
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	listener, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER,
		unix.SECCOMP_FILTER_FLAG_NEW_LISTENER, uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return -1, errno
	}
	return int(listener), nil
}

package testnode

import (
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"golang.org/x/sys/unix"
)

// Below the range for outgoing connections and port 0: the system could assign such a port between the check and its
// use.
const firstPort, endPort = 10_000, 32_000

var portPool struct {
	sync.Mutex
	ports        map[int]bool
	reservations *os.File // never closed, as that would release all locks
}

// FreeAddress returns an unused loopback address and reserves it until this process exits. Locks on one file
// coordinate this with raftkv_testing/ports.py.
func FreeAddress(t testing.TB) string {
	t.Helper()
	portPool.Lock()
	defer portPool.Unlock()
	if portPool.reservations == nil {
		name := filepath.Join(os.TempDir(), fmt.Sprint("raftkv-test-ports-", os.Getuid()))
		file, err := os.OpenFile(name, os.O_RDWR|os.O_CREATE|unix.O_NOFOLLOW, 0o600)
		if err != nil {
			t.Fatal(err)
		}
		portPool.reservations, portPool.ports = file, map[int]bool{}
	}
	for _, offset := range rand.Perm(endPort - firstPort) {
		port := firstPort + offset
		address := fmt.Sprint("127.0.0.1:", port)
		// A file lock does not exclude the process that holds it, so this process also remembers its own ports.
		if !portPool.ports[port] && tryReserve(port) && canListen(address) {
			portPool.ports[port] = true
			return address
		}
	}
	t.Fatalf("no port from %d to %d is free", firstPort, endPort-1)
	return ""
}

// tryReserve tries to lock the byte that stands for the port. The system unlocks it when this process exits.
func tryReserve(port int) bool {
	lock := unix.Flock_t{Type: unix.F_WRLCK, Whence: io.SeekStart, Start: int64(port), Len: 1}
	return unix.FcntlFlock(portPool.reservations.Fd(), unix.F_SETLK, &lock) == nil
}

func canListen(address string) bool {
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return false
	}
	_ = listener.Close()
	return true
}

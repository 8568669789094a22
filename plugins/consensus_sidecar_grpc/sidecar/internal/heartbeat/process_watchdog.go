// Package heartbeat keeps the sidecar's row in the node's table of heartbeats, so that the supervisor can kill a
// sidecar that hangs. raftkv_server/process/heartbeat_table.py defines the table.
package heartbeat

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// tableVariable is the environment variable that begins with the table's path and inode, separated by a comma.
	tableVariable = "RAFTKV_HEARTBEATS"
	// A row has the heartbeat count, the kind of process at kindOffset, and its name at nameOffset.
	rowBytes      = 64
	kindOffset    = 8
	nameOffset    = 9
	rowsMax       = 1000
	kindOther     = 4
	stackBytesMax = 256 << 10
	stackSignal   = syscall.Signal(50)
)

// Run claims a row in the supervisor's heartbeat table, a shared file, and writes a heartbeat to it once a second. It
// calls checkAlive between heartbeats, so they stop if that call hangs. Run returns only with an error, or at once if
// there is no supervisor.
func Run(checkAlive func()) error {
	fields := strings.Split(os.Getenv(tableVariable), ",")
	if hasSupervisor := len(fields) >= 2; !hasSupervisor {
		return nil
	}
	path, inode := fields[0], fields[1]
	table, err := openTable(path, inode)
	if err != nil {
		return err
	}
	// Closing the file frees the row, so that the supervisor expects no more heartbeats.
	defer table.Close()
	stackRequests := make(chan os.Signal, 1)
	signal.Notify(stackRequests, stackSignal)
	row, err := lockRow(table)
	if err != nil {
		return err
	}
	go dumpStacks(stackRequests, table, row)
	return writeHeartbeats(table, row, checkAlive)
}

// dumpStacks writes the stacks of all goroutines to the row's dump area whenever the supervisor requests them.
func dumpStacks(requests <-chan os.Signal, table *os.File, row int64) {
	// The first area of this size holds the rows themselves.
	offset := (row + 1) * stackBytesMax
	for range requests {
		stack := make([]byte, stackBytesMax)
		// After an error, the supervisor logs that it got no stack.
		_, _ = table.WriteAt(stack[:runtime.Stack(stack, true)], offset)
	}
}

// writeHeartbeats increments the count in a row once a second, until a write fails.
func writeHeartbeats(table *os.File, row int64, checkAlive func()) error {
	content := [rowBytes]byte{kindOffset: kindOther}
	copy(content[nameOffset:], "sidecar")
	for beats := uint64(0); ; beats++ {
		binary.LittleEndian.PutUint64(content[:], beats)
		if _, err := table.WriteAt(content[:], row*rowBytes); err != nil {
			return err
		}
		time.Sleep(time.Second)
		checkAlive()
	}
}

func openTable(path, inode string) (*os.File, error) {
	var stat unix.Stat_t
	if err := unix.Stat(path, &stat); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	if strconv.FormatUint(stat.Ino, 10) != inode {
		return nil, fmt.Errorf("%s is not the heartbeat file that the supervisor created: its inode differs", path)
	}
	return os.OpenFile(path, os.O_RDWR, 0)
}

// lockRow claims the first free row by locking its first byte, and returns the row's number.
func lockRow(table *os.File) (int64, error) {
	for row := range int64(rowsMax) {
		err := unix.FcntlFlock(table.Fd(), unix.F_SETLK, &unix.Flock_t{Type: unix.F_WRLCK, Start: row * rowBytes, Len: 1})
		if !errors.Is(err, unix.EAGAIN) {
			return row, err
		}
	}
	return 0, fmt.Errorf("the watchdog's table is full: the node has more than %d processes", rowsMax)
}

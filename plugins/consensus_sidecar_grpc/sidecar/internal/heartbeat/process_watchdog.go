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
	variable      = "RAFTKV_HEARTBEATS"
	rowBytes      = 64
	rowsMax       = 1000
	kindOther     = 4
	stackBytesMax = 256 << 10
	stackSignal   = syscall.Signal(50)
)

// Run claims a row, and then writes a heartbeat each time that probe has returned, once a second. It returns only
// with an error, or at once if there is no supervisor.
func Run(probe func()) error {
	fields := strings.Split(os.Getenv(variable), ",")
	if len(fields) < 2 {
		return nil
	}
	table, err := open(fields[0], fields[1])
	if err != nil {
		return err
	}
	defer table.Close() // frees the row, so that the supervisor expects no more heartbeats
	asked := make(chan os.Signal, 1)
	signal.Notify(asked, stackSignal)
	row, err := lockRow(table)
	if err != nil {
		return err
	}
	go func() {
		for range asked {
			stack := make([]byte, stackBytesMax)
			// After an error, the supervisor logs that it got no stack.
			_, _ = table.WriteAt(stack[:runtime.Stack(stack, true)], (row+1)*stackBytesMax)
		}
	}()
	written := [rowBytes]byte{8: kindOther}
	copy(written[9:], "sidecar")
	for beats := uint64(0); ; beats++ {
		binary.LittleEndian.PutUint64(written[:], beats)
		if _, err := table.WriteAt(written[:], row*rowBytes); err != nil {
			return err
		}
		time.Sleep(time.Second)
		probe()
	}
}

func open(path, inode string) (*os.File, error) {
	var stat unix.Stat_t
	if err := unix.Stat(path, &stat); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	if strconv.FormatUint(stat.Ino, 10) != inode {
		return nil, fmt.Errorf("%s is not the heartbeat file that the supervisor created: its inode differs", path)
	}
	return os.OpenFile(path, os.O_RDWR, 0)
}

func lockRow(table *os.File) (int64, error) {
	for row := range int64(rowsMax) {
		err := unix.FcntlFlock(table.Fd(), unix.F_SETLK, &unix.Flock_t{Type: unix.F_WRLCK, Start: row * rowBytes, Len: 1})
		if !errors.Is(err, unix.EAGAIN) {
			return row, err
		}
	}
	return 0, fmt.Errorf("the watchdog's table is full: the node has more than %d processes", rowsMax)
}

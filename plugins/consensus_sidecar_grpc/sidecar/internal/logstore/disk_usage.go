package logstore

import (
	"os"
	"path/filepath"
	"syscall"
)

// DiskUsage returns the number of segment files in a log's directory, and the free space of its file system.
func DiskUsage(directory string) (segments int, freeBytes uint64, err error) {
	var disk syscall.Statfs_t
	if err := syscall.Statfs(directory, &disk); err != nil {
		return 0, 0, err
	}
	files, err := os.ReadDir(directory)
	for _, file := range files {
		if filepath.Ext(file.Name()) == ".wal" {
			segments++
		}
	}
	return segments, disk.Bavail * uint64(disk.Bsize), err
}

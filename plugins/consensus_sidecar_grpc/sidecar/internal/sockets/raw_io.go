// Package sockets reads and writes without waking the monitor thread of Go's runtime.
//
// In an idle process, each ordinary system call wakes that thread, which then polls every 20 µs in case the call
// blocks. Calls on Go's sockets never block, so they need no monitor. Waiting and deadlines stay with the runtime.
package sockets

import (
	"io"
	"net"
	"os"
	"syscall"
	"unsafe"
)

type socket struct {
	net.Conn
	raw syscall.RawConn
}

// Wrap returns a connection that behaves like the given one, which must be TCP or a UNIX stream. It returns a
// connection without a socket unchanged.
func Wrap(connection net.Conn) net.Conn {
	if system, ok := connection.(syscall.Conn); ok {
		if raw, err := system.SyscallConn(); err == nil {
			return &socket{connection, raw}
		}
	}
	return connection
}

// Read implements net.Conn. When the callback returns false, the runtime waits for data and calls it again.
func (s *socket) Read(into []byte) (int, error) {
	if len(into) == 0 {
		return 0, nil
	}
	var count int
	var errno syscall.Errno
	err := s.raw.Read(func(descriptor uintptr) bool {
		count, errno = rawSyscall(syscall.SYS_READ, descriptor, into)
		return errno != syscall.EAGAIN
	})
	if err == nil && errno == 0 && count == 0 {
		return 0, io.EOF
	}
	return count, s.netError("read", err, errno)
}

// Write implements net.Conn. When the callback returns false, the runtime waits for buffer space and calls it again.
func (s *socket) Write(data []byte) (int, error) {
	var count int
	var errno syscall.Errno
	err := s.raw.Write(func(descriptor uintptr) bool {
		for errno = 0; count < len(data) && errno == 0; {
			var part int
			part, errno = rawSyscall(syscall.SYS_WRITE, descriptor, data[count:])
			count += part
		}
		return errno != syscall.EAGAIN
	})
	return count, s.netError("write", err, errno)
}

// rawSyscall makes a read or write system call without telling Go's scheduler, and repeats it if a signal interrupts it.
// It returns the number of bytes transferred.
func rawSyscall(number, descriptor uintptr, data []byte) (int, syscall.Errno) {
	for {
		syncForRaceDetector()
		count, _, errno := syscall.RawSyscall(number, descriptor, uintptr(unsafe.Pointer(&data[0])), uintptr(len(data)))
		syncForRaceDetector()
		if errno == 0 {
			return int(count), 0
		}
		if errno != syscall.EINTR {
			return 0, errno
		}
	}
}

// netError returns the error that package net would, for a failed wait or a failed call; nil if neither failed.
func (s *socket) netError(operation string, err error, errno syscall.Errno) error {
	if wait, ok := err.(*net.OpError); ok {
		wait.Op = operation
	}
	if err != nil || errno == 0 {
		return err
	}
	return &net.OpError{
		Op: operation, Net: s.LocalAddr().Network(), Source: s.LocalAddr(), Addr: s.RemoteAddr(),
		Err: os.NewSyscallError(operation, errno),
	}
}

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

func (s *socket) Read(into []byte) (int, error) {
	if len(into) == 0 {
		return 0, nil
	}
	var done int
	var errno syscall.Errno
	err := s.raw.Read(func(descriptor uintptr) bool {
		done, errno = call(syscall.SYS_READ, descriptor, into)
		return errno != syscall.EAGAIN
	})
	if err == nil && errno == 0 && done == 0 {
		return 0, io.EOF
	}
	return done, s.failure("read", err, errno)
}

func (s *socket) Write(data []byte) (int, error) {
	var done int
	var errno syscall.Errno
	err := s.raw.Write(func(descriptor uintptr) bool {
		for errno = 0; done < len(data) && errno == 0; {
			var part int
			part, errno = call(syscall.SYS_WRITE, descriptor, data[done:])
			done += part
		}
		return errno != syscall.EAGAIN
	})
	return done, s.failure("write", err, errno)
}

func call(number, descriptor uintptr, data []byte) (int, syscall.Errno) {
	for {
		order()
		done, _, errno := syscall.RawSyscall(number, descriptor, uintptr(unsafe.Pointer(&data[0])), uintptr(len(data)))
		order()
		if errno == 0 {
			return int(done), 0
		}
		if errno != syscall.EINTR {
			return 0, errno
		}
	}
}

// failure returns the error that package net would, for a failed wait or a failed call; nil if neither failed.
func (s *socket) failure(operation string, err error, errno syscall.Errno) error {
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

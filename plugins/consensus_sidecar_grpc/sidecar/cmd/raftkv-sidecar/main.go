// Command raftkv-sidecar runs consensus for one RaftKV node, which starts it. docs-boundary.md describes the
// contract.
//
//	raftkv-sidecar run        reads a line of JSON and then frames from standard input, a socket, until that closes
//	raftkv-sidecar try        checks files, or connections to members, and prints the result as JSON
//	raftkv-sidecar version    prints versions as JSON
package main

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"os/signal"
	"runtime"
	"runtime/debug"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/protobuf/proto"

	"raftkv/sidecar/internal/config"
	pb "raftkv/sidecar/internal/consensuspb"
	"raftkv/sidecar/internal/engine"
	"raftkv/sidecar/internal/frames"
	"raftkv/sidecar/internal/heartbeat"
	"raftkv/sidecar/internal/peers"
	"raftkv/sidecar/internal/report"
	"raftkv/sidecar/internal/service"
	"raftkv/sidecar/internal/sockets"
)

// version is the version of the distribution. The build sets it.
var version = "unknown"

// stopGracePeriod is the time for the response to Stop to reach the node.
const stopGracePeriod = 2 * time.Second

func main() {
	if len(os.Args) != 2 {
		usage()
	}
	switch os.Args[1] {
	case "run":
		run()
	case "try":
		dryRun()
	case "version":
		_ = json.NewEncoder(os.Stdout).Encode(map[string]any{
			"version": version, "protocol": config.Protocol, "built_with": builtWith(),
		})
	default:
		usage()
	}
}

func usage() {
	fmt.Fprintln(os.Stderr, "usage: raftkv-sidecar run | try | version    (started by a RaftKV node; do not run it by hand)")
	os.Exit(report.ExitConfiguration)
}

// builtWith returns the versions of Go and of the Raft library in this program.
func builtWith() string {
	raft := ""
	if info, ok := debug.ReadBuildInfo(); ok {
		for _, module := range info.Deps {
			if module.Path == "github.com/hashicorp/raft" {
				raft = ", hashicorp/raft " + module.Version
			}
		}
	}
	return runtime.Version() + raft
}

// exiter exits with the statuses of docs-boundary.md.
type exiter struct {
	logger *slog.Logger
	once   sync.Once
}

// Fatal logs the reason and exits the process. Further callers block until it has exited.
func (p *exiter) Fatal(code int, reason string) {
	p.once.Do(func() {
		p.logger.Error(reason, "fatal", true, "status", code)
		os.Exit(code)
	})
	select {}
}

// exitCleanly exits the process with status 0, unless Fatal is already exiting it.
func (p *exiter) exitCleanly() {
	p.once.Do(func() { os.Exit(report.ExitOK) })
}

// run reads the configuration from standard input, which is a socket to the node, and then serves the node until exit.
func run() {
	faults := &exiter{logger: report.New(os.Stderr, slog.LevelInfo)}
	dieWithParent(faults)
	node, err := net.FileConn(os.Stdin)
	if err != nil {
		faults.Fatal(report.ExitConfiguration, fmt.Sprintf("standard input must be a socket from a node: %v", err))
	}
	node = sockets.Wrap(node)
	input := bufio.NewReaderSize(node, 128<<10)
	line, err := input.ReadSlice('\n')
	if err != nil {
		faults.Fatal(report.ExitConfiguration, fmt.Sprintf("cannot read the configuration from standard input: %v", err))
	}
	settings, err := config.Read(line)
	if err != nil {
		faults.Fatal(report.ExitConfiguration, err.Error())
	}
	// config.Read has checked the level already.
	level, _ := settings.Level()
	faults.logger = report.New(os.Stderr, level)
	serve(settings, frames.New(node, input), faults)
}

// serveFrames serves the node's frames. The sidecar exits when the socket closes.
func serveFrames(socket *frames.Socket, handle frames.Handler, faults *exiter) {
	err := socket.Serve(handle)
	if errors.Is(err, frames.ErrInvalidFrame) {
		faults.Fatal(report.ExitNode, fmt.Sprintf("cannot read from the node process: %v", err))
	}
	faults.exitCleanly()
}

// dieWithParent makes the kernel kill this process when the node dies, even if this process is suspended.
func dieWithParent(faults *exiter) {
	// The setting belongs to a thread, and the main thread lives as long as the process.
	runtime.LockOSThread()
	if err := unix.Prctl(unix.PR_SET_PDEATHSIG, uintptr(unix.SIGKILL), 0, 0, 0); err != nil {
		faults.Fatal(report.ExitConfiguration, fmt.Sprintf("prctl(PR_SET_PDEATHSIG): %v", err))
	}
}

// serve opens the consensus engine and serves the node's requests until the process exits.
func serve(settings *config.Config, socket *frames.Socket, faults *exiter) {
	// These two goroutines start before the engine opens, so that a closed socket or a hang is noticed meanwhile too.
	// They use member only after opened is closed.
	var member *engine.Engine
	opened := make(chan struct{})
	go serveFrames(socket, func(kind pb.Frame, message []byte) (proto.Message, error) {
		<-opened
		return service.HandleFrame(member, kind, message)
	}, faults)
	go sendHeartbeats(faults, func() {
		<-opened
		// Both calls take the engine's locks, so a deadlock stops the heartbeats.
		member.BasicStatus()
		member.Members()
	})
	member, err := engine.Open(settings, socket, faults.logger, faults)
	if err != nil {
		faults.Fatal(exitStatusOf(err), err.Error())
	}
	close(opened)
	serveGRPC(settings, member, faults)
	faults.exitCleanly()
}

// sendHeartbeats shows the supervisor that this process is alive, for as long as checkAlive keeps returning.
func sendHeartbeats(faults *exiter, checkAlive func()) {
	if err := heartbeat.Run(checkAlive); err != nil {
		faults.logger.Warn("cannot send heartbeats to the supervisor; it will not detect a hang of the sidecar",
			"error", err.Error())
	}
}

// serveGRPC serves the node's gRPC calls until the node calls Stop or the process receives SIGTERM.
func serveGRPC(settings *config.Config, member *engine.Engine, faults *exiter) {
	listener, err := service.Listen(settings.SidecarAddress)
	if err != nil {
		faults.Fatal(exitStatusOf(err), fmt.Sprintf("sidecar_address: %v", err))
	}
	stoppedByNode := make(chan struct{}, 1)
	server := service.New(member, settings.Session, service.BuildInfo{Version: version, BuiltWith: builtWith()},
		func() { stoppedByNode <- struct{}{} })
	sigterm := make(chan os.Signal, 1)
	signal.Notify(sigterm, syscall.SIGTERM)
	// The supervisor process handles these two signals.
	signal.Ignore(syscall.SIGINT, syscall.SIGHUP)
	go func() {
		select {
		case <-stoppedByNode:
			// The Stop call has shut the engine down already.
		case <-sigterm:
			const transferLeadership = false
			member.Stop(transferLeadership, 0)
		}
		// Calls in progress may finish, but only within the grace period.
		time.AfterFunc(stopGracePeriod, server.Stop)
		server.GracefulStop()
	}()
	if err := server.Serve(listener); err != nil {
		faults.Fatal(report.ExitConfiguration, fmt.Sprintf("sidecar_address: %v", err))
	}
}

// exitStatusOf returns the exit status for an error during the start.
func exitStatusOf(err error) int {
	var pathErr *os.PathError
	var networkErr *net.OpError
	switch {
	case errors.Is(err, peers.ErrTLS):
		// This case comes first, because a missing TLS file would also match the disk errors below.
		return report.ExitConfiguration
	case errors.As(err, &networkErr):
		return report.ExitAddress
	case errors.Is(err, engine.ErrRefused):
		return report.ExitMismatch
	case errors.As(err, &pathErr), errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EIO),
		errors.Is(err, engine.ErrDirectoryLocked):
		return report.ExitDisk
	}
	return report.ExitMismatch
}

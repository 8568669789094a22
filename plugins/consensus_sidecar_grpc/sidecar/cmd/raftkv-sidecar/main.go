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

// version of the distribution, set by the build.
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
	level, _ := settings.Level() // checked by config.Read
	faults.logger = report.New(os.Stderr, level)
	serve(settings, frames.New(node, input), faults)
}

// serveFrames serves the node's frames. The sidecar exits when the socket closes.
func serveFrames(socket *frames.Socket, response frames.Handler, faults *exiter) {
	err := socket.Serve(response)
	if errors.Is(err, frames.ErrInvalidFrame) {
		faults.Fatal(report.ExitNode, fmt.Sprintf("cannot read from the node process: %v", err))
	}
	faults.once.Do(func() { os.Exit(report.ExitOK) })
}

// dieWithParent makes the kernel kill this process when the node dies, even if this process is suspended.
func dieWithParent(faults *exiter) {
	// The setting belongs to a thread, and the main thread lives as long as the process.
	runtime.LockOSThread()
	if err := unix.Prctl(unix.PR_SET_PDEATHSIG, uintptr(unix.SIGKILL), 0, 0, 0); err != nil {
		faults.Fatal(report.ExitConfiguration, fmt.Sprintf("prctl(PR_SET_PDEATHSIG): %v", err))
	}
}

func serve(settings *config.Config, socket *frames.Socket, faults *exiter) {
	var member *engine.Engine
	opened := make(chan struct{})
	go serveFrames(socket, func(kind pb.Frame, message []byte) (proto.Message, error) {
		<-opened
		return service.HandleFrame(member, kind, message)
	}, faults)
	go func() {
		// Both calls take the engine's locks, so a deadlock stops the heartbeat.
		if err := heartbeat.Run(func() { <-opened; member.BasicStatus(); member.Members() }); err != nil {
			faults.logger.Warn("cannot send heartbeats to the supervisor; it will not detect a hang of the sidecar",
				"error", err.Error())
		}
	}()
	member, err := engine.Open(settings, socket, faults.logger, faults)
	if err != nil {
		faults.Fatal(exitStatusOf(err), err.Error())
	}
	close(opened)
	listener, err := service.Listen(settings.SidecarAddress)
	if err != nil {
		faults.Fatal(exitStatusOf(err), fmt.Sprintf("sidecar_address: %v", err))
	}
	stop := make(chan struct{}, 1)
	server := service.New(member, settings.Session, service.BuildInfo{Version: version, BuiltWith: builtWith()},
		func() { stop <- struct{}{} })
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGTERM)
	signal.Ignore(syscall.SIGINT, syscall.SIGHUP) // the supervisor handles both
	go func() {
		select {
		case <-stop:
		case <-signals:
			member.Stop(false, 0)
		}
		time.AfterFunc(stopGracePeriod, server.Stop)
		server.GracefulStop()
	}()
	if err := server.Serve(listener); err != nil {
		faults.Fatal(report.ExitConfiguration, fmt.Sprintf("sidecar_address: %v", err))
	}
	faults.once.Do(func() { os.Exit(report.ExitOK) })
}

// exitStatusOf returns the exit status for an error during the start.
func exitStatusOf(err error) int {
	var path *os.PathError
	var network *net.OpError
	switch {
	case errors.Is(err, peers.ErrTLS): // before disk errors, as it may be a missing file
		return report.ExitConfiguration
	case errors.As(err, &network):
		return report.ExitAddress
	case errors.Is(err, engine.ErrRefused):
		return report.ExitMismatch
	case errors.As(err, &path), errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EIO),
		errors.Is(err, engine.ErrDirectoryLocked):
		return report.ExitDisk
	}
	return report.ExitMismatch
}

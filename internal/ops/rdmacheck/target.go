package rdmacheck

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"sync"
	"syscall"

	"github.com/kvd-io/kvd/rdma"
)

// The counter of the data region is in its last line, where every READ of that region ends.
const (
	dataRegion rdma.RegionID = 1
	dataBytes                = 32 << 10
)

// A request is a message from the client, which sends the next one only after it has the reply.
type request struct {
	Offer []byte // see rdma.Domain.Accept
	Crash bool
}

// A reply comes from the target, or from the server once the target has ended. The first reply on a
// connection has the regions' descriptors, and precedes all requests.
type reply struct {
	ControlAttr, DataAttr []byte
	Answer                []byte
	Unlocked              bool   // the target has lost its lock; the next reply says how it has ended
	Killed                bool   // the target has died of SIGKILL
	Unsupported           string // why the host cannot use the transport at all
	Error                 string
}

// socketFD is the file descriptor of a target's connection to its client.
const socketFD = 3

// Serve runs a target for one connection at a time, until ctx is done. The command must start a process
// that calls [TargetSocket] and [RunTarget]. Serve closes the listener.
func Serve(ctx context.Context, listener *net.TCPListener, command []string) error {
	defer listener.Close()
	stop := context.AfterFunc(ctx, func() { _ = listener.Close() })
	defer stop()
	for {
		socket, err := listener.AcceptTCP()
		if ctx.Err() != nil {
			return nil
		}
		if err != nil {
			return err
		}
		last := superviseTarget(ctx, socket, command)
		_ = json.NewEncoder(socket).Encode(last) // the client may have left
		_ = socket.Close()
	}
}

// superviseTarget runs a target, and returns the reply that says how it ended.
//
// The target holds a file lock from before it opens a device, as a node holds the lock of its data
// directory. The client is told as soon as that lock is free, which may be long before the target has
// exited, because a node that restarts in a new PID namespace can observe nothing else.
func superviseTarget(ctx context.Context, socket *net.TCPConn, command []string) reply {
	file, err := socket.File()
	if err != nil {
		return reply{Error: err.Error()}
	}
	defer file.Close()
	held, contender, err := newLock()
	if err != nil {
		return reply{Error: "create a lock for the target: " + err.Error()}
	}
	defer contender.Close()
	var stderr bytes.Buffer
	cmd := exec.CommandContext(ctx, command[0], command[1:]...)
	cmd.ExtraFiles = []*os.File{file, held}
	cmd.Stderr = &stderr
	err = cmd.Start()
	_ = held.Close() // leaves the target as the only holder
	if err != nil {
		return reply{Error: "start the target: " + err.Error()}
	}
	lockErr := syscall.Flock(int(contender.Fd()), syscall.LOCK_EX)
	if lockErr == nil {
		_ = json.NewEncoder(socket).Encode(reply{Unlocked: true}) // the client may have left
	}
	err = cmd.Wait()
	if lockErr != nil {
		return reply{Error: "wait for the target's lock: " + lockErr.Error()}
	}
	var exit *exec.ExitError
	if errors.As(err, &exit) && exit.Sys().(syscall.WaitStatus).Signal() == syscall.SIGKILL {
		return reply{Killed: true}
	}
	return reply{Error: fmt.Sprintf("the target has ended: %v: %s", err, bytes.TrimSpace(stderr.Bytes()))}
}

// newLock opens a temporary file twice, and locks it through the first descriptor. The file has no name.
func newLock() (held, contender *os.File, err error) {
	held, err = os.CreateTemp("", "kvd-check-")
	if err != nil {
		return nil, nil, err
	}
	defer func() { _ = os.Remove(held.Name()) }()
	err = syscall.Flock(int(held.Fd()), syscall.LOCK_EX)
	if err == nil {
		contender, err = os.OpenFile(held.Name(), os.O_RDWR, 0)
	}
	if err != nil {
		return nil, nil, errors.Join(err, held.Close())
	}
	return held, contender, nil
}

// TargetSocket returns the connection to the client, in a process that [Serve] has started.
func TargetSocket() (net.Conn, error) {
	file := os.NewFile(socketFD, "socket")
	defer file.Close()
	return net.FileConn(file)
}

// RunTarget exposes changing memory to the client at the other end of the socket, until the client leaves.
// It kills the calling process if the client asks for that.
func RunTarget(ctx context.Context, provider rdma.Provider, socket io.ReadWriter) error {
	err := runTarget(ctx, provider, socket)
	if errors.Is(err, rdma.ErrUnsupported) {
		return json.NewEncoder(socket).Encode(reply{Unsupported: err.Error()})
	}
	return err
}

func runTarget(ctx context.Context, provider rdma.Provider, socket io.ReadWriter) error {
	control, err := rdma.AllocMemory("kvd-check-control", lineBytes, rdma.MemoryOptions{})
	if err != nil {
		return err
	}
	defer func() { _ = control.Free() }()
	data, err := rdma.AllocMemory("kvd-check-data", dataBytes, rdma.MemoryOptions{})
	if err != nil {
		return err
	}
	defer func() { _ = data.Free() }()

	target, err := provider.NewTarget(rdma.TargetConfig{NodeID: 1, BootID: rand.Uint64()})
	if err != nil {
		return err
	}
	defer target.Close()
	domain, err := target.NewDomain("check")
	if err != nil {
		return err
	}
	var first reply
	if first.ControlAttr, err = domain.Register(rdma.ControlRegion, control); err != nil {
		return err
	}
	if first.DataAttr, err = domain.Register(dataRegion, data); err != nil {
		return err
	}

	var counting sync.WaitGroup
	defer counting.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	counting.Go(func() {
		for n := uint64(1); ctx.Err() == nil; n++ {
			storeCounter(control.Bytes(), n)
			storeCounter(data.Bytes()[dataBytes-lineBytes:], n)
		}
	})
	return answerRequests(ctx, domain, socket, first)
}

func answerRequests(ctx context.Context, domain rdma.Domain, socket io.ReadWriter, first reply) error {
	requests := json.NewDecoder(socket)
	replies := json.NewEncoder(socket)
	for next := first; ; {
		if err := replies.Encode(next); err != nil {
			return err
		}
		var req request
		if err := requests.Decode(&req); err != nil {
			return err
		}
		if req.Crash {
			return syscall.Kill(os.Getpid(), syscall.SIGKILL)
		}
		answer, _, err := domain.Accept(ctx, rdma.Peer{Name: "check"}, req.Offer)
		next = reply{Answer: answer}
		if err != nil {
			next.Error = err.Error()
		}
	}
}

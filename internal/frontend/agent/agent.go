//go:build linux

package agent

import (
	"errors"
	"fmt"
	"net"
	"os"
	"runtime/debug"
	"sync"
	"time"
)

const (
	// idleTimeout is how long the agent outlives its last connection. It avoids a restart between
	// short-lived clients.
	idleTimeout = 500 * time.Millisecond
	// startTimeout is how long a new agent waits for its first connection.
	startTimeout = 10 * time.Second
)

// Serve handles connections until none has been open for a short time. It closes l.
func Serve(l *net.UnixListener) {
	var (
		backends backendSet
		wg       sync.WaitGroup
		mu       sync.Mutex
		open     int // number of open connections; guarded by mu
	)
	defer wg.Wait()
	stop := func() { _ = l.Close() }
	idle := time.AfterFunc(startTimeout, stop)
	count := func(delta int) {
		mu.Lock()
		defer mu.Unlock()
		open += delta
		if open == 0 {
			idle.Reset(idleTimeout)
		} else {
			idle.Stop()
		}
	}
	for {
		c, err := l.AcceptUnix()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil { // out of file descriptors or memory
			time.Sleep(10 * time.Millisecond)
			continue
		}
		count(1)
		wg.Go(func() {
			defer count(-1)
			defer reportPanic()
			if sock, err := newSocket(c); err == nil {
				serveConn(sock, &backends)
			}
		})
	}
}

// reportPanic confines a bug to the connection that triggered it. The agent's other connections may
// hold checkpoints that are half written.
func reportPanic() {
	if p := recover(); p != nil {
		_, _ = fmt.Fprintf(os.Stderr, "kvd-agent: closed a connection after a panic: %v\n%s", p, debug.Stack())
	}
}

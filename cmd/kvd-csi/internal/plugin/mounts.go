package plugin

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"sync"
	"time"

	"github.com/kvd-io/kvd/cmd/kvd-csi/internal/ipc"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/frontend/mount"
)

const (
	// standInDelay is how long the mounter must be gone before stand-ins start. By then its children have
	// been killed too.
	standInDelay = time.Second
	// mounterStartTimeout is how long a new mount waits for a mounter to start.
	mounterStartTimeout = 15 * time.Second
)

var errNoMounter = errors.New("kvd's mounter is not running on this host; check its DaemonSet")

// A held is a mount whose descriptors the plugin keeps.
type held struct {
	spec       ipc.Spec
	files      ipc.Files
	endStandIn func() // nil unless one is running
}

// An attempt is a request to the mounter for a mount.
type attempt struct {
	spec ipc.Spec
	done chan struct{}
	err  error
}

// mounts is the plugin's side of the connection to the mounter. It is safe for concurrent use.
type mounts struct {
	dir     ipc.Dir
	log     *slog.Logger
	mayExit chan struct{} // closed when no mount depends on this process

	mu       sync.Mutex
	mounter  *ipc.Conn // nil if there is none
	held     map[string]*held
	attempts map[string]*attempt
	leaving  bool
	exit     func()
}

func newMounts(dir ipc.Dir, log *slog.Logger) *mounts {
	m := &mounts{
		dir:      dir,
		log:      log,
		mayExit:  make(chan struct{}),
		held:     map[string]*held{},
		attempts: map[string]*attempt{},
	}
	m.exit = sync.OnceFunc(func() { close(m.mayExit) })
	return m
}

// run keeps a connection to the mounter until ctx is done.
func (m *mounts) run(ctx context.Context) {
	seen := time.Now()
	for {
		conn, err := ipc.Dial(m.dir)
		switch {
		case err == nil:
			m.converse(conn)
			seen = time.Now()
		case errors.Is(err, ipc.ErrNoMounter) && time.Since(seen) >= standInDelay:
			m.standIn()
		}
		if !syncutil.Sleep(ctx, ipc.PollInterval) {
			return
		}
	}
}

func (m *mounts) converse(conn *ipc.Conn) {
	defer conn.Close()
	m.greet(conn)
	connected, disconnect := context.WithCancel(context.Background())
	defer disconnect()
	for message, ok := conn.Receive(); ok; message, ok = conn.Receive() {
		if message.Kind == ipc.Synced {
			go m.answerProbes(connected)
		}
		m.handle(message)
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.mounter = nil
	m.log.Info("the mounter has gone; calls wait for the next one", "mounts", len(m.held))
}

func (m *mounts) greet(conn *ipc.Conn) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.log.Info("connected to the mounter", "mounts", len(m.held))
	m.mounter = conn
	for id, h := range m.held {
		h.dismissStandIn() // only one process may use the state
		conn.Send(ipc.Message{Kind: ipc.Hold, ID: id, Spec: h.spec, Files: h.files})
	}
	for id, a := range m.attempts {
		conn.Send(ipc.Message{Kind: ipc.Start, ID: id, Spec: a.spec})
	}
	if m.leaving {
		conn.Send(ipc.Message{Kind: ipc.Leave})
	}
}

func (m *mounts) sendLocked(message ipc.Message) {
	if m.mounter != nil {
		m.mounter.Send(message)
	}
}

func (m *mounts) handle(message ipc.Message) {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch id := message.ID; message.Kind {
	case ipc.Hold:
		m.dropLocked(id)
		m.held[id] = &held{spec: message.Spec, files: message.Files}
		m.settleLocked(id, nil)
		// The last volume may have gone while the two processes were apart.
		if _, err := os.Stat(m.dir.Mount(id)); errors.Is(err, os.ErrNotExist) {
			m.stopLocked(id)
		}
	case ipc.Ended:
		m.dropLocked(id)
		m.settleLocked(id, errors.New(message.Error))
	case ipc.Leave:
		m.exit()
	}
}

func (m *mounts) dropLocked(id string) {
	if h := m.held[id]; h != nil {
		h.dismissStandIn()
		h.files.Close()
		delete(m.held, id)
	}
}

func (m *mounts) settleLocked(id string, err error) {
	if a := m.attempts[id]; a != nil {
		a.err = err
		close(a.done)
		delete(m.attempts, id)
	}
}

// start returns once the mount with the given ID exists. It replaces one that has ended.
func (m *mounts) start(ctx context.Context, id string, spec ipc.Spec) error {
	a := m.attempt(id, spec)
	if a == nil {
		return nil
	}
	check := time.NewTicker(mounterStartTimeout)
	defer check.Stop()
	for {
		select {
		case <-a.done:
			return a.err
		case <-ctx.Done():
			return fmt.Errorf("wait for the mounter: %w; see its log", ctx.Err())
		case <-check.C:
			if !m.connected() {
				return errNoMounter
			}
		}
	}
}

// attempt returns nil if the mount exists.
func (m *mounts) attempt(id string, spec ipc.Spec) *attempt {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.held[id] == nil && m.attempts[id] == nil {
		m.attempts[id] = &attempt{spec: spec, done: make(chan struct{})}
		m.sendLocked(ipc.Message{Kind: ipc.Start, ID: id, Spec: spec})
	}
	return m.attempts[id]
}

func (m *mounts) connected() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.mounter != nil
}

// stop ends a mount whose directory has been removed. It does not wait for the mounter.
func (m *mounts) stop(id string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.stopLocked(id)
}

func (m *mounts) stopLocked(id string) {
	m.dropLocked(id)
	m.settleLocked(id, errors.New("the volume was removed"))
	m.sendLocked(ipc.Message{Kind: ipc.Stop, ID: id})
}

// standIn starts a process for each mount that only lets killed callers go. Without one, a container
// that closes a file on its way out could never exit, and its pod could not be deleted.
func (m *mounts) standIn() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.leaving && len(m.held) == 0 {
		m.exit()
	}
	for id, h := range m.held {
		if h.endStandIn != nil {
			continue
		}
		leave, left := make(chan struct{}), make(chan struct{})
		s := &mount.Supervisor{
			Executable: h.files.Executable(),
			Fallback:   h.files.Executable(),
			Args:       []string{"kvd", mount.StandInCommand},
			Device:     h.files.Device,
			State:      h.files.State,
			Resumed:    true,
			Leave:      leave,
			Logger:     m.log.With("mount", id),
		}
		go func() {
			defer close(left)
			_ = s.Run(context.Background()) // if the mount has ended, the next mounter reports that
		}()
		h.endStandIn = func() {
			close(leave)
			<-left
		}
	}
}

func (h *held) dismissStandIn() {
	if h.endStandIn != nil {
		h.endStandIn()
		h.endStandIn = nil
	}
}

// leave returns once the process can exit without ending a mount.
func (m *mounts) leave() {
	m.mu.Lock()
	m.leaving = true
	m.sendLocked(ipc.Message{Kind: ipc.Leave})
	m.mu.Unlock()
	<-m.mayExit
}

func readySocket(dir ipc.Dir) string { return dir.Path("ready.sock") }

// answerProbes makes [Ready] succeed until ctx is done.
func (m *mounts) answerProbes(ctx context.Context) {
	l, err := listen(readySocket(m.dir))
	if err != nil {
		m.log.Warn("failed to report readiness", "err", err)
		return
	}
	context.AfterFunc(ctx, func() { _ = l.Close() })
	for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
		_ = conn.Close()
	}
}

// Ready returns an error unless the plugin and the mounter that share dir are connected.
func Ready(dir ipc.Dir) error {
	conn, err := net.Dial("unix", readySocket(dir))
	if err != nil {
		return fmt.Errorf("the plugin and the mounter are not both running: %w", err)
	}
	return conn.Close()
}

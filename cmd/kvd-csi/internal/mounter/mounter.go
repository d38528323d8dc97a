// Package mounter is the process of the CSI driver that serves mounts. It runs a [mount.Supervisor] for
// each, and knows nothing of pods or volumes.
package mounter

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/kvd-io/kvd/cmd/kvd-csi/internal/ipc"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/frontend/mount"
)

// maxPause is how long calls on one mount wait while the others prepare for the mounter's exit.
const maxPause = 5 * time.Second

// Config configures a mounter.
type Config struct {
	Dir ipc.Dir
	// Program is the path of kvd.
	Program string
	// Flags are passed to each "kvd mount".
	Flags  []string
	Logger *slog.Logger
}

// An entry is a mount. The mounter's mutex guards the fields that change.
type entry struct {
	id    string
	spec  ipc.Spec
	files ipc.Files // Device is nil until the mount has been ready
	ctx   context.Context
	stop  context.CancelFunc

	leave   context.CancelFunc // asks the serving process to leave
	leaving bool
	paused  bool // no process serves the mount
}

type mounter struct {
	cfg     Config
	changed syncutil.Notifier

	mu     sync.Mutex
	mounts map[string]*entry
	plugin *ipc.Conn // has been sent every mount; nil if there is none
	// pluginLeaves is set once the plugin may exit, so that its descriptors no longer count.
	pluginLeaves bool
	exiting      bool
}

// Run serves mounts until ctx is done and the next mounter could take them over without any program
// noticing. The process must then exit.
func Run(ctx context.Context, cfg Config) error {
	lock, err := cfg.Dir.Lock(ctx, "mounter", cfg.Logger)
	if err != nil {
		return err
	}
	defer func() { _ = lock.Close() }()
	listener, err := ipc.Listen(cfg.Dir)
	if err != nil {
		return err
	}
	defer func() { _ = listener.Close() }()
	m := &mounter{cfg: cfg, mounts: map[string]*entry{}}
	go m.accept(listener)
	<-ctx.Done()
	m.handOver()
	return nil
}

// update changes the state. It does nothing once the mounter has decided to exit.
func (m *mounter) update(f func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if !m.exiting {
		f()
		m.changed.Notify()
	}
}

// await reports whether a condition on the state has become true before ctx was done.
func (m *mounter) await(ctx context.Context, condition func() bool) bool {
	for {
		changed := m.changed.Changed()
		m.mu.Lock()
		met := condition()
		m.mu.Unlock()
		if met {
			return true
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return false
		}
	}
}

func (m *mounter) accept(listener *ipc.Listener) {
	for {
		conn, err := listener.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil {
			m.cfg.Logger.Warn("failed to accept the plugin's connection; will retry", "err", err)
			time.Sleep(time.Second)
			continue
		}
		m.update(func() { m.greetLocked(conn) })
		for message, ok := conn.Receive(); ok; message, ok = conn.Receive() {
			m.update(func() { m.handleLocked(message) })
		}
		m.update(func() { m.plugin = nil })
		conn.Close()
	}
}

func (m *mounter) greetLocked(plugin *ipc.Conn) {
	m.cfg.Logger.Info("the plugin has connected", "mounts", len(m.mounts))
	m.plugin, m.pluginLeaves = plugin, false
	for _, e := range m.mounts {
		m.shareLocked(e)
	}
	m.sendLocked(ipc.Message{Kind: ipc.Synced})
}

func (m *mounter) sendLocked(message ipc.Message) {
	if m.plugin != nil && !m.plugin.Send(message) {
		m.plugin = nil
	}
}

func (m *mounter) shareLocked(e *entry) {
	if e.files.Device != nil {
		m.sendLocked(ipc.Message{Kind: ipc.Hold, ID: e.id, Spec: e.spec, Files: e.files})
	}
}

func (m *mounter) handleLocked(message ipc.Message) {
	e := m.mounts[message.ID]
	switch {
	case message.Kind == ipc.Hold && e == nil:
		m.addLocked(message)
	case message.Kind == ipc.Hold:
		message.Files.Close()
	case message.Kind == ipc.Start && e == nil:
		if err := m.startLocked(message); err != nil {
			m.sendLocked(ipc.Message{Kind: ipc.Ended, ID: message.ID, Error: err.Error()})
		}
	case message.Kind == ipc.Stop && e != nil:
		e.stop()
		if e.paused {
			m.endLocked(e, nil)
		}
	case message.Kind == ipc.Leave:
		m.pluginLeaves = true
		m.sendLocked(message)
	}
}

func (m *mounter) startLocked(message ipc.Message) error {
	if err := compat.CheckProtocol("the CSI plugin", message.Protocol, "the mounter", compat.Protocol); err != nil {
		return err
	}
	files, err := m.newFiles()
	if err != nil {
		return err
	}
	message.Files = files
	m.addLocked(message)
	return nil
}

func (m *mounter) newFiles() (ipc.Files, error) {
	program, err := os.Open(m.cfg.Program)
	if err != nil {
		return ipc.Files{}, err
	}
	state, err := mount.NewState()
	if err != nil {
		_ = program.Close()
		return ipc.Files{}, err
	}
	return ipc.Files{State: state, Program: program}, nil
}

func (m *mounter) addLocked(message ipc.Message) {
	e := &entry{id: message.ID, spec: message.Spec, files: message.Files}
	e.ctx, e.stop = context.WithCancel(context.Background())
	m.mounts[e.id] = e
	m.serveLocked(e)
}

// serveLocked starts to supervise a mount that no process serves.
func (m *mounter) serveLocked(e *entry) {
	stay, leave := context.WithCancel(context.Background())
	e.leave = leave
	e.leaving = false
	e.paused = false
	s := &mount.Supervisor{
		Executable: m.cfg.Program,
		Fallback:   e.files.Executable(),
		Args:       m.args(e),
		Device:     e.files.Device,
		State:      e.files.State,
		Resumed:    e.files.Device != nil,
		Leave:      stay.Done(),
		Logger:     m.cfg.Logger.With("mount", e.id),
	}
	s.Ready = func() {
		m.update(func() {
			if e.files.Device == nil {
				e.files.Device = s.Device
				m.shareLocked(e)
			}
		})
	}
	go func() {
		defer leave()
		err := s.Run(e.ctx)
		m.update(func() {
			e.paused = errors.Is(err, mount.ErrLeft) && e.files.Device != nil && e.ctx.Err() == nil
			if !e.paused {
				e.files.Device = s.Device
				m.endLocked(e, err)
			}
		})
	}()
}

func (m *mounter) args(e *entry) []string {
	args := slices.Concat([]string{"kvd", "mount"}, m.cfg.Flags, []string{"--allow-other", "--owner=any"})
	if _, err := os.Stat(m.cfg.Dir.TokenFile(e.id)); err == nil {
		args = append(args, "--token-file="+m.cfg.Dir.TokenFile(e.id))
	}
	if e.spec.Revision != "" {
		args = append(args, "--revision="+e.spec.Revision)
	}
	if e.spec.SkipInvalid {
		args = append(args, "--skip-invalid")
	}
	if e.spec.FileMode != 0 {
		args = append(args, fmt.Sprintf("--file-mode=%04o", e.spec.FileMode))
	}
	if e.spec.ReadOnly {
		args = append(args, "--read-only")
	} else if objecturl.Is(e.spec.Namespace) {
		args = append(args, "--writable")
	}
	return append(args, "--", e.spec.Namespace+"/"+e.spec.Prefix, m.cfg.Dir.Point(e.id))
}

func (m *mounter) endLocked(e *entry, cause error) {
	ended := ipc.Message{Kind: ipc.Ended, ID: e.id, Error: "it was unmounted"}
	if cause != nil {
		ended.Error = fmt.Sprintf("%.8000s", cause)
		m.cfg.Logger.Warn("a mount has ended", "mount", e.id, "namespace", e.spec.Namespace, "err", cause)
	}
	e.stop()
	e.files.Close()
	delete(m.mounts, e.id)
	m.sendLocked(ended)
}

// handOver returns once all mounts are paused and the plugin holds them. A program that keeps a file open
// for writing postpones that, as does the lack of a plugin, and all mounts are served in the meantime.
func (m *mounter) handOver() {
	for {
		m.cfg.Logger.Info("stopping once the plugin holds all mounts, and no file is being written")
		// Only writable mounts can be slow to pause, so the others need not wait for them.
		if m.held() && m.pause(writableMount) && m.pause(anyMount) && m.exit() {
			return
		}
		var busy []*entry
		m.update(func() { busy = m.resumeLocked() })
		m.await(context.Background(), func() bool { return m.mayRetryLocked(busy) })
	}
}

// mayRetryLocked reports whether it is time for the next attempt to exit. A busy mount pauses whenever it
// can, and must then be served again even if there is no plugin.
func (m *mounter) mayRetryLocked(busy []*entry) bool {
	if len(busy) == 0 {
		return m.heldLocked()
	}
	return slices.ContainsFunc(busy, func(e *entry) bool {
		ended := m.mounts[e.id] != e
		return e.paused || ended
	})
}

func writableMount(e *entry) bool { return !e.spec.ReadOnly }

func anyMount(*entry) bool { return true }

func (m *mounter) held() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.heldLocked()
}

// heldLocked reports whether every mount would outlive this process.
func (m *mounter) heldLocked() bool {
	return len(m.mounts) == 0 || (m.plugin != nil && !m.pluginLeaves)
}

func (m *mounter) pausedLocked(selected func(*entry) bool) bool {
	for _, e := range m.mounts {
		if selected(e) && !e.paused {
			return false
		}
	}
	return true
}

// pause asks the processes of the selected mounts to leave, and reports whether all have in time.
func (m *mounter) pause(selected func(*entry) bool) bool {
	m.update(func() {
		for _, e := range m.mounts {
			if selected(e) {
				e.leaving = true
				e.leave()
			}
		}
	})
	ctx, cancel := context.WithTimeout(context.Background(), maxPause)
	defer cancel()
	return m.await(ctx, func() bool { return m.pausedLocked(selected) })
}

// resumeLocked serves the paused mounts again. It returns those whose process has yet to leave.
func (m *mounter) resumeLocked() (busy []*entry) {
	for _, e := range m.mounts {
		if e.paused {
			m.serveLocked(e)
		} else if e.leaving {
			busy = append(busy, e)
		}
	}
	return busy
}

// exit decides to exit, if that would lose nothing.
func (m *mounter) exit() (exiting bool) {
	m.update(func() {
		exiting = m.heldLocked() && m.pausedLocked(anyMount)
		m.exiting = exiting
	})
	return exiting
}

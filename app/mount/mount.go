package mount

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/kvd-io/kvd/app/mount/filesystem"
	"github.com/kvd-io/kvd/app/mount/fuseconn"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/syncutil"
)

// settleTime is how long a mount that is stopping stays after the last change. The program has yet
// to get the result of its close, and may go on to rename the file or to write the next one.
const idleTime = time.Second

// NoTimeout is a timeout that never expires. The SDK would replace zero with a default.
const NoTimeout = 10 * 365 * 24 * time.Hour

// checkTimeout bounds the first request of a new mount, for which no program is waiting yet.
const checkTimeout = time.Minute

// listingTTL is how long a listing of the origin is reused. It lets the lookup of a directory, its
// time and its entries share one request.
const listingTTL = time.Second

// Config configures a mount. All fields are required unless they say otherwise.
type Config struct {
	filesystem.Config

	// Source names the mount in the mount table.
	Source string
	// Snapshot makes the mount table name the revision too. See [Point.Snapshot].
	Snapshot bool
	// Name identifies the mount's readers on the status page.
	Name string
	// AllowOther gives users other than the one who mounts access to the files.
	AllowOther bool
}

// DefaultTTL returns the default of Config.TTL for a namespace that accepts writes or does not.
func DefaultTTL(writable bool) time.Duration {
	if writable {
		return time.Second
	}
	return time.Minute
}

// A Mount is a file system that this process serves.
type Mount struct {
	fs         *filesystem.FS
	conn       *fuseconn.Conn
	dispatcher *fuseconn.Dispatcher
	log        *slog.Logger
	cancel     context.CancelFunc // ends the background work
}

// Start serves a namespace in the background, and mounts it unless the session has been resumed.
// The caller must call Stop or Leave, and only then close the Client.
func Start(session *Session, point Point, cfg Config) (*Mount, error) {
	cfg.TTL = cmp.Or(cfg.TTL, DefaultTTL(cfg.Client.Writable()))
	readOnly, err := isReadOnly(session, cfg)
	if err != nil {
		return nil, err
	}
	cfg.ReadOnly = readOnly
	if !cfg.WriteThrough { // otherwise other hosts write directly to the origin
		cfg.Client = cfg.Client.CacheListings(min(cfg.TTL, listingTTL))
	}
	fs := filesystem.New(cfg.Config, session.conn)
	if !session.resumed {
		if err := check(fs, point, cfg); err != nil {
			return nil, err
		}
	}
	if err := fs.Restore(session.state.fileSystem()); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	m := &Mount{
		fs:         fs,
		conn:       session.conn,
		dispatcher: fs.NewDispatcher(session.conn),
		log:        cfg.Logger,
		cancel:     cancel,
	}
	if err := session.attach(point, cfg); err != nil {
		cancel()
		return nil, err
	}
	m.conn.Serve(m.dispatcher)
	fs.Start(ctx)
	go reportUsage(ctx, m.conn, cfg.Client, cfg.Name)
	session.send(message{Ready: true}, nil)
	return m, nil
}

// isReadOnly reports whether a mount must refuse writes. Without permission they would fail only at
// close, whose result many programs ignore. The kernel is told once, so a later token changes nothing.
func isReadOnly(session *Session, cfg Config) (bool, error) {
	switch {
	case cfg.ReadOnly, !cfg.Client.Writable(), cfg.Client.Revision() != "":
		return true, nil
	case session.resumed:
		return session.state.readOnly, nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), min(cfg.Timeout, checkTimeout))
	defer cancel()
	// Testing the lock of any key needs write permission, and changes nothing.
	_, err := cfg.Client.ConflictingLock(ctx, []byte("any"), client.Shared)
	if errors.Is(err, client.ErrDenied) {
		cfg.Logger.Warn("mounting read-only; to write, mount with a token that has write permission", "err", err)
		return true, nil
	}
	if err != nil {
		return false, fmt.Errorf("check the permission to write to %s: %w", cfg.Source, err)
	}
	return false, nil
}

// check reports the problems of a new mount that programs would otherwise see only as error numbers.
func check(fs *filesystem.FS, point Point, cfg Config) error {
	if err := fs.CheckRead(checkTimeout); err != nil {
		return fmt.Errorf("read %s: %w", cfg.Source, err)
	}
	if cfg.ReadOnly {
		return nil
	}
	if point.Covers(cfg.SpoolDir) {
		return fmt.Errorf("use the spool directory: %s is inside the mount point; choose another with --spool-dir",
			cfg.SpoolDir)
	}
	if err := fs.CheckSpool(); err != nil {
		return fmt.Errorf("use the spool directory: %w; choose another with --spool-dir", err)
	}
	return nil
}

// Stop waits until programs no longer use the mount or ctx is done, and then fails all calls. It
// commits the files that are being appended to, as if their writers had been killed. It returns an
// error that names any other unfinished files, which keep their previous contents.
//
// Stop does not unmount. A job that is still running would then write to the directory beneath.
func (m *Mount) Stop(ctx context.Context) error {
	defer m.cancel()
	if keys := m.fs.DirtyKeys(); len(keys) > 0 {
		m.log.Info("waiting for programs to close files", "keys", keys)
	}
	for !(m.fs.Idle(idleTime) && m.unused()) && syncutil.Sleep(ctx, 50*time.Millisecond) {
	}
	var err error
	if !m.unused() {
		err = errors.New("stop: programs were still using the mount, and now get errors")
	}
	m.conn.Disconnect()
	err = errors.Join(err, m.fs.CommitLogs())
	if keys := m.fs.DirtyKeys(); len(keys) > 0 {
		return errors.Join(err, fmt.Errorf("stop: discarded the changes to files that were still open: %q", keys))
	}
	return err
}

func (m *Mount) unused() bool {
	select {
	case <-m.conn.Done():
		return true
	default:
		return m.conn.Idle(idleTime)
	}
}

// Quiesce waits for a moment at which another process can take over without any program noticing,
// and holds back all requests from then on. It returns false, and serves on, if ctx is done first.
func (m *Mount) Quiesce(ctx context.Context) bool {
	if keys := m.fs.BusyKeys(); len(keys) > 0 {
		m.log.Info("postponing the restart until programs close files", "keys", keys)
	}
	for {
		// Committing first keeps the pause short, and avoids it during an outage.
		if m.commitForRestart() {
			m.conn.Pause()
			if m.drain(ctx) && m.commitForRestart() {
				m.fs.SaveDigests()
				return true
			}
			m.conn.Serve(m.dispatcher)
		}
		if !syncutil.Sleep(ctx, idleTime/4) {
			return false
		}
	}
}

// save commits the logs, and reports whether a restart would now lose nothing.
func (m *Mount) commitForRestart() bool {
	// A call that waits for a lock may never drain, and each attempt holds back all others.
	if len(m.fs.BusyKeys()) > 0 || m.conn.AwaitsLock() {
		return false
	}
	_ = m.fs.CommitLogs() // a writer learns of a failure from its next call
	return len(m.fs.DirtyKeys()) == 0
}

// drain reports whether the requests that change something have ended soon enough.
func (m *Mount) drain(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, idleTime/4)
	defer cancel()
	for m.conn.Changing() {
		if !syncutil.Sleep(ctx, time.Millisecond) {
			return false
		}
	}
	return true
}

// Leave leaves the mount to the next serving process. Unless Quiesce has succeeded, programs see
// the same as after a crash.
func (m *Mount) Leave() {
	m.conn.Leave()
	m.cancel()
}

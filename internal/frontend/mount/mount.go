package mount

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/syncutil"
	"github.com/kvd-io/kvd/internal/frontend/mount/filesystem"
	"github.com/kvd-io/kvd/internal/frontend/mount/fuseconn"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// idleTime is how long a mount must go unused before Stop considers its programs finished. A
// program that has just closed a file may go on to rename it or to write the next one.
const idleTime = time.Second

// NoTimeout is a value of Config.Timeout that in practice never expires. Zero cannot serve that
// purpose, because package client replaces it with a default.
const NoTimeout = 10 * 365 * 24 * time.Hour

// checkTimeout bounds each request with which a new mount checks its access, so that its user learns what
// is wrong.
const checkTimeout = time.Minute

// ParseFileMode parses a value of Config.FileMode, in octal.
func ParseFileMode(text string) (uint32, error) {
	mode, err := strconv.ParseUint(text, 8, 9)
	if err != nil || mode == 0 {
		return 0, errors.New("expected permission bits in octal, such as 0644 or 0755")
	}
	return uint32(mode), nil
}

// Config configures a mount. All fields are required unless they say otherwise.
type Config struct {
	filesystem.Config

	// Source names the mount in the mount table.
	Source string
	// Snapshot adds the ID of the Client's revision to the mount's entry in the mount table, so
	// that a later mount on the same directory can keep that revision. See [Point.Snapshot].
	Snapshot bool
	// Name is the job name under which the status page shows the programs that read from the mount.
	Name string
	// AllowOther gives users other than the one who mounts access to the files.
	AllowOther bool
	// RequireEntries makes a new mount fail with [ErrEmpty] if its root directory is empty.
	RequireEntries bool
}

// ErrEmpty means that a mount would show nothing, as when its source is misspelled.
var ErrEmpty = errors.New("the source has no objects")

// A Mount is a file system that this process serves.
type Mount struct {
	fs         *filesystem.FS
	session    *Session
	conn       *fuseconn.Conn
	dispatcher *fuseconn.Dispatcher
	log        *slog.Logger
	cancel     context.CancelFunc // ends the background work
}

// Start serves a namespace in the background. It also mounts the file system on point, unless an
// earlier serving process has done so. The caller must call Stop or Leave, and only then close
// cfg.Client. ctx can interrupt only the start.
func Start(ctx context.Context, session *Session, point Point, cfg Config) (*Mount, error) {
	ctx, cancelChecks := context.WithTimeout(ctx, cfg.Timeout)
	defer cancelChecks()
	cfg.MaxAge = cmp.Or(cfg.MaxAge, filesystem.DefaultMaxAge(cfg.Client.Writable()))
	readOnly, err := isReadOnly(ctx, session, cfg)
	if err != nil {
		return nil, err
	}
	cfg.ReadOnly = readOnly
	cfg.Client = cfg.Client.CacheListings(filesystem.SplitMaxAge(cfg.MaxAge).Short)
	fs := filesystem.New(cfg.Config, session.conn)
	if !session.resumed {
		if err := check(ctx, fs, point, cfg); err != nil {
			return nil, err
		}
	}
	// Programs such as os.walk take an error for a missing file, and would see part of a dataset.
	cfg.Client.AwaitCredentials()
	if err := fs.Restore(session.state.fileSystem()); err != nil {
		return nil, err
	}
	background, cancel := context.WithCancel(context.WithoutCancel(ctx))
	m := &Mount{
		fs:         fs,
		session:    session,
		conn:       session.conn,
		dispatcher: fs.NewDispatcher(session.conn),
		log:        cfg.Logger,
		cancel:     cancel,
	}
	if err := session.attach(point, cfg); err != nil {
		cancel()
		return nil, err
	}
	fs.Start(background)
	m.conn.Serve(m.dispatcher)
	go reportUsage(background, m.conn, cfg.Client, cfg.Name)
	session.send(message{Ready: true}, nil)
	return m, nil
}

// isReadOnly reports whether a mount must refuse writes. A mount whose access token lacks write
// permission is read-only, because writes would otherwise fail only at close, whose result many
// programs ignore. The kernel is told whether a mount is read-only only when mounting, so a process
// that takes over an existing mount keeps the original answer even if the token has changed.
func isReadOnly(ctx context.Context, session *Session, cfg Config) (bool, error) {
	switch {
	case cfg.ReadOnly, !cfg.Client.Writable(), cfg.Client.Revision() != "":
		return true, nil
	case cfg.Direct:
		return false, nil // there is no token
	case session.resumed:
		return session.state.readOnly, nil
	}
	// Probe for write permission by testing the lock of an arbitrary key. That request needs the
	// permission but changes nothing.
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	_, err := cfg.Client.ConflictingLock(ctx, []byte("any"), core.Shared)
	if errors.Is(err, kvd.ErrDenied) {
		cfg.Logger.Warn("mounting read-only; to write, mount with a token that has write permission", "err", err)
		return true, nil
	}
	if err != nil {
		return false, fmt.Errorf("check the permission to write to %s: %w", cfg.Source, err)
	}
	return false, nil
}

// check verifies that a new mount can read its source and, if it is writable, use its spool
// directory. Failing at startup gives the user an error message, whereas programs that hit the same
// problem later would get only an errno.
func check(ctx context.Context, fs *filesystem.FS, point Point, cfg Config) error {
	empty, err := awaitListing(ctx, fs.CheckRead, cfg)
	if err != nil {
		return fmt.Errorf("read %s: %w", cfg.Source, err)
	}
	if empty && cfg.RequireEntries {
		return ErrEmpty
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

// awaitListing is like list, but waits through an outage of the origin. A job that starts again must
// not fail for what it would have outlasted while it ran.
func awaitListing(ctx context.Context, list func(context.Context) (bool, error), cfg Config) (empty bool, err error) {
	for {
		attempt, cancel := context.WithTimeout(ctx, checkTimeout)
		var scanning atomic.Bool
		empty, err = list(core.WithScanProgress(attempt, func() { scanning.Store(true) }))
		cancel()
		if scanning.Load() && errors.Is(err, context.DeadlineExceeded) {
			// No attempt may have time for the whole scan. The client itself fails one that stalls.
			cfg.Logger.Info("scanning " + cfg.Source + ", which does not list in order")
			empty, err = list(ctx)
		}
		mayBeOutage := errors.Is(err, kvd.ErrOriginUnavailable) || errors.Is(err, context.DeadlineExceeded)
		if !mayBeOutage || !syncutil.Sleep(ctx, time.Second) {
			return empty, err
		}
		cfg.Logger.Warn("still waiting for a listing of "+cfg.Source, "cause", err.Error())
	}
}

// Stop waits until programs no longer use the mount or ctx is done, and then fails all further
// calls. It commits the files that are open for appending, or as a standard output or error. Other
// files with uncommitted changes keep their previous contents, and the returned error names them. It
// also reports the writes that the cluster has lost, and the renames of directories that have not ended.
//
// Stop does not unmount, because a job that is still running would then write to the local
// directory beneath the mount.
func (m *Mount) Stop(ctx context.Context) error {
	defer m.cancel()
	if keys := m.fs.DirtyKeys(); len(keys) > 0 {
		m.log.Info("waiting for programs to close files", "keys", keys)
	}
	for !m.fs.Idle(idleTime) || !m.unused() {
		if !syncutil.Sleep(ctx, 50*time.Millisecond) {
			break
		}
	}
	var err error
	if !m.unused() {
		err = errors.New("stop: programs were still using the mount, and now get errors")
	}
	m.conn.Disconnect()
	err = errors.Join(err, m.fs.CommitLogs(), m.fs.CheckRenames())
	// A host that shuts down may stop its node first, whose own exit status then speaks for the writes.
	if loss := m.fs.CheckLoss(); errors.Is(loss, filesystem.ErrLossUnknown) {
		m.log.Warn("stopping without an answer from the cluster", "err", loss)
	} else {
		err = errors.Join(err, loss)
	}
	if keys := m.fs.DirtyKeys(); len(keys) > 0 {
		return errors.Join(err, fmt.Errorf("stop: discarded the changes to files that were still open: %q", keys))
	}
	return err
}

// unused reports whether the file system was unmounted or no program has used it for idleTime.
func (m *Mount) unused() bool {
	select {
	case <-m.conn.Done():
		return true
	default:
		return m.conn.Idle(idleTime)
	}
}

// Quiesce prepares a planned restart. It waits for a moment at which another serving process can
// take over without any program noticing, queues all requests from then on, and returns true. If
// ctx is done first, Quiesce returns false and the mount keeps serving.
func (m *Mount) Quiesce(ctx context.Context) bool {
	if keys := m.fs.BusyKeys(); len(keys) > 0 {
		m.log.Info("postponing the restart until programs close files", "keys", keys)
	}
	for {
		// Files that are open for appending must be committed while requests are paused, so that no
		// later write is left uncommitted. Commit them once before the pause too, which leaves
		// little to do during the pause. If the cluster is unreachable, this first commit fails and
		// programs are not paused in vain.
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

// commitForRestart commits the files that are open for appending, and reports whether a restart
// would now lose nothing.
func (m *Mount) commitForRestart() bool {
	// A restart of this process would lose file locks and files that are open for writing (other
	// than appending), so it must wait until there are none. It must also wait while a program is
	// blocked on acquiring a lock. Quiesce pauses new requests until the running ones finish, and a
	// lock request may never finish, so programs would be paused again and again in vain.
	if len(m.fs.BusyKeys()) > 0 || m.conn.AwaitsLock() {
		return false
	}
	// The error can be ignored, because a program whose appended data could not be committed gets
	// the error from its next operation on the file.
	_ = m.fs.CommitLogs()
	return len(m.fs.DirtyKeys()) == 0
}

// drain waits briefly for the running FUSE requests that may modify the file system, and reports
// whether they have all finished.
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

// Leave stops serving and leaves the mount to the next serving process. Unless Quiesce has
// succeeded before, programs see the same effects as after a crash.
func (m *Mount) Leave() {
	m.conn.Leave()
	m.session.send(message{Left: len(m.fs.DirtyKeys()) == 0}, nil)
	m.cancel()
}

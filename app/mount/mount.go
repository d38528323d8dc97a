package mount

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/kvd-io/kvd/app/mount/control"
	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/syncutil"
)

// settleTime is how long a mount that is stopping stays after the last change. The program has yet
// to get the result of its close, and may go on to rename the file or to write the next one.
const idleTime = time.Second

// NoTimeout is a timeout that never expires. The SDK would replace zero with a default.
const NoTimeout = 10 * forever

// checkTimeout bounds the first request of a new mount, for which no program is waiting yet.
const checkTimeout = time.Minute

// listingTTL is how long a listing of the origin is reused. It lets the lookup of a directory, its
// time and its entries share one request.
const listingTTL = time.Second

// Config configures a mount. All fields are required unless they say otherwise.
type Config struct {
	// Client selects the namespace. If it is a view of a revision, the mount never changes, and the
	// kernel caches all of it.
	Client *client.Client
	// Prefix selects the keys to show. It is empty or ends in a slash.
	Prefix string
	// Source names the mount in the mount table.
	Source string
	// Snapshot makes the mount table name the revision too. See [Point.Snapshot].
	Snapshot bool
	// Name identifies the mount's readers on the status page.
	Name string
	// ReadOnly forbids writes. It is implied if the namespace or the token does not allow them.
	ReadOnly bool
	// WriteThrough makes each change return only once the origin has it, and fail if the origin
	// refuses it. No other mount or program may write to the namespace, because refused changes are
	// discarded.
	WriteThrough bool
	// Control, if set, tells kvctl how to reach a node that only this mount uses.
	Control *control.Address

	// TTL is how long the kernel may answer stat without asking. Opening a file always asks. The
	// default is [DefaultTTL].
	TTL time.Duration
	// Timeout bounds each request to the cluster. Pass [NoTimeout] to wait through outages.
	Timeout time.Duration
	// MaxInodes is the number of files and directories above which the kernel is asked to forget
	// some.
	MaxInodes int

	// SpoolDir holds up to SpoolBytes of writes that are not sequential.
	SpoolDir   string
	SpoolBytes int64

	// UID and GID own all files. Users other than the one who mounts have access only with
	// AllowOther.
	UID, GID   uint32
	AllowOther bool
	// AnyOwner gives every user with access the rights of the owner. Unless the mount is read-only, files
	// appear to belong to its latest user.
	AnyOwner bool

	Logger *slog.Logger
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
	fs         *fileSystem
	conn       *conn
	dispatcher *dispatcher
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
	fs := newFileSystem(cfg)
	if !session.resumed {
		if err := fs.check(point); err != nil {
			return nil, err
		}
	}
	if err := fs.restore(session); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	m := &Mount{fs: fs, conn: session.conn, dispatcher: newDispatcher(fs, session.conn.initRequest()), cancel: cancel}
	if err := session.attach(point, cfg); err != nil {
		cancel()
		return nil, err
	}
	m.conn.serve(m.dispatcher)
	go fs.limitInodes(ctx)
	go reportUsage(ctx, m.conn, cfg.Client, cfg.Name)
	if fs.immutable {
		go fs.keepRevision(ctx)
	}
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

// Stop waits until programs no longer use the mount or ctx is done, and then fails all calls. It
// commits the files that are being appended to, as if their writers had been killed. It returns an
// error that names any other unfinished files, which keep their previous contents.
//
// Stop does not unmount. A job that is still running would then write to the directory beneath.
func (m *Mount) Stop(ctx context.Context) error {
	defer m.cancel()
	if keys := m.dirtyKeys(); len(keys) > 0 {
		m.fs.cfg.Logger.Info("waiting for programs to close files", "keys", keys)
	}
	for !(m.fs.inodes.isIdle(idleTime) && m.unused()) && syncutil.Sleep(ctx, 50*time.Millisecond) {
	}
	var err error
	if !m.unused() {
		err = errors.New("stop: programs were still using the mount, and now get errors")
	}
	m.conn.serve(disconnected{})
	err = errors.Join(err, m.commitLogs())
	if keys := m.dirtyKeys(); len(keys) > 0 {
		return errors.Join(err, fmt.Errorf("stop: discarded the changes to files that were still open: %q", keys))
	}
	return err
}

func (m *Mount) unused() bool {
	select {
	case <-m.conn.done:
		return true
	default:
		return m.conn.idle(idleTime)
	}
}

// Quiesce waits for a moment at which another process can take over without any program noticing,
// and holds back all requests from then on. It returns false, and serves on, if ctx is done first.
func (m *Mount) Quiesce(ctx context.Context) bool {
	if keys := m.busyKeys(); len(keys) > 0 {
		m.fs.cfg.Logger.Info("postponing the restart until programs close files", "keys", keys)
	}
	for {
		// Committing first keeps the pause short, and avoids it during an outage.
		if m.commitForRestart() {
			m.conn.serve(nil)
			if m.drain(ctx) && m.commitForRestart() {
				m.saveDigests()
				return true
			}
			m.conn.serve(m.dispatcher)
		}
		if !syncutil.Sleep(ctx, idleTime/4) {
			return false
		}
	}
}

// save commits the logs, and reports whether a restart would now lose nothing.
func (m *Mount) commitForRestart() bool {
	// A call that waits for a lock may never drain, and each attempt holds back all others.
	if len(m.busyKeys()) > 0 || m.conn.awaitsLock() {
		return false
	}
	_ = m.commitLogs() // a writer learns of a failure from its next call
	return len(m.dirtyKeys()) == 0
}

// drain reports whether the requests that change something have ended soon enough.
func (m *Mount) drain(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, idleTime/4)
	defer cancel()
	for m.conn.changing() {
		if !syncutil.Sleep(ctx, time.Millisecond) {
			return false
		}
	}
	return true
}

// Leave leaves the mount to the next serving process. Unless Quiesce has succeeded, programs see
// the same as after a crash.
func (m *Mount) Leave() {
	m.conn.leave()
	m.cancel()
}

package mount

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/syncutil"
)

// settleTime is how long a mount that is stopping stays after the last change. The program has yet to get
// the result of its close, and may go on to rename the file or to write the next one.
const settleTime = time.Second

// Config configures a mount. All fields are required unless they say otherwise.
type Config struct {
	// Client selects the namespace. If it is a view of a revision, the mount never changes, and the
	// kernel caches all of it.
	Client *client.Client
	// Prefix selects the keys to show. It is empty or ends in a slash.
	Prefix string
	// Source names the mount in the mount table.
	Source string
	// ReadOnly forbids writes. It is implied if the namespace does not accept them.
	ReadOnly bool

	// TTL is how long the kernel may answer stat without asking. Opening a file always asks. The
	// default is a second for a namespace that accepts writes, and otherwise a minute.
	TTL time.Duration
	// Timeout bounds each request to the cluster.
	Timeout time.Duration
	// MaxInodes is the number of files and directories above which the kernel is asked to forget some.
	MaxInodes int

	// StagingDir holds up to StagingBytes of writes that are not sequential.
	StagingDir   string
	StagingBytes int64

	// UID and GID own all files. Users other than the one who mounts have access only with AllowOther.
	UID, GID   uint32
	AllowOther bool

	Logger *slog.Logger
}

// A Mount is a mounted file system.
type Mount struct {
	fs    *fileSystem
	point Point
	// device tells this mount from a later one on the same point. It is empty for an inherited descriptor.
	device string
	done   chan struct{}
}

// Start mounts a namespace and serves it in the background. The caller must call Stop, and only then
// close the Client.
func Start(point Point, cfg Config) (*Mount, error) {
	if cfg.Client.Writable() {
		cfg.TTL = cmp.Or(cfg.TTL, time.Second)
	}
	cfg.TTL = cmp.Or(cfg.TTL, time.Minute)
	cfg.ReadOnly = cfg.ReadOnly || !cfg.Client.Writable() || cfg.Client.Revision() != ""
	fs := newFileSystem(cfg)
	if err := fs.check(point); err != nil {
		return nil, err
	}
	server, err := fuse.NewServer(fs, point.path, mountOptions(point, cfg))
	if err != nil {
		return nil, point.explain(err)
	}
	m := &Mount{fs: fs, point: point, done: make(chan struct{})}
	m.device, _ = point.deviceNumber()
	ctx, cancel := context.WithCancel(context.Background())
	go fs.limitInodes(ctx)
	if fs.immutable {
		go fs.keepRevision(ctx)
	}
	go func() {
		server.Serve()
		cancel()
		close(m.done)
	}()
	point.raiseReadAhead()
	return m, nil
}

// check reports the problems that would otherwise appear only as an error number in some program.
func (fs *fileSystem) check(point Point) error {
	if _, err := fs.tree.list(fs.cfg.Prefix, "", 1); err != nil {
		return fmt.Errorf("read %s: %w", fs.cfg.Source, err)
	}
	if fs.cfg.ReadOnly {
		return nil
	}
	if point.Covers(fs.cfg.StagingDir) {
		return fmt.Errorf("use the staging directory: %s is inside the mount point; choose another with --staging-dir", fs.cfg.StagingDir)
	}
	f, err := fs.staging.createFile()
	if err != nil {
		return fmt.Errorf("use the staging directory: %w; choose another with --staging-dir", err)
	}
	return f.Close()
}

func mountOptions(point Point, cfg Config) *fuse.MountOptions {
	opts := &fuse.MountOptions{
		Name: subtype, FsName: strings.ReplaceAll(cfg.Source, ",", "_"), AllowOther: cfg.AllowOther,
		DirectMount: os.Geteuid() == 0 && !point.inherited(),
		MaxWrite:    maxRequest, MaxBackground: 64,
		DisableXAttrs: true, DisableSplice: true,
		// The contents of an inode change only through this kernel, which need not check for that.
		ExplicitDataCacheControl: true,
		EnableSymlinkCaching:     cfg.Client.Revision() != "",
		// Truncation is part of the open, so that it is not committed by itself.
		ExtraCapabilities: fuse.CAP_ATOMIC_O_TRUNC,
		Logger:            slog.NewLogLogger(cfg.Logger.Handler(), slog.LevelWarn),
	}
	if cfg.ReadOnly {
		opts.Options = append(opts.Options, "ro")
	}
	if cfg.AllowOther {
		opts.Options = append(opts.Options, "default_permissions")
	}
	return opts
}

// Done returns a channel that is closed when the kernel has ended the mount, as it does after umount.
func (m *Mount) Done() <-chan struct{} { return m.done }

// Stop waits until programs have finished the files that they are writing or ctx is done, and then
// unmounts. It commits the files that are being appended to, as if their writers had been killed. It
// returns an error that names any other unfinished files, which keep their previous contents.
//
// Files that are still open can be read until the Client is closed.
func (m *Mount) Stop(ctx context.Context) error {
	if unfinished := m.unfinished(); len(unfinished) > 0 {
		m.fs.cfg.Logger.Info("waiting for programs to close files", "keys", unfinished)
	}
	for !m.fs.inodes.settled(settleTime) && syncutil.Sleep(ctx, 50*time.Millisecond) {
	}
	var err error
	select {
	case <-m.done:
	default:
		if device, ok := m.point.deviceNumber(); ok && device == m.device {
			err = m.point.detach()
		}
	}
	for _, h := range m.fs.handles.all() {
		if h.appending {
			err = errors.Join(err, h.file.commit())
		}
	}
	if unfinished := m.unfinished(); len(unfinished) > 0 {
		return errors.Join(err, fmt.Errorf("unmount: discarded the changes to files that were still open: %q", unfinished))
	}
	return err
}

// unfinished returns the keys of the files that have uncommitted changes.
func (m *Mount) unfinished() (keys []string) {
	inodes := m.fs.inodes
	for _, n := range inodes.dirtyBelow(inodes.get(rootID)) {
		keys = append(keys, inodes.key(&n))
	}
	slices.Sort(keys)
	return keys
}

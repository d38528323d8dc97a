package filesystem

import (
	"cmp"
	"errors"
	"log/slog"
	"math"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/frontend/mount/fuseconn"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// The flags with which Python opens a file in the modes "r", "w", "x", "a" and "r+".
const (
	reading   = os.O_RDONLY
	replacing = os.O_WRONLY | os.O_CREATE | os.O_TRUNC
	exclusive = os.O_WRONLY | os.O_CREATE | os.O_EXCL
	appending = os.O_WRONLY | os.O_CREATE | os.O_APPEND
	updating  = os.O_RDWR
)

// A mount stands in for the kernel: it turns system calls into the requests that Linux would send to an
// FS. It caches nothing, so every call reaches the FS. What depends on the real kernel, such as the page
// cache and inherited descriptors, is tested in test/mount.
//
// Methods that return no error fail the test instead.
type mount struct {
	t       *testing.T
	source  *source
	options []option
	state   State
	caller  fuse.Caller // of all requests; a copy of the mount with another caller shares the FS

	fs       restoredHandles
	link     *link
	notified *notifications
	log      *logBuffer
}

type option func(*Config)

func readOnly(cfg *Config)               { cfg.ReadOnly = true }
func withSpool(bytes int64) option       { return func(cfg *Config) { cfg.SpoolBytes = bytes } }
func withMaxAge(d time.Duration) option  { return func(cfg *Config) { cfg.MaxAge = d } }
func withTimeout(d time.Duration) option { return func(cfg *Config) { cfg.Timeout = d } }

// mount mounts the source on a new host.
func (s *source) mount(options ...option) *mount {
	stateFile, err := os.Create(filepath.Join(s.t.TempDir(), "state"))
	require.NoError(s.t, err)
	s.t.Cleanup(func() { _ = stateFile.Close() })
	require.NoError(s.t, stateFile.Truncate(MinRecordBytes))
	m := &mount{
		t:        s.t,
		source:   s,
		options:  options,
		state:    State{File: stateFile, LockedHandles: make([]uint64, MaxLockedHandles), RootNumber: rootID},
		caller:   fuse.Caller{Pid: uint32(os.Getpid())},
		notified: &notifications{},
		log:      &logBuffer{},
	}
	s.t.Cleanup(func() {
		if s.t.Failed() && m.log.String() != "" {
			s.t.Logf("log of a mount:\n%s", m.log.String())
		}
	})
	m.serve()
	return m
}

// serve does what a new serving process does.
func (m *mount) serve() {
	m.link = &link{}
	m.link.restore()
	cfg := Config{
		Client:     dial(m.t, m.link.route(m.source.config)),
		Direct:     m.source.config.Direct != nil,
		Timeout:    testutil.WaitTimeout,
		SpoolDir:   filepath.Dir(m.state.File.Name()),
		SpoolBytes: 64 * mib,
		Logger:     slog.New(slog.NewTextHandler(m.log, nil)),
	}
	for _, apply := range m.options {
		apply(&cfg)
	}
	const idsPerProcess = 1 << 40
	m.state.BaseID += idsPerProcess
	m.fs = restoredHandles{New(cfg, m.notified)}
	require.NoError(m.t, m.fs.Restore(m.state))
}

// crash replaces the FS with one that has only its State.
func (m *mount) crash() {
	// The old FS still has timers, which must reach neither the cluster nor the State.
	m.link.cut()
	m.fs.inodes.mu.Lock()
	m.fs.inodes.records = nil
	m.fs.inodes.mu.Unlock()
	m.state.Resumed = true
	m.serve()
}

// restart is a planned restart.
func (m *mount) restart() {
	m.t.Helper()
	require.Empty(m.t, m.fs.BusyKeys())
	require.NoError(m.t, m.fs.CommitLogs())
	m.fs.SaveDigests()
	m.crash()
}

func errorOf(status fuse.Status) error {
	if status.Ok() {
		return nil
	}
	return syscall.Errno(status)
}

func (m *mount) header(node uint64) fuse.InHeader {
	return fuse.InHeader{NodeId: node, Caller: m.caller}
}

// lookup returns the entry at a path, which is "." for the root. It follows no symbolic link.
func (m *mount) lookup(name string) (fuse.EntryOut, error) {
	out := fuse.EntryOut{NodeId: rootID}
	if name == "." {
		return out, nil
	}
	err := m.inParent(name, func(dir fuse.InHeader, base string) fuse.Status {
		out = fuse.EntryOut{}
		return m.fs.Lookup(nil, &dir, base, &out)
	})
	if err == nil && out.NodeId == 0 {
		return out, syscall.ENOENT
	}
	return out, err
}

func (m *mount) mustLookup(name string) *fuse.EntryOut {
	m.t.Helper()
	out, err := m.lookup(name)
	require.NoError(m.t, err, name)
	return &out
}

// at sends a request to the inode at a path. After ESTALE, it looks the path up again, but only once.
func (m *mount) at(name string, request func(fuse.InHeader) fuse.Status) error {
	attempt := func() error {
		found, err := m.lookup(name)
		if err != nil {
			return err
		}
		return errorOf(request(m.header(found.NodeId)))
	}
	if err := attempt(); !errors.Is(err, syscall.ESTALE) {
		return err
	}
	return attempt()
}

// inParent sends a request to the directory that contains a path.
func (m *mount) inParent(name string, request func(dir fuse.InHeader, base string) fuse.Status) error {
	return m.at(path.Dir(name), func(dir fuse.InHeader) fuse.Status { return request(dir, path.Base(name)) })
}

func (m *mount) stat(name string) (fuse.Attr, error) {
	var out fuse.AttrOut
	err := m.at(name, func(in fuse.InHeader) fuse.Status {
		return m.fs.GetAttr(nil, &fuse.GetAttrIn{InHeader: in}, &out)
	})
	return out.Attr, err
}

func (m *mount) setAttr(name string, change fuse.SetAttrInCommon) error {
	return m.at(name, func(in fuse.InHeader) fuse.Status {
		change.InHeader = in
		return m.fs.SetAttr(nil, &fuse.SetAttrIn{SetAttrInCommon: change}, &fuse.AttrOut{})
	})
}

func (m *mount) truncate(name string, size int) error {
	return m.setAttr(name, fuse.SetAttrInCommon{Valid: fuse.FATTR_SIZE, Size: uint64(size)})
}

func (m *mount) touch(name string, at time.Time) error {
	return m.setAttr(name, fuse.SetAttrInCommon{Valid: fuse.FATTR_MTIME, Mtime: uint64(at.Unix())})
}

func (m *mount) mkdir(name string) error {
	return m.inParent(name, func(dir fuse.InHeader, base string) fuse.Status {
		return m.fs.Mkdir(nil, &fuse.MkdirIn{InHeader: dir}, base, &fuse.EntryOut{})
	})
}

func (m *mount) symlink(target, name string) error {
	return m.inParent(name, func(dir fuse.InHeader, base string) fuse.Status {
		return m.fs.Symlink(nil, &dir, target, base, &fuse.EntryOut{})
	})
}

func (m *mount) readlink(name string) (string, error) {
	var target []byte
	err := m.at(name, func(in fuse.InHeader) (status fuse.Status) {
		target, status = m.fs.Readlink(nil, &in)
		return status
	})
	return string(target), err
}

// remove removes a file, a symbolic link or an empty directory.
func (m *mount) remove(name string) error {
	found, err := m.lookup(name)
	if err != nil {
		return err
	}
	return m.inParent(name, func(dir fuse.InHeader, base string) fuse.Status {
		if found.IsDir() {
			return m.fs.Rmdir(nil, &dir, base)
		}
		return m.fs.Unlink(nil, &dir, base)
	})
}

func (m *mount) rename(from, to string) error { return m.renameWithFlags(from, to, 0) }

func (m *mount) renameWithFlags(from, to string, flags uint32) error {
	if _, err := m.lookup(from); err != nil {
		return err
	}
	if _, err := m.lookup(to); err != nil && !errors.Is(err, syscall.ENOENT) {
		return err
	}
	newDir, err := m.lookup(path.Dir(to))
	if err != nil {
		return err
	}
	return m.inParent(from, func(dir fuse.InHeader, base string) fuse.Status {
		return m.fs.Rename(nil, &fuse.RenameIn{InHeader: dir, Newdir: newDir.NodeId, Flags: flags}, base, path.Base(to))
	})
}

// A descriptor is an open file.
type descriptor struct {
	m      *mount
	node   uint64
	handle uint64
	flags  uint32
	offset int // of the next write

	directIO bool
}

func (m *mount) open(name string, flags int) (*descriptor, error) {
	var out fuse.CreateOut
	const creating = os.O_CREATE | os.O_EXCL
	err := m.at(name, func(in fuse.InHeader) fuse.Status {
		if flags&os.O_EXCL != 0 {
			return fuse.Status(syscall.EEXIST)
		}
		out.NodeId = in.NodeId
		return m.fs.Open(nil, &fuse.OpenIn{InHeader: in, Flags: uint32(flags &^ creating)}, &out.OpenOut)
	})
	switch {
	case errors.Is(err, syscall.ENOSYS): // the FS wants reads without a handle
		err = nil
	case errors.Is(err, syscall.ENOENT) && flags&os.O_CREATE != 0:
		err = m.inParent(name, func(dir fuse.InHeader, base string) fuse.Status {
			return m.fs.Create(nil, &fuse.CreateIn{InHeader: dir, Flags: uint32(flags)}, base, &out)
		})
	}
	d := &descriptor{m: m, node: out.NodeId, handle: out.Fh, flags: uint32(flags &^ (creating | os.O_TRUNC))}
	d.directIO = out.OpenFlags&fuse.FOPEN_DIRECT_IO != 0
	return d, err
}

func (m *mount) mustOpen(name string, flags int) *descriptor {
	m.t.Helper()
	d, err := m.open(name, flags)
	require.NoError(m.t, err, name)
	return d
}

// startWriting opens a file and writes to it.
func (m *mount) startWriting(name string, flags int, data string) *descriptor {
	m.t.Helper()
	d := m.mustOpen(name, flags)
	require.NoError(m.t, d.write(data))
	return d
}

func (m *mount) writeFile(name string, flags int, data string) error {
	d, err := m.open(name, flags)
	if err != nil {
		return err
	}
	return cmp.Or(d.write(data), d.close())
}

func (m *mount) readFile(name string) (string, error) {
	d, err := m.open(name, reading)
	if err != nil {
		return "", err
	}
	data, err := d.read()
	return data, cmp.Or(err, d.close())
}

func (m *mount) mustReadFile(name string) string {
	m.t.Helper()
	data, err := m.readFile(name)
	require.NoError(m.t, err, name)
	return data
}

func (d *descriptor) header() fuse.InHeader { return d.m.header(d.node) }

func (d *descriptor) stat() (fuse.Attr, error) {
	var out fuse.AttrOut
	status := d.m.fs.GetAttr(nil, &fuse.GetAttrIn{InHeader: d.header()}, &out)
	return out.Attr, errorOf(status)
}

// read returns the file up to the size that stat reports.
func (d *descriptor) read() (string, error) {
	attr, err := d.stat()
	if err != nil {
		return "", err
	}
	var data []byte
	// The buffers of real replies are not zeroed either.
	for buf := range slices.Chunk(slices.Repeat([]byte("?"), int(attr.Size)), fuseconn.MaxRequest) {
		in := fuse.ReadIn{InHeader: d.header(), Fh: d.handle, Offset: uint64(len(data)), Size: uint32(len(buf))}
		if d.directIO {
			in.ReadFlags = fuse.READ_LOCKOWNER
		}
		result, status := d.m.fs.Read(nil, &in, buf)
		if !status.Ok() {
			return "", errorOf(status)
		}
		part, _ := result.Bytes(buf) // never fails for data in memory
		data = append(data, part...)
		result.Done()
	}
	return string(data), nil
}

func (d *descriptor) mustRead() string {
	d.m.t.Helper()
	data, err := d.read()
	require.NoError(d.m.t, err)
	return data
}

func (d *descriptor) write(data string) error {
	offset := d.offset
	d.offset += len(data)
	return d.writeAt(data, offset)
}

func (d *descriptor) writeAt(data string, offset int) error {
	for part := range slices.Chunk([]byte(data), fuseconn.MaxRequest) {
		in := fuse.WriteIn{InHeader: d.header(), Fh: d.handle, Offset: uint64(offset), Flags: d.flags}
		n, status := d.m.fs.Write(nil, &in, part)
		if !status.Ok() {
			return errorOf(status)
		}
		offset += int(n)
	}
	return nil
}

func (d *descriptor) truncate(size int) error {
	change := fuse.SetAttrInCommon{
		InHeader: d.header(),
		Valid:    fuse.FATTR_SIZE | fuse.FATTR_FH,
		Fh:       d.handle,
		Size:     uint64(size),
	}
	return errorOf(d.m.fs.SetAttr(nil, &fuse.SetAttrIn{SetAttrInCommon: change}, &fuse.AttrOut{}))
}

func (d *descriptor) allocate(mode uint32, size int) error {
	in := fuse.FallocateIn{InHeader: d.header(), Fh: d.handle, Mode: mode, Length: uint64(size)}
	return errorOf(d.m.fs.Fallocate(nil, &in))
}

func (d *descriptor) sync() error {
	return errorOf(d.m.fs.Fsync(nil, &fuse.FsyncIn{InHeader: d.header(), Fh: d.handle}))
}

// flush is the part of close that a program waits for.
func (d *descriptor) flush() error {
	status := d.m.fs.Flush(nil, &fuse.FlushIn{InHeader: d.header(), Fh: d.handle, LockOwner: d.handle})
	if status == fuse.ENOSYS {
		return nil
	}
	return errorOf(status)
}

func (d *descriptor) release() {
	d.m.fs.Release(nil, &fuse.ReleaseIn{InHeader: d.header(), Fh: d.handle, Flags: d.flags})
}

func (d *descriptor) close() error {
	defer d.release()
	return d.flush()
}

// A directory is an open directory.
type directory struct {
	m  *mount
	in fuse.ReadIn // the next request
}

func (m *mount) openDir(name string) (*directory, error) {
	d := &directory{m: m}
	err := m.at(name, func(in fuse.InHeader) fuse.Status {
		var out fuse.OpenOut
		status := m.fs.OpenDir(nil, &fuse.OpenIn{InHeader: in}, &out)
		d.in = fuse.ReadIn{InHeader: in, Fh: out.Fh}
		return status
	})
	return d, err
}

// next returns the entries of one reply, and their attributes.
func (d *directory) next() ([]fuse.DirEntry, []fuse.EntryOut, error) {
	const replySize = 4 * kib
	out := fuse.NewDirEntryList(make([]byte, replySize), d.in.Offset)
	if status := d.m.fs.ReadDirPlus(nil, &d.in, out); !status.Ok() {
		return nil, nil, errorOf(status)
	}
	d.in.Offset = out.Offset
	return fuse.ParseDirLookupEntries(out.Bytes())
}

// take returns the entries other than "." and "..", until it has at least the given number.
func (d *directory) take(count int) (all []fuse.DirEntry, err error) {
	for len(all) < count {
		entries, _, err := d.next()
		if len(entries) == 0 {
			return all, err
		}
		all = append(all, slices.DeleteFunc(entries, func(e fuse.DirEntry) bool { return !validName(e.Name) })...)
	}
	return all, nil
}

func (m *mount) list(name string) ([]fuse.DirEntry, error) {
	d, err := m.openDir(name)
	if err != nil {
		return nil, err
	}
	defer m.fs.ReleaseDir(&fuse.ReleaseIn{Fh: d.in.Fh})
	return d.take(math.MaxInt)
}

// These stand for the data of directories and symbolic links in the result of walk.
const (
	isDir  = "<directory>"
	linkTo = "-> "
)

// walk returns everything on the mount. It checks that listings agree with lookups.
func (m *mount) walk() contents {
	m.t.Helper()
	all := contents{}
	for dirs := []string{"."}; len(dirs) > 0; dirs = dirs[1:] {
		entries, err := m.list(dirs[0])
		require.NoError(m.t, err)
		for _, e := range entries {
			name := path.Join(dirs[0], e.Name)
			_, repeated := all[name]
			require.False(m.t, repeated, "%s is listed twice", name)
			found := m.mustLookup(name)
			require.Equal(m.t, e.Mode, found.Mode&syscall.S_IFMT, "the type of %s", name)
			switch {
			case found.IsDir():
				all[name] = isDir
				dirs = append(dirs, name)
			case found.IsSymlink():
				target, err := m.readlink(name)
				require.NoError(m.t, err)
				all[name] = linkTo + target
			default:
				all[name] = m.mustReadFile(name)
			}
		}
	}
	return all
}

// requireNothingOpen checks that the FS has released what it needed for open files.
func (m *mount) requireNothingOpen() {
	m.t.Helper()
	require.Empty(m.t, m.fs.BusyKeys())
	require.Empty(m.t, m.fs.DirtyKeys())
	for _, f := range m.fs.files.open {
		require.True(m.t, f.isRecent && f.refs == 1, "%s has %d references", f.node.name, f.refs)
	}
	require.Zero(m.t, m.fs.spool.used.Load(), "bytes in the spool")
	require.Zero(m.t, m.fs.copies.used.Load(), "bytes in the copies of removed files")
}

// invalidated is what an FS has told the kernel to drop.
type invalidated struct {
	names     []string
	expired   []string
	pagesFrom []int64
	inodes    []uint64
}

// notifications is a Kernel that records its calls.
type notifications struct {
	pruneStatus  fuse.Status
	cannotExpire bool

	mu sync.Mutex
	invalidated
}

// take returns what was invalidated since the last call.
func (n *notifications) take() invalidated {
	n.mu.Lock()
	defer n.mu.Unlock()
	taken := n.invalidated
	n.invalidated = invalidated{}
	return taken
}

func (n *notifications) EntryNotify(_ uint64, name string) fuse.Status {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.names = append(n.names, name)
	return fuse.OK
}

func (n *notifications) CanExpireEntries() bool { return !n.cannotExpire }

func (n *notifications) ExpireEntry(_ uint64, name string) fuse.Status {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.expired = append(n.expired, name)
	return fuse.OK
}

func (n *notifications) InodeNotify(_ uint64, off, _ int64) fuse.Status {
	n.mu.Lock()
	defer n.mu.Unlock()
	if off != attributesOnly {
		n.pagesFrom = append(n.pagesFrom, off)
	}
	return fuse.OK
}

func (n *notifications) PruneNotify(ids []uint64) fuse.Status {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.inodes = append(n.inodes, ids...)
	return n.pruneStatus
}

type logBuffer struct {
	mu   sync.Mutex
	text strings.Builder
}

func (b *logBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(p)
}

func (b *logBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.String()
}

// failure returns the error of a call with two results.
func failure[T any](_ T, err error) error { return err }

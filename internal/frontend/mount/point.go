package mount

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/frontend/mount/fuseconn"
)

const (
	device = "/dev/fuse"
	// fsType is the type of a kvd mount in the mount table.
	fsType = "fuse." + fuseconn.Subtype
)

// A Point is a mount point: a directory on which the file system is mounted, or is ready to be.
type Point struct {
	path string
	// stopped is the source, as the mount table lists it, of a disconnected mount that an earlier
	// kvd has left on the directory. It is empty if there is no such mount.
	stopped string
}

// Prepare checks that a file system can be mounted on the directory path. If an earlier kvd has
// left a disconnected mount there, that mount stays until the new one is ready, so that a job
// cannot write to the directory beneath in the meantime.
func Prepare(path string) (Point, error) {
	if err := checkDevice(); err != nil {
		return Point{}, err
	}
	p, err := resolve(path)
	if err != nil {
		return Point{}, fmt.Errorf("use the mount point: %w; create the directory first", err)
	}
	if source, mounted := p.mountedSource(); mounted {
		// Use statfs to test whether a process still serves the mount. The kernel could answer stat
		// from its cache.
		err := unix.Statfs(p.path, new(unix.Statfs_t))
		if !errors.Is(err, unix.ENOTCONN) && !errors.Is(err, unix.ECONNABORTED) {
			return Point{}, fmt.Errorf("kvd is already mounted on %s; stop that process or unmount it first", p)
		}
		p.stopped = source
		return p, nil
	}
	dir, err := p.open()
	if err != nil {
		return Point{}, err
	}
	defer func() { _ = dir.Close() }()
	return p, p.checkEmpty(dir)
}

func (p Point) open() (*os.File, error) {
	dir, err := os.OpenFile(p.path, os.O_RDONLY|unix.O_DIRECTORY, 0)
	if err != nil {
		return nil, fmt.Errorf("use the mount point: %w", err)
	}
	return dir, nil
}

// checkEmpty returns an error if dir has entries, because a mount would hide them. They may be
// files that a job wrote while nothing was mounted.
func (p Point) checkEmpty(dir *os.File) error {
	if names, _ := dir.Readdirnames(1); len(names) > 0 {
		return fmt.Errorf("use the mount point: %s is not empty, and a mount would hide %q; move its contents away",
			p, names[0])
	}
	return nil
}

// Snapshot returns the ID of the revision that a stopped or crashed mount on p was showing, if that
// mount was a snapshot of source. Otherwise it returns "". The ID is kept in the mount table, so it
// is remembered exactly until the user unmounts.
func (p Point) Snapshot(source string) string {
	revision, ok := strings.CutPrefix(p.stopped, tableSource(source)+"@")
	if !ok {
		return ""
	}
	return revision
}

// tableSource returns source as the mount table will list it. Commas and backslashes are replaced,
// because they have a special meaning in the options of fusermount.
func tableSource(source string) string {
	return strings.NewReplacer(",", "_", `\`, "_").Replace(source)
}

// mount mounts a new file system on p, in place of any stopped one, and returns the new mount's
// descriptor of /dev/fuse.
func (p Point) mount(cfg Config) (int, error) {
	if p.stopped != "" {
		cfg.Logger.Info("replacing a stopped mount", "path", p.path)
		if err := p.detach(); err != nil {
			return -1, err
		}
	}
	beneath, err := p.open()
	if err != nil {
		return -1, err
	}
	defer func() { _ = beneath.Close() }()

	source := tableSource(cfg.Source)
	if cfg.Snapshot {
		source += "@" + cfg.Client.Revision()
	}
	options := fmt.Sprint("max_read=", fuseconn.MaxRequest)
	if cfg.ReadOnly {
		options += ",ro"
	}
	if cfg.AllowOther {
		options += ",allow_other"
	}
	if cfg.AllowOther && !cfg.AnyOwner {
		options += ",default_permissions"
	}
	fd, err := p.mountDirectly(source, options)
	if errors.Is(err, unix.EPERM) {
		fd, err = p.mountWithHelper(source, options)
	}
	if err != nil {
		return -1, fmt.Errorf("mount on %s: %w", p, err)
	}
	// The mount point was empty when it was checked before mounting, but a program may have created
	// files in it since. Check the underlying directory again, because the mount would hide them.
	if err := p.checkEmpty(beneath); err != nil {
		_ = unix.Close(fd)
		return -1, errors.Join(err, p.detach())
	}
	return fd, nil
}

func (p Point) mountDirectly(source, options string) (int, error) {
	fd, err := unix.Open(device, unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		return -1, err
	}
	data := fmt.Sprintf("fd=%d,rootmode=%o,user_id=%d,group_id=%d,%s",
		fd, unix.S_IFDIR, os.Geteuid(), os.Getegid(), options)
	if err := unix.Mount(source, p.path, fsType, unix.MS_NOSUID|unix.MS_NODEV, data); err != nil {
		_ = unix.Close(fd)
		return -1, err
	}
	return fd, nil
}

// mountWithHelper mounts through the setuid program fusermount, which needs no privileges of the
// caller. It returns the descriptor of /dev/fuse that fusermount sends back over a socket.
func (p Point) mountWithHelper(source, options string) (int, error) {
	helper, err := fusermount()
	if err != nil {
		return -1, errors.New("without CAP_SYS_ADMIN, mounting needs fusermount3; install the fuse3 package")
	}
	ours, theirs, err := socketPair()
	if err != nil {
		return -1, err
	}
	defer func() { _ = ours.Close() }()
	options = fmt.Sprintf("fsname=%s,subtype=%s,%s", source, fuseconn.Subtype, options)
	cmd := exec.Command(helper, "-o", options, p.path)
	cmd.Env = []string{"_FUSE_COMMFD=3"}
	cmd.ExtraFiles = []*os.File{theirs}
	output, err := cmd.CombinedOutput()
	_ = theirs.Close()
	if err != nil {
		return -1, fmt.Errorf("%w: %s; you must own the directory, "+
			"and --allow-other needs user_allow_other in /etc/fuse.conf",
			err, bytes.TrimSpace(output))
	}
	_, fd, err := readMessage(ours, make([]byte, 1))
	if fd < 0 {
		return -1, errors.Join(fmt.Errorf("%s sent no descriptor", helper), err)
	}
	return fd, nil
}

// resolve returns the Point for path, in the absolute form without symbolic links that the mount
// table uses. It opens the directory with O_PATH, because any real access fails if a disconnected
// mount is there.
func resolve(path string) (Point, error) {
	fd, err := unix.Open(path, unix.O_PATH|unix.O_CLOEXEC, 0)
	if err != nil {
		return Point{}, &os.PathError{Op: "open", Path: path, Err: err}
	}
	defer func() { _ = unix.Close(fd) }()
	resolved, err := os.Readlink(fmt.Sprintf("/proc/self/fd/%d", fd))
	return Point{path: resolved}, err
}

func checkDevice() error {
	f, err := os.OpenFile(device, os.O_RDWR, 0)
	switch {
	case err == nil:
		return f.Close()
	case errors.Is(err, os.ErrPermission):
		return fmt.Errorf("FUSE is not available: %w; run as root, or ask for access to the device", err)
	}
	return fmt.Errorf("FUSE is not available: %w; run modprobe fuse, "+
		"or start the container with --device %s --cap-add SYS_ADMIN", err, device)
}

// String returns the absolute path.
func (p Point) String() string { return p.path }

// Covers reports whether a mount on p would hide the existing file or directory at path. The
// process that serves the mount must not use such a path: it would send FUSE requests to itself,
// and could deadlock in a wait that not even SIGKILL ends.
func (p Point) Covers(path string) bool {
	resolved, err := resolve(path)
	return err == nil && strings.HasPrefix(resolved.path+"/", strings.TrimSuffix(p.path, "/")+"/")
}

// CoversParentOf is like Covers for a path that has yet to be created: it tests the nearest directory
// above it that exists.
func (p Point) CoversParentOf(path string) bool {
	parent := filepath.Dir(path)
	if _, err := resolve(parent); err != nil && parent != path {
		return p.CoversParentOf(parent)
	}
	return p.Covers(parent)
}

func fusermount() (string, error) {
	if path, err := exec.LookPath("fusermount3"); err == nil {
		return path, nil
	}
	return exec.LookPath("fusermount")
}

// Find returns the point of the kvd mount on the directory path, which may have stopped.
func Find(path string) (Point, error) {
	p, err := resolve(filepath.Clean(path)) // a trailing slash would send a request to the mount
	if err != nil {
		return Point{}, err
	}
	if _, mounted := p.mountedSource(); !mounted {
		return Point{}, fmt.Errorf("kvd is not mounted on %s; kvd status lists the mounts", p)
	}
	return p, nil
}

// An Entry describes a kvd mount in the mount table.
type Entry struct {
	Path, Source string
	// User is the ID of the user who has mounted it.
	User int

	readOnly bool
}

// List returns the kvd mounts that this process can see, except those that another mount on the same
// directory hides. An unreadable table is treated as empty.
func List() []Entry {
	table, _ := mountinfo.GetMounts(nil)
	var entries []Entry
	for _, m := range table {
		entries = slices.DeleteFunc(entries, func(e Entry) bool { return e.Path == m.Mountpoint })
		if m.FSType == fsType {
			_, user, _ := strings.Cut(m.VFSOptions, "user_id=")
			e := Entry{Path: m.Mountpoint, Source: m.Source, readOnly: strings.HasPrefix(m.VFSOptions, "ro,")}
			_, _ = fmt.Sscanf(user, "%d", &e.User) // every FUSE mount has this option
			entries = append(entries, e)
		}
	}
	return entries
}

// mountedSource returns the source that the mount table has for the topmost mount on p. ok is false
// unless that is a kvd mount.
func (p Point) mountedSource() (source string, ok bool) {
	for _, e := range List() {
		if e.Path == p.path {
			return e.Source, true
		}
	}
	return "", false
}

// detach unmounts without waiting for the processes and mount namespaces that still use the mount.
func (p Point) detach() error {
	if err := p.unmount(unix.MNT_DETACH); err != nil {
		return fmt.Errorf("%w; run umount -l as root", err)
	}
	return nil
}

// unmount takes the flags 0 or MNT_DETACH.
func (p Point) unmount(flags int) error {
	err := unix.Unmount(p.path, flags)
	if helper, missing := fusermount(); errors.Is(err, unix.EPERM) && missing == nil {
		options := "-u"
		if flags == unix.MNT_DETACH {
			options = "-uz"
		}
		var output []byte
		output, err = exec.Command(helper, options, p.path).CombinedOutput()
		if err != nil {
			err = fmt.Errorf("%w: %s", err, bytes.TrimSpace(output))
		}
	}
	if err != nil {
		return fmt.Errorf("unmount %s: %w", p, err)
	}
	return nil
}

package mount

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"
)

const (
	device  = "/dev/fuse"
	subtype = "kvd"
)

// A Point is a place that is ready for a mount.
type Point struct{ path string }

// Prepare checks that a file system can be mounted on a directory, after removing the mount that a
// killed process may have left there. The path may also be /dev/fd/N, for a descriptor of /dev/fuse that
// a privileged parent has mounted.
func Prepare(path string, log *slog.Logger) (Point, error) {
	p := Point{path}
	if p.inherited() {
		return p, nil
	}
	if err := checkDevice(); err != nil {
		return Point{}, err
	}
	p, err := resolve(path)
	if err != nil {
		return Point{}, fmt.Errorf("use the mount point: %w; create the directory first", err)
	}
	if _, mounted := p.deviceNumber(); mounted {
		// Unlike stat, statfs is never answered from a cache.
		if err := unix.Statfs(p.path, new(unix.Statfs_t)); !errors.Is(err, unix.ENOTCONN) {
			return Point{}, fmt.Errorf("kvd is already mounted on %s; stop that process or unmount it first", p)
		}
		log.Info("removing a stale mount", "path", p.path)
		if err := p.detach(); err != nil {
			return Point{}, err
		}
	}
	info, err := os.Stat(p.path)
	if err != nil {
		return Point{}, fmt.Errorf("use the mount point: %w; create the directory first", err)
	}
	if !info.IsDir() {
		return Point{}, fmt.Errorf("use the mount point: %s is not a directory", p)
	}
	return p, nil
}

// resolve returns a path as the mount table shows it. It does not look inside the last directory, which
// fails for a stale mount.
func resolve(path string) (Point, error) {
	fd, err := unix.Open(path, unix.O_PATH|unix.O_CLOEXEC, 0)
	if err != nil {
		return Point{}, &os.PathError{Op: "open", Path: path, Err: err}
	}
	defer func() { _ = unix.Close(fd) }()
	resolved, err := os.Readlink(fmt.Sprintf("/proc/self/fd/%d", fd))
	return Point{resolved}, err
}

func checkDevice() error {
	f, err := os.OpenFile(device, os.O_RDWR, 0)
	switch {
	case err == nil:
		return f.Close()
	case errors.Is(err, os.ErrPermission):
		return fmt.Errorf("FUSE is not available: %w; run as root, or ask for access to the device", err)
	}
	return fmt.Errorf("FUSE is not available: %w; run modprobe fuse, or start the container with --device %s --cap-add SYS_ADMIN", err, device)
}

// String returns the absolute path.
func (p Point) String() string { return p.path }

// Covers reports whether a mount on p would hide an existing path. A process that used such a path would
// wait for itself, and could not even be killed.
func (p Point) Covers(path string) bool {
	resolved, err := resolve(path)
	return err == nil && strings.HasPrefix(resolved.path+"/", strings.TrimSuffix(p.path, "/")+"/")
}

func (p Point) inherited() bool { return filepath.Dir(p.path) == "/dev/fd" }

// explain adds a remedy to a failure to mount.
func (p Point) explain(err error) error {
	cause := strings.TrimSpace(err.Error())
	if _, err := fusermount(); err != nil && !p.inherited() {
		return fmt.Errorf("mount on %s: without CAP_SYS_ADMIN, mounting needs fusermount3; install the fuse3 package", p)
	}
	return fmt.Errorf("mount on %s: %s; you must own the directory, and --allow-other needs user_allow_other in /etc/fuse.conf", p, cause)
}

func fusermount() (string, error) {
	if path, err := exec.LookPath("fusermount3"); err == nil {
		return path, nil
	}
	return exec.LookPath("fusermount")
}

// deviceNumber returns the MAJOR:MINOR of the topmost mount on p, and whether that is one of kvd.
func (p Point) deviceNumber() (number string, ok bool) {
	escaped := strings.NewReplacer(" ", `\040`, "\t", `\011`, "\n", `\012`, `\`, `\134`).Replace(p.path)
	table, _ := os.ReadFile("/proc/self/mountinfo") // see proc_pid_mountinfo(5)
	for line := range strings.Lines(string(table)) {
		if fields := strings.Split(line, " "); len(fields) > 4 && fields[4] == escaped {
			number = fields[2]
			ok = strings.Contains(line, " - fuse."+subtype+" ")
		}
	}
	return number, ok
}

// raiseReadAhead lets the kernel read ahead by a whole request, which doubles the speed of reading a
// mapped file. Only root may do that.
func (p Point) raiseReadAhead() {
	if number, ok := p.deviceNumber(); ok {
		_ = os.WriteFile("/sys/class/bdi/"+number+"/read_ahead_kb", fmt.Append(nil, maxRequest>>10), 0)
	}
}

// detach unmounts without waiting for the processes and mount namespaces that still use the mount.
func (p Point) detach() error {
	err := unix.Unmount(p.path, unix.MNT_DETACH)
	if helper, missing := fusermount(); errors.Is(err, unix.EPERM) && missing == nil {
		var output []byte
		output, err = exec.Command(helper, "-u", "-z", p.path).CombinedOutput()
		if err != nil {
			err = fmt.Errorf("%w: %s", err, bytes.TrimSpace(output))
		}
	}
	if err != nil {
		return fmt.Errorf("unmount %s: %w; run umount -l as root", p, err)
	}
	return nil
}

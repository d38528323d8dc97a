package shm

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/rdma"
)

// listener is a listening Unix socket and its socket file.
type listener struct {
	*net.UnixListener
	path string
	file fs.FileInfo // identifies the socket file that this listener created
}

// lockWait limits the wait for another process that is binding the same path.
const lockWait = 5 * time.Second

// socketPath chooses the socket path and creates its directory. It also returns a glob pattern that
// matches sockets from the node's earlier runs.
func (p *Provider) socketPath(cfg rdma.TargetConfig, private bool) (path, stale string, err error) {
	path = p.SocketPath
	if path == "" {
		dir := p.SocketDir
		if dir == "" {
			base := cmp.Or(os.Getenv("XDG_RUNTIME_DIR"), os.TempDir())
			if dir, err = ownDir(filepath.Join(base, fmt.Sprintf("kvd-%d", os.Getuid())), cfg.Logger); err != nil {
				return "", "", err
			}
		}
		if dir, err = filepath.Abs(dir); err != nil {
			return "", "", fmt.Errorf("shm: cannot use socket directory: %w", err)
		}
		path = filepath.Join(dir, fmt.Sprintf("%x-%x.sock", cfg.NodeID, cfg.BootID))
		stale = filepath.Join(dir, fmt.Sprintf("%x-*.sock", cfg.NodeID))
	}
	if err := checkSocketPath(path); err != nil {
		return "", "", err
	}
	if err := prepareDir(filepath.Dir(path), private); err != nil {
		return "", "", fmt.Errorf("shm: cannot use socket directory: %w", err)
	}
	return path, stale, nil
}

// prepareDir creates dir and, if other users may connect, lets them reach a socket in it. Who may
// connect is decided by the socket's mode and the peer's user ID, which every start sets anew.
func prepareDir(dir string, private bool) error {
	if err := os.MkdirAll(dir, 0o711); err != nil || private {
		return err
	}
	info, err := os.Stat(dir)
	if err != nil || info.Mode()&0o011 != 0 { // access for only a group is the operator's choice
		return err
	}
	return os.Chmod(dir, info.Mode()|0o011)
}

// dirCandidates is the number of candidate names for the default directory.
const dirCandidates = 8

// ownDir returns dir or, if another user owns it, the first usable one of dir-1, dir-2 and so on.
// Otherwise any user could disable shm by creating dir first. Clients need not know the name,
// because the handshake gives them the socket path.
func ownDir(dir string, log *slog.Logger) (string, error) {
	first := checkOwner(dir)
	if first == nil || !errors.Is(first, errForeignDir) {
		return dir, first
	}
	for i := 1; i < dirCandidates; i++ {
		other := fmt.Sprintf("%s-%d", dir, i)
		if checkOwner(other) == nil {
			if log != nil {
				log.Warn("shm: default socket directory belongs to another user, using an alternative; set --shm-dir to choose one",
					"reason", first, "dir", other)
			}
			return other, nil
		}
	}
	// Return ErrUnsupported so that the node skips shm and starts with its other transports.
	if log != nil {
		log.Warn("shm: transport disabled because all default socket directories belong to other users; set --shm-dir",
			"reason", first)
	}
	return "", fmt.Errorf("%w: %w (%d alternative socket directories are also unusable)",
		rdma.ErrUnsupported, first, dirCandidates-1)
}

var errForeignDir = errors.New("set SocketDir (--shm-dir) to a directory that you own")

// checkOwner creates dir if needed and returns errForeignDir unless it is a directory owned by the
// current user.
func checkOwner(dir string) error {
	if err := os.Mkdir(dir, 0o711); err != nil && !errors.Is(err, fs.ErrExist) {
		return fmt.Errorf("shm: cannot use socket directory: %w", err)
	}
	var st unix.Stat_t
	if err := unix.Lstat(dir, &st); err != nil {
		return fmt.Errorf("shm: cannot use socket directory %s: %w", dir, err)
	}
	if st.Uid != uint32(os.Geteuid()) || st.Mode&unix.S_IFMT != unix.S_IFDIR {
		return fmt.Errorf("shm: %s (owner %d) is not a directory owned by user %d: %w",
			dir, st.Uid, os.Geteuid(), errForeignDir)
	}
	return nil
}

// listen creates a listening socket at path. It also removes leftover sockets that have no listener
// and match the glob pattern passed as stale.
func listen(path, stale string, private bool) (*listener, error) {
	unlock, err := lockFile(path + ".lock")
	if err != nil {
		return nil, err
	}
	defer unlock()
	if err := checkVacant(path); err != nil {
		return nil, err
	}
	if stale != "" {
		removeStale(stale)
	}
	// Bind under a temporary name and rename, so that the socket atomically replaces any leftover
	// socket file and appears with its final permissions.
	temp := path + "~"
	if err := removeIfExists(temp); err != nil {
		return nil, fmt.Errorf("shm: cannot use socket %s: %w", temp, err)
	}
	l, err := net.ListenUnix("unixpacket", &net.UnixAddr{Name: temp, Net: "unixpacket"})
	if err != nil {
		return nil, fmt.Errorf("shm: listen on %s: %w", path, err)
	}
	l.SetUnlinkOnClose(false)
	mode := os.FileMode(0o666)
	if private {
		mode = 0o600
	}
	// systemd-tmpfiles deletes old sockets whose path is not in /proc/net/unix, and that file keeps
	// the temporary name after the rename. The sticky bit exempts the socket from deletion.
	err = errors.Join(os.Chmod(temp, mode|os.ModeSticky), os.Rename(temp, path))
	info, statErr := os.Lstat(path)
	if err = errors.Join(err, statErr); err != nil {
		return nil, errors.Join(fmt.Errorf("shm: cannot use socket %s: %w", path, err), l.Close())
	}
	return &listener{UnixListener: l, path: path, file: info}, nil
}

// Close removes the socket file, unless another listener has replaced it, and then stops listening.
// The order matters, because other processes remove or replace a socket that has no listener.
func (l *listener) Close() error {
	var err error
	if info, statErr := os.Lstat(l.path); statErr == nil && os.SameFile(info, l.file) {
		err = errors.Join(removeIfExists(l.path+".lock"), removeIfExists(l.path))
	}
	return errors.Join(err, l.UnixListener.Close())
}

// removeIfExists removes a file that a cleaner of temporary files may have removed already.
func removeIfExists(path string) error {
	if err := os.Remove(path); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// checkVacant returns an error unless path is missing or is a socket that no process listens on.
func checkVacant(path string) error {
	info, err := os.Lstat(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("shm: set up socket: %w", err)
	}
	if info.Mode().Type() != fs.ModeSocket {
		return fmt.Errorf("shm: %s exists and is not a socket (mode %s); remove it or choose another path",
			path, info.Mode().Type())
	}
	if !isListening(path) {
		return nil
	}
	return fmt.Errorf("shm: socket %s is in use by another process; stop it or choose another path", path)
}

// isListening reports whether a process may be listening at path. Inconclusive errors count as
// listening.
func isListening(path string) bool {
	c, err := net.DialTimeout("unixpacket", path, time.Second)
	if err == nil {
		_ = c.Close()
		return true
	}
	return !errors.Is(err, unix.ECONNREFUSED) && !errors.Is(err, unix.ENOENT)
}

// removeStale removes socket files left over from earlier runs. They are harmless, so errors are
// ignored.
func removeStale(pattern string) {
	paths, _ := filepath.Glob(pattern)
	for _, path := range paths {
		if info, err := os.Lstat(path); err == nil && info.Mode().Type() == fs.ModeSocket && !isListening(path) {
			_ = os.Remove(path)
			_ = os.Remove(path + ".lock")
		}
	}
}

// lockFile takes an exclusive lock, which is also released when the process exits.
func lockFile(path string) (unlock func(), err error) {
	deadline := time.Now().Add(lockWait)
	for {
		f, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o600)
		if err != nil {
			return nil, fmt.Errorf("shm: open socket lock file: %w", err)
		}
		err = unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB)
		// The file may have been removed by its last holder between open and lock.
		if err == nil && isSameFile(f, path) {
			return func() { _ = f.Close() }, nil
		}
		_ = f.Close()
		if err != nil && !errors.Is(err, unix.EWOULDBLOCK) {
			return nil, fmt.Errorf("shm: lock %s: %w", path, err)
		}
		if time.Now().After(deadline) {
			return nil, fmt.Errorf("shm: lock %s: timed out after %v; another process may be starting with the same socket path",
				path, lockWait)
		}
		time.Sleep(10 * time.Millisecond)
	}
}

func isSameFile(f *os.File, path string) bool {
	a, err := f.Stat()
	if err != nil {
		return false
	}
	b, err := os.Lstat(path)
	return err == nil && os.SameFile(a, b)
}

// uidSet holds the IDs of the users that may connect. It is never empty.
type uidSet []uint32

func newUIDSet(configured []uint32) uidSet {
	if len(configured) == 0 {
		return uidSet{uint32(os.Geteuid())}
	}
	return slices.Clone(configured)
}

func (s uidSet) has(uid uint32) bool { return slices.Contains(s, uid) || slices.Contains(s, AnyUID) }

// private reports whether only the current user is allowed.
func (s uidSet) private() bool {
	return !slices.ContainsFunc(s, func(uid uint32) bool { return uid != uint32(os.Geteuid()) })
}

func (s uidSet) String() string {
	if slices.Contains(s, AnyUID) {
		return "any"
	}
	words := make([]string, len(s))
	for i, uid := range s {
		words[i] = fmt.Sprint(uid)
	}
	return strings.Join(words, ", ")
}

// Package ipc connects the two processes of the CSI driver, the plugin and the mounter.
//
// A mount lasts as long as some process has its descriptors open. Both processes hold those of every
// mount. Each sends them all when they connect, so a mount survives as long as one of the two does.
package ipc

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/base/syncutil"
)

const (
	maxMessage = 64 << 10
	// sendTimeout bounds the wait for a peer that has stopped reading.
	sendTimeout = 5 * time.Second
	// PollInterval is the time between attempts to connect or to take a lock.
	PollInterval = 100 * time.Millisecond
)

// A Dir is the directory that the two processes share. It must have the same path in both, and pass
// mounts between them.
type Dir string

// Path returns the path of a file in d.
func (d Dir) Path(names ...string) string { return filepath.Join(string(d), filepath.Join(names...)) }

// Mounts returns the directory that has an entry for each mount, named after its ID.
func (d Dir) Mounts() string { return d.Path("mounts") }

// Mount returns the directory of a mount. It exists as long as a volume uses the mount.
func (d Dir) Mount(id string) string { return filepath.Join(d.Mounts(), id) }

// Point returns the place where a mount is mounted.
func (d Dir) Point(id string) string { return filepath.Join(d.Mount(id), "fs") }

// TokenFile returns the file with a mount's token. It exists only if the cluster needs one.
func (d Dir) TokenFile(id string) string { return filepath.Join(d.Mount(id), "token") }

func (d Dir) socket() string { return d.Path("mounter.sock") }

// Lock waits until no other process has the given role, and makes d private. The lock lasts until the
// result is closed.
func (d Dir) Lock(ctx context.Context, role string, log *slog.Logger) (io.Closer, error) {
	if err := os.MkdirAll(string(d), 0o700); err != nil {
		return nil, err
	}
	// Mounts check no permissions, so other users must not reach them here.
	if err := os.Chmod(string(d), 0o700); err != nil {
		return nil, err
	}
	f, err := os.OpenFile(d.Path(role+".lock"), os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, err
	}
	for first := true; ; first = false {
		err := unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB)
		if err == nil {
			return f, nil
		}
		if first {
			log.Info("waiting for another "+role+" on this host to exit", "dir", d)
		}
		if !errors.Is(err, unix.EWOULDBLOCK) || !syncutil.Sleep(ctx, PollInterval) {
			_ = f.Close()
			return nil, fmt.Errorf("lock %s: %w", f.Name(), err)
		}
	}
}

// A Spec says what a mount shows.
type Spec struct {
	Namespace string `json:"namespace"`          // a name, or a URL without its final slash
	Prefix    string `json:"prefix,omitempty"`   // empty, or ends in a slash
	Revision  string `json:"revision,omitempty"` // an ID, never a tag
	ReadOnly  bool   `json:"read_only,omitempty"`
	FileMode  uint32 `json:"file_mode,omitempty"` // zero for the default
	// SkipInvalid accepts a revision that lacks names which kvd cannot serve.
	SkipInvalid bool `json:"skip_invalid,omitempty"`
}

// Files are what a process must keep open in order to serve a mount later.
type Files struct {
	// Device and State are those of a mount.Supervisor.
	Device, State *os.File
	// Program is the kvd that has made the mount. A later version may be unable to read State, and the
	// image of the earlier one may be gone by then.
	Program *os.File
}

// Executable returns a path by which a child of this process can run Program.
func (f Files) Executable() string { return fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), f.Program.Fd()) }

// Close closes those of the files that are set.
func (f Files) Close() {
	for _, file := range f.all() {
		_ = file.Close()
	}
}

func (f Files) all() []*os.File { return []*os.File{f.Device, f.State, f.Program} }

// A Kind is the type of a Message. Both processes ignore kinds that they do not know, because they are
// upgraded one at a time.
type Kind string

// The kinds of messages.
const (
	// Hold passes the Files of a mount, in either direction.
	Hold Kind = "hold"
	// Synced tells a plugin that has connected that it has been sent every mount.
	Synced Kind = "synced"
	// Start asks the mounter for a mount. It answers with Hold or Ended, unless it has already.
	Start Kind = "start"
	// Stop tells the mounter that no volume uses a mount any more.
	Stop Kind = "stop"
	// Ended tells the plugin that a mount is gone, or could not be made.
	Ended Kind = "ended"
	// Leave asks the mounter to let the plugin exit. The mounter repeats the message to agree, and then
	// stays until the next plugin has connected.
	Leave Kind = "leave"
)

// A Message is what the processes exchange.
type Message struct {
	Kind  Kind   `json:"kind"`
	ID    string `json:"id,omitempty"`
	Spec  Spec   `json:"spec,omitzero"`   // for Hold and Start
	Error string `json:"error,omitempty"` // for Ended
	Files Files  `json:"-"`               // for Hold; the receiver must close them

	// Protocol is the sender's, and is set by Send. The mounter refuses Start from an incompatible plugin, whose
	// Spec it might misread. The other kinds must work between all versions, since running mounts depend on them.
	Protocol compat.Range `json:"protocol"`
}

// A Conn carries messages. Descriptors that were sent stay open even if the sender exits before they are
// received, so no message needs an acknowledgment.
type Conn struct{ socket *net.UnixConn }

// A Listener accepts the plugin's connections.
type Listener struct{ socket *net.UnixListener }

// Listen creates the mounter's socket. The caller must have the mounter's lock.
func Listen(d Dir) (*Listener, error) {
	_ = os.Remove(d.socket()) // if one is left, listening says so
	socket, err := net.ListenUnix("unixpacket", &net.UnixAddr{Name: d.socket()})
	return &Listener{socket}, err
}

// Accept waits for a connection.
func (l *Listener) Accept() (*Conn, error) {
	socket, err := l.socket.AcceptUnix()
	return &Conn{socket}, err
}

// Close stops listening.
func (l *Listener) Close() error { return l.socket.Close() }

// ErrNoMounter means that no mounter is running.
var ErrNoMounter = errors.New("no mounter is running")

// Dial connects to the mounter.
func Dial(d Dir) (*Conn, error) {
	socket, err := net.DialUnix("unixpacket", nil, &net.UnixAddr{Name: d.socket()})
	if errors.Is(err, unix.ECONNREFUSED) || errors.Is(err, fs.ErrNotExist) {
		return nil, ErrNoMounter
	}
	return &Conn{socket}, err
}

// Send sends a message. If that fails, it ends the connection, and the next one repeats whatever matters.
func (c *Conn) Send(m Message) bool {
	m.Protocol = compat.Protocol
	text, _ := json.Marshal(m) // cannot fail
	var rights []byte
	if m.Kind == Hold {
		rights = unix.UnixRights(int(m.Files.Device.Fd()), int(m.Files.State.Fd()), int(m.Files.Program.Fd()))
	}
	_ = c.socket.SetWriteDeadline(time.Now().Add(sendTimeout))
	if _, _, err := c.socket.WriteMsgUnix(text, rights, nil); err != nil {
		// Unlike Close, this leaves the descriptors that have arrived to Receive.
		_ = c.socket.CloseRead()
		return false
	}
	return true
}

// Receive returns the next message, or false once the connection has ended.
func (c *Conn) Receive() (Message, bool) {
	text := make([]byte, maxMessage)
	oob := make([]byte, unix.CmsgSpace(4*len(Files{}.all())))
	for {
		n, oobLen, _, _, err := c.socket.ReadMsgUnix(text, oob)
		if errors.Is(err, unix.ECONNRESET) {
			continue // it is reported once, ahead of the peer's last messages
		}
		if err != nil || n == 0 {
			return Message{}, false
		}
		m := Message{Files: parseFiles(oob[:oobLen])}
		if json.Unmarshal(text[:n], &m) == nil && (m.Kind == Hold) == (m.Files.Program != nil) {
			return m, true
		}
		m.Files.Close()
	}
}

func parseFiles(oob []byte) Files {
	var files [3]*os.File
	messages, _ := unix.ParseSocketControlMessage(oob) // the kernel has encoded them
	for _, m := range messages {
		fds, _ := unix.ParseUnixRights(&m)
		for i, fd := range fds {
			file := os.NewFile(uintptr(fd), "mount")
			if i < len(files) {
				files[i] = file
			} else {
				_ = file.Close()
			}
		}
	}
	return Files{Device: files[0], State: files[1], Program: files[2]}
}

// Close ends the connection.
func (c *Conn) Close() { _ = c.socket.Close() }

// Package control lets kvctl reach the embedded node of a mount, given only the mount point.
//
// The node holds its user's credentials for the origin, so it has no port. It listens on a Unix
// socket that accepts only that user and root. The socket is abstract, so that a crash leaves
// nothing behind, and has a random name, which the mount reveals through an ioctl on any of its
// directories. A name derived from the path could be taken by another user, or by a mount in
// another container.
package control

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"regexp"
	"strings"
	"unsafe"

	"golang.org/x/sys/unix"
)

const (
	// maxAddress is the size of the ioctl's result, an Address in JSON that is padded with zeros.
	maxAddress = 512
	// Ioctl is the command that asks a mount for its Address. In C, it is
	// _IOR('k', 1, char[maxAddress]).
	Ioctl = 2<<30 | maxAddress<<16 | 'k'<<8 | 1

	fuseMagic = 0x65735546 // FUSE_SUPER_MAGIC
)

// An Address locates the namespace that a mount shows.
type Address struct {
	Socket    string `json:"socket"`
	Namespace string `json:"namespace"`
}

// Encode returns the address in the form in which the mount answers [Ioctl].
func (a Address) Encode() []byte {
	data, _ := json.Marshal(a) // A struct of strings can always be encoded.
	return data
}

// Dial connects to the mount's embedded node, the kvd node inside the mount's own process. It can
// serve as a client.Config.Dialer, and ignores the address that the client passes.
func (a Address) Dial(ctx context.Context, _ string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "unix", a.Socket)
}

var errNoNode = errors.New(
	"not a mount of a URL; name a directory that kvd mount URL serves, or reach a cluster with --endpoints")

// Find returns the address of the mount that contains dir.
func Find(dir string) (Address, error) {
	f, err := os.Open(dir)
	if err != nil {
		return Address{}, err
	}
	defer func() { _ = f.Close() }()
	var fs unix.Statfs_t
	if err := unix.Fstatfs(int(f.Fd()), &fs); err != nil {
		return Address{}, &os.PathError{Op: "statfs", Path: dir, Err: err}
	}
	// Send the ioctl only to a FUSE file system. Another driver could give its number another meaning.
	if fs.Type != fuseMagic {
		return Address{}, errNoNode
	}
	var result [maxAddress]byte
	_, _, errno := unix.Syscall(unix.SYS_IOCTL, f.Fd(), Ioctl, uintptr(unsafe.Pointer(&result)))
	var a Address
	if errno != 0 || json.Unmarshal(bytes.TrimRight(result[:], "\x00"), &a) != nil {
		return Address{}, errNoNode
	}
	return a, a.checkAccess()
}

// checkAccess returns an error that explains why this process cannot connect to the embedded node,
// if it cannot. A client would report only a broken connection.
func (a Address) checkAccess() error {
	c, err := a.Dial(context.Background(), "")
	if err != nil {
		return fmt.Errorf("%w; run the command in the same container as the mount", err)
	}
	defer func() { _ = c.Close() }()
	owner, err := peerUser(c.(*net.UnixConn))
	if err == nil && !mayConnect(os.Geteuid(), owner) {
		return fmt.Errorf("%w: the mount belongs to user %d; run the command as that user", os.ErrPermission, owner)
	}
	return err
}

func mayConnect(user, owner int) bool { return user == owner || user == 0 }

// peerUser returns the effective user ID of the process at the other end of c.
func peerUser(c *net.UnixConn) (int, error) {
	raw, err := c.SyscallConn()
	if err != nil {
		return 0, err
	}
	var user int
	controlErr := raw.Control(func(fd uintptr) { user, err = socketPeer(int(fd)) })
	return user, errors.Join(controlErr, err)
}

// Listen returns a listener on a new abstract Unix socket that accepts connections only from this
// user and from root. The listener's address is the value for [Address.Socket].
func Listen() (net.Listener, error) {
	l, err := net.ListenUnix("unix", &net.UnixAddr{Name: "@kvd-mount-" + rand.Text()})
	if err != nil {
		return nil, err
	}
	return privateListener{l}, nil
}

type privateListener struct{ *net.UnixListener }

func (l privateListener) Accept() (net.Conn, error) {
	for {
		c, err := l.AcceptUnix()
		if err != nil {
			return nil, err
		}
		if user, err := peerUser(c); err == nil && mayConnect(user, os.Geteuid()) {
			return c, nil
		}
		_ = c.Close()
	}
}

// command matches the start of a kvctl command that an error message suggests, including a leading
// -n or --mount flag.
var command = regexp.MustCompile(`\bkvctl (-n \S+ |--mount )?`)

// Readdress rewrites the kvctl commands in a message so that they address the mount on dir. Nodes
// and clients suggest commands for a cluster, which would not reach a mount's embedded node.
func Readdress(message, dir string) string {
	return command.ReplaceAllStringFunc(message, func(start string) string {
		if strings.Contains(start, "--mount") {
			return start
		}
		return "kvctl --mount " + Quote(dir) + " "
	})
}

// Readdressing returns a writer that applies [Readdress] to each write.
func Readdressing(w io.Writer, dir string) io.Writer { return readdresser{w, dir} }

type readdresser struct {
	w   io.Writer
	dir string
}

func (r readdresser) Write(p []byte) (int, error) {
	if _, err := io.WriteString(r.w, Readdress(string(p), r.dir)); err != nil {
		return 0, err
	}
	return len(p), nil
}

var plainWord = regexp.MustCompile(`^[\w./:@+=-]+$`)

// Quote returns s as one word of a shell command.
func Quote(s string) string {
	if plainWord.MatchString(s) {
		return s
	}
	return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'"
}

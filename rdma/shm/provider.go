package shm

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/kvd-io/kvd/rdma"
)

// Provider configures the shm transport. The zero value is ready to use, and one value may be
// shared by several targets and initiators.
type Provider struct {
	// SocketPath is the absolute path to listen on, at most MaxSocketPath bytes long. A leftover
	// socket file is replaced, but it is an error if another process is listening on it. The
	// default is a unique name in SocketDir.
	SocketPath string
	// SocketDir is used when SocketPath is empty. It is created when missing. Clients
	// in containers must see it under the same path. Default: kvd-UID in
	// $XDG_RUNTIME_DIR, or else in the temporary directory.
	SocketDir string
	// AllowedUIDs lists the users that may connect. The default is the target's own user, and root
	// gets no exemption. If other users are listed, the socket file is world-writable and the UID
	// is checked on each connection.
	AllowedUIDs []uint32
	// AcceptTimeout is how long a client may take from Accept to the end of the
	// handshake. The default is 10s.
	AcceptTimeout time.Duration
	// HandshakeTimeout bounds each exchange over the socket on both sides; for an
	// initiator it is also the default of InitiatorConfig.ConnectTimeout. The default is 5s.
	HandshakeTimeout time.Duration
	// MaxConnections limits a target's pending and established connections. Each uses a page, two
	// descriptors and a goroutine. The default is 4096.
	MaxConnections int
}

// AnyUID in AllowedUIDs lets every user connect. A client still needs the single-use token that it gets
// through its session. No user has this ID.
const AnyUID = 1<<32 - 1

// MaxSocketPath is the maximum socket path length in bytes: the 108 bytes of sun_path, less the
// terminating NUL and the suffix of the temporary name to which the socket is first bound.
const MaxSocketPath = 106

var _ rdma.Provider = (*Provider)(nil)

// Name implements rdma.Provider.
func (p *Provider) Name() string { return "shm" }

func (p Provider) withDefaults() Provider {
	p.AcceptTimeout = cmp.Or(p.AcceptTimeout, 10*time.Second)
	p.HandshakeTimeout = cmp.Or(p.HandshakeTimeout, 5*time.Second)
	p.MaxConnections = cmp.Or(p.MaxConnections, 4096)
	return p
}

// Validate returns an error if the settings are invalid.
func (p *Provider) Validate() error {
	var errs []error
	if p.SocketPath != "" {
		errs = append(errs, checkSocketPath(p.SocketPath))
	}
	if p.AcceptTimeout < 0 || p.HandshakeTimeout < 0 {
		errs = append(errs, fmt.Errorf("shm: accept timeout (%v) and handshake timeout (%v) must not be negative",
			p.AcceptTimeout, p.HandshakeTimeout))
	}
	if p.MaxConnections < 0 {
		errs = append(errs, fmt.Errorf("shm: max connections (%d) must not be negative", p.MaxConnections))
	}
	return errors.Join(errs...)
}

// checkSocketPath validates a socket path that was configured locally or received from a server.
func checkSocketPath(path string) error {
	switch {
	case len(path) > MaxSocketPath:
		return fmt.Errorf("shm: socket path %q is %d bytes long, must be at most %d; choose a shorter directory",
			path, len(path), MaxSocketPath)
	case !strings.HasPrefix(path, "/"):
		return fmt.Errorf("shm: socket path %q must be absolute", path)
	case strings.ContainsRune(path, 0):
		return fmt.Errorf("shm: socket path %q contains a zero byte", path)
	}
	return nil
}

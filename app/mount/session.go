package mount

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/app/mount/fuseconn"
)

// A Session is a serving process's turn at a mount. It lasts until the process exits.
//
// From the start, it accepts the kernel's requests and lets killed callers go, so the process can
// take as long as it needs to reach the cluster.
type Session struct {
	control   *net.UnixConn
	state     *state
	conn      *fuseconn.Conn
	hasDevice bool
	resumed   bool
	unblock   sync.Once
}

// IsServing reports whether a [Supervisor] has started this process.
func IsServing() bool { return os.Getenv(servingEnv) != "" }

// InheritSession takes over what the Supervisor has passed to this process. Calls fail if the process
// has not begun to answer them within the timeout.
func InheritSession(timeout time.Duration, log *slog.Logger) (*Session, error) {
	control, err := socketConn(controlFD)
	if err != nil {
		return nil, fmt.Errorf("connect to the supervisor: %w", err)
	}
	syscall.CloseOnExec(stateFD)
	state, err := openState(os.NewFile(stateFD, "state"))
	if err != nil {
		return nil, err
	}
	s := &Session{
		control:   control,
		state:     state,
		conn:      fuseconn.New(state.requests(), log),
		hasDevice: os.Getenv(servingEnv) == withDevice,
		resumed:   state.point[0] != 0,
	}
	if s.hasDevice {
		syscall.CloseOnExec(deviceFD)
		s.conn.Attach(deviceFD)
	}
	go s.watch(timeout)
	go s.conn.LogWaits(context.Background())
	return s, nil
}

// StandInCommand is the hidden command of kvd that calls [StandIn].
const StandInCommand = "stand-in"

// StandIn is the main function of a process that takes a turn at a mount without serving it. Calls wait
// for its successor, but killed callers can exit. It returns when the mount has ended.
func StandIn(log *slog.Logger) error {
	if !IsServing() {
		return errors.New("only kvd-csi can start a stand-in")
	}
	s, err := InheritSession(NoTimeout, log)
	if err != nil {
		return err
	}
	<-s.Done()
	s.End(0, nil)
	return nil
}

// watch lets killed callers go. It also sends the heartbeats, which thus stop if the conn is stuck.
func (s *Session) watch(timeout time.Duration) {
	for range time.Tick(heartbeatInterval / 4) {
		s.conn.EndWaits(timeout)
		s.send(message{}, nil)
	}
}

func (s *Session) send(r message, rights []byte) {
	text, _ := json.Marshal(r)                          // cannot fail
	_, _, _ = s.control.WriteMsgUnix(text, rights, nil) // this process dies with its supervisor
}

// Resumed reports whether an earlier process has served the mount.
func (s *Session) Resumed() bool { return s.resumed }

// Revision returns the ID of the revision that earlier processes have shown, if any.
func (s *Session) Revision() string { return unix.ByteSliceToString(s.state.revision[:]) }

// Point returns the place of the mount. For a new one, it checks path as [Prepare] does.
func (s *Session) Point(path string) (Point, error) {
	switch {
	case s.resumed:
		return Point{path: unix.ByteSliceToString(s.state.point[:])}, nil
	case s.hasDevice:
		return Point{path: path}, nil
	}
	return Prepare(path)
}

// Done returns a channel that is closed when the kernel has ended the mount, as it does after
// umount.
func (s *Session) Done() <-chan struct{} { return s.conn.Done() }

// Unblock helps a killed predecessor to exit, so that it gives up its files. A thread that was
// invalidating the kernel's cache cannot die while a waiting call holds a lock on that part of it.
//
// Unblock fails the waiting calls with ESTALE, on which the kernel releases its locks and repeats
// most of them once. It spares listings, because programs would overlook their errors.
func (s *Session) Unblock() { s.unblock.Do(s.conn.FailWaiting) }

// attach mounts the file system, unless that has been done.
func (s *Session) attach(point Point, cfg Config) error {
	if s.resumed {
		return nil
	}
	if !s.hasDevice {
		fd, err := point.mount(cfg)
		if err != nil {
			return err
		}
		s.send(message{}, unix.UnixRights(fd))
		s.conn.Attach(fd)
	}
	s.state.readOnly = cfg.ReadOnly
	copy(s.state.revision[:], cfg.Client.Revision())
	copy(s.state.point[:], point.path)
	return nil
}

// End tells the Supervisor to end the mount and to exit with the given status. If the process exits
// without calling End, the Supervisor starts another.
func (s *Session) End(code int, err error) {
	exit := &ExitError{Code: code}
	if err != nil {
		exit.Message = fmt.Sprintf("%.8000s", err)
	}
	s.send(message{Exit: exit}, nil)
}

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

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/frontend/mount/fuseconn"
)

// A Session connects a serving process to its [Supervisor] and to the kernel. It lasts until the
// process exits.
//
// From its creation, a Session queues the kernel's requests and fails those of killed callers so
// that they can exit. The process can therefore take as long as it needs to reach the cluster.
type Session struct {
	control   *net.UnixConn
	state     *state
	snapshot  *os.File // may be nil
	conn      *fuseconn.Conn
	hasDevice bool
	resumed   bool
	unblock   sync.Once
}

// IsServing reports whether a [Supervisor] has started this process.
func IsServing() bool { return os.Getenv(servingEnv) != "" }

// InheritSession returns the Session for the descriptors that the Supervisor has passed to this
// process. A request fails with EIO if it stays queued for longer than timeout, as it does while
// [Start] has not been called.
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
	if os.Getenv(snapshotEnv) != "" {
		syscall.CloseOnExec(snapshotFD)
		s.snapshot = os.NewFile(snapshotFD, "snapshot")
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

// StandIn is the main function of a process that keeps a mount open while no process is available
// to serve its files. It queues FUSE requests for the next process that serves the mount, but fails
// the requests of killed programs, which cannot exit without a reply. StandIn returns when the
// mount has ended.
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

// watch periodically fails the requests of killed callers and sends a heartbeat to the supervisor.
// One loop does both, so that the heartbeats stop and the process is replaced if the Conn is stuck.
func (s *Session) watch(timeout time.Duration) {
	s.send(message{}, nil) // the supervisor may be waiting to forward a signal
	for range time.Tick(heartbeatInterval / 4) {
		s.conn.EndWaits(timeout)
		s.send(message{}, nil)
	}
}

func (s *Session) send(r message, rights []byte) {
	text, _ := json.Marshal(r) // A message can always be encoded.
	// The error can be ignored. The write fails only if the supervisor process has died, and in
	// that case the kernel kills this process too (Pdeathsig).
	_, _, _ = s.control.WriteMsgUnix(text, rights, nil)
}

// Resumed reports whether an earlier process has served the mount.
func (s *Session) Resumed() bool { return s.resumed }

// Revision returns the ID of the revision that the mount has shown since it was created, or "" if
// the mount is new or does not show a revision.
func (s *Session) Revision() string { return unix.ByteSliceToString(s.state.revision[:]) }

// Snapshot returns the file that is [Supervisor.Snapshot], which may be nil. The caller must not close it.
func (s *Session) Snapshot() *os.File { return s.snapshot }

// Timeline returns the timeline of the mount's first client, or "" if the mount is new. A later
// client must be dialed with it, or a restart would let a running job write on after a loss.
func (s *Session) Timeline() kvd.Timeline {
	return kvd.Timeline(unix.ByteSliceToString(s.state.timeline[:]))
}

// Point returns the mount point. If nothing is mounted yet, it checks path as [Prepare] does.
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

// Unblock helps the killed process that previously served the mount to exit, and thus to release
// the lock on its directory of uploads. If that process was invalidating the kernel's cache, it may be
// stuck waiting for a kernel lock that an unanswered FUSE request holds. Unblock fails the queued
// requests with ESTALE, which makes the kernel release their locks and retry most of them. Only the
// first call has an effect.
func (s *Session) Unblock() { s.unblock.Do(s.conn.FailWaiting) }

// attach mounts the file system unless it is mounted already, and records the settings of a new
// mount in the state file for later serving processes.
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
	copy(s.state.timeline[:], cfg.Client.Timeline())
	copy(s.state.point[:], point.path)
	return nil
}

// Abandon returns the result of ending a mount that this process has not been able to resume, for the
// given reason. That is no failure if the mount is read-only and no program is waiting for it.
func (s *Session) Abandon(cause error) error {
	switch {
	case !s.state.readOnly:
		return fmt.Errorf("stop: cannot tell whether writes were lost, because the mount has not resumed: %w", cause)
	case !s.conn.Idle(0):
		return fmt.Errorf("stop: programs were waiting for the mount to resume, and now get errors: %w", cause)
	}
	return nil
}

// End tells the Supervisor to end the mount and to exit with the given status and error. If the
// serving process exits without calling End, the Supervisor starts another.
func (s *Session) End(code int, err error) {
	exit := &ExitError{Code: code}
	if err != nil {
		exit.Message = fmt.Sprintf("%.8000s", err)
	}
	s.send(message{Exit: exit}, nil)
}

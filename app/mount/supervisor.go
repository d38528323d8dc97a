package mount

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvd-io/kvd/internal/syncutil"
)

const (
	// servingEnv tells a process that a Supervisor has started it. Its value is one of the next two.
	servingEnv    = "_KVD_SERVING"
	withDevice    = "device"
	withoutDevice = "new"

	// The descriptors of a serving process.
	controlFD = 3
	stateFD   = 4
	deviceFD  = 5

	heartbeatInterval = time.Second
	// maxSilence is the number of missed heartbeats after which a serving process is replaced.
	// Counting them, instead of reading a clock, spares one that was suspended together with its
	// supervisor.
	maxMissedHeartbeats = 10
	// exitTimeout bounds the wait for a killed process. One of its threads may be stuck in the
	// kernel until its successor answers a request.
	exitTimeout = 5 * time.Second

	// ownExecutable is the running program, even if its file has been replaced.
	ownExecutable = "/proc/self/exe"
	// maxReport is the size in bytes of the largest report.
	maxMessage = 64 << 10
)

// A report is a message from a serving process to its supervisor. An empty one is a heartbeat. A report
// can carry the descriptor of a new mount.
type message struct {
	Ready bool       `json:"ready,omitempty"` // programs can use the mount
	Exit  *ExitError `json:"exit,omitempty"`  // the process exits, and needs no successor
}

// An ExitError is the reason why a serving process has ended a mount.
type ExitError struct {
	Code    int    `json:"code"` // the exit status
	Message string `json:"message"`
}

func (e *ExitError) Error() string { return e.Message }

// A Supervisor keeps a mount alive while the process that serves it is replaced.
//
// A mount consists of two files, Device and State, whose contents a Supervisor never reads. It lasts as
// long as any process has both open, so another program can take a Supervisor's place, or pass them to
// a new one.
type Supervisor struct {
	// Executable is run with Args, which start with the program's name. It must call
	// [InheritSession].
	Executable string
	Args       []string
	// Fallback is the program that has made the mount. It is run if Executable cannot take over. The
	// default is the running program.
	Fallback string
	// Device is a mounted descriptor of /dev/fuse. If it is nil, the first serving process mounts.
	Device *os.File
	// State comes from [NewState].
	State *os.File
	// Resumed is set if another Supervisor has served the mount.
	Resumed bool

	// Signals are passed to the serving process. SIGHUP asks it to make way for a new one, and any
	// other to stop.
	Signals <-chan os.Signal
	// Leave, if it is closed, asks the serving process to make way as SIGHUP does, but none follows it.
	Leave <-chan struct{}
	// Ready is called each time that a serving process has become ready.
	Ready  func()
	Logger *slog.Logger

	stopping bool
}

// ErrLeft is returned by [Supervisor.Run] when the mount is left for another Supervisor to resume.
var ErrLeft = errors.New("the mount's process is being replaced; try again")

// An outcome is how a serving process has ended.
type outcome struct {
	ready bool
	exit  *ExitError // nil unless the process has asked to end the mount
	err   error      // from waiting for the process
}

// Run serves the mount until it is unmounted, stopped by a signal or by ctx, or can never be served
// again. It returns an [*ExitError] if the serving process has given a reason.
func (s *Supervisor) Run(ctx context.Context) error {
	executable := s.Executable
	fallback := cmp.Or(s.Fallback, ownExecutable)
	for first := !s.Resumed; ; first = false {
		o := s.supervise(ctx, executable)
		mayRestart := !s.stopping && (o.ready || !first)
		switch {
		case o.exit == nil && s.leaving():
			return ErrLeft
		case mayRestart && !o.ready && executable != fallback:
			s.Logger.Warn("the serving process failed to start; trying the version that made the mount",
				"err", o.cause())
			executable = fallback
			continue
		case o.exit != nil && o.exit.Code == 0:
			return nil
		case o.exit != nil:
			return o.exit
		case !mayRestart:
			return fmt.Errorf("the serving process ended unexpectedly: %w", o.cause())
		case o.err != nil:
			s.Logger.Warn("the serving process has died; restarting it", "err", o.err)
			syncutil.Sleep(ctx, o.backoff())
		}
		executable = s.Executable
	}
}

func (s *Supervisor) leaving() bool {
	select {
	case <-s.Leave:
		return true
	default:
		return false
	}
}

func (o outcome) cause() error {
	switch {
	case o.exit != nil:
		return o.exit
	case o.err != nil:
		return o.err
	}
	return errors.New("it was restarting")
}

func (o outcome) backoff() time.Duration {
	if o.ready {
		return 20 * time.Millisecond
	}
	return time.Second
}

// supervise runs one serving process.
func (s *Supervisor) supervise(ctx context.Context, executable string) (o outcome) {
	s.stopping = s.stopping || ctx.Err() != nil
	cmd, control, err := s.start(executable)
	if err != nil {
		return outcome{err: err}
	}
	defer func() { _ = control.Close() }()
	messages := make(chan receivedMessage)
	left := make(chan struct{})
	defer close(left)
	go receive(control, messages, left)
	exited := make(chan error, 1)
	go func() { exited <- cmd.Wait() }()

	ticker := time.NewTicker(heartbeatInterval)
	defer ticker.Stop()
	canceled, leave := ctx.Done(), s.Leave
	for missed := 0; missed < maxMissedHeartbeats; {
		select {
		case <-ticker.C:
			missed++
		case <-canceled:
			canceled = nil
			s.forward(cmd.Process, os.Interrupt) // it may ignore SIGTERM
		case <-leave:
			leave = nil
			if o.ready {
				s.forward(cmd.Process, syscall.SIGHUP)
			} else {
				_ = cmd.Process.Kill() // it has nothing to lose
			}
		case sig := <-s.Signals:
			if sig != syscall.SIGHUP || o.ready { // a process that is starting is new enough
				s.forward(cmd.Process, sig)
			}
		case r, ok := <-messages:
			if !ok {
				o.err = <-exited
				return o
			}
			missed = 0
			s.accept(r, &o)
		}
	}
	_ = cmd.Process.Kill() // it may have exited
	select {
	case <-exited:
	case <-time.After(exitTimeout):
	}
	o.err = fmt.Errorf("killed after %v without a heartbeat", maxMissedHeartbeats*heartbeatInterval)
	return o
}

func (s *Supervisor) forward(p *os.Process, sig os.Signal) {
	s.stopping = s.stopping || sig != syscall.SIGHUP
	_ = p.Signal(sig) // it may have exited
}

func (s *Supervisor) accept(r receivedMessage, o *outcome) {
	if r.device != nil {
		s.Device = r.device
	}
	if r.Ready {
		o.ready = true
		s.Ready()
	}
	if r.Exit != nil {
		o.exit = r.Exit
	}
}

func (s *Supervisor) start(executable string) (*exec.Cmd, *net.UnixConn, error) {
	ours, theirs, err := socketPair()
	if err != nil {
		return nil, nil, err
	}
	defer func() { _ = theirs.Close() }()
	inherits := withoutDevice
	files := []*os.File{theirs, s.State}
	if s.Device != nil {
		inherits = withDevice
		files = append(files, s.Device)
	}
	cmd := &exec.Cmd{
		Path:       executable,
		Args:       s.Args,
		Env:        append(os.Environ(), servingEnv+"="+inherits),
		Stdin:      os.Stdin,
		Stdout:     os.Stdout,
		Stderr:     os.Stderr,
		ExtraFiles: files,
		// Signals from the terminal go through the supervisor, and killing the supervisor ends the mount.
		SysProcAttr: &syscall.SysProcAttr{Setsid: true, Pdeathsig: syscall.SIGKILL},
	}
	if err := cmd.Start(); err != nil {
		_ = ours.Close()
		return nil, nil, err
	}
	return cmd, ours, nil
}

// socketPair returns the two ends of a connection that keeps messages apart. The second is for a
// child.
func socketPair() (*net.UnixConn, *os.File, error) {
	fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_SEQPACKET|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, nil, os.NewSyscallError("socketpair", err)
	}
	theirs := os.NewFile(uintptr(fds[1]), "socket")
	ours, err := socketConn(fds[0])
	if err != nil {
		_ = theirs.Close()
		return nil, nil, err
	}
	return ours, theirs, nil
}

// socketConn takes ownership of a Unix domain socket.
func socketConn(fd int) (*net.UnixConn, error) {
	file := os.NewFile(uintptr(fd), "socket")
	defer func() { _ = file.Close() }()
	c, err := net.FileConn(file)
	if err != nil {
		return nil, err
	}
	return c.(*net.UnixConn), nil
}

// readMessage reads one message into buf. fd is the descriptor that came with it, or -1.
func readMessage(c *net.UnixConn, buf []byte) (n, fd int, err error) {
	oob := make([]byte, unix.CmsgSpace(4))
	n, oobLen, _, _, err := c.ReadMsgUnix(buf, oob)
	if err != nil {
		return 0, -1, err
	}
	messages, _ := unix.ParseSocketControlMessage(oob[:oobLen]) // the kernel has encoded them
	for _, m := range messages {
		if fds, _ := unix.ParseUnixRights(&m); len(fds) > 0 {
			return n, fds[0], nil
		}
	}
	return n, -1, nil
}

type receivedMessage struct {
	message
	device *os.File // may be nil
}

// receive passes on reports until the serving process has ended or left is closed.
func receive(control *net.UnixConn, messages chan<- receivedMessage, left <-chan struct{}) {
	defer close(messages)
	buf := make([]byte, maxMessage)
	for {
		n, fd, err := readMessage(control, buf)
		if err != nil || n == 0 {
			return
		}
		var r receivedMessage
		_ = json.Unmarshal(buf[:n], &r.message) // anything else is a sign of life
		if fd >= 0 {
			r.device = os.NewFile(uintptr(fd), device)
		}
		select {
		case messages <- r:
		case <-left:
			return
		}
	}
}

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

	"github.com/kvd-io/kvd/internal/base/syncutil"
)

// Restarting the serving process
//
// Programs mistake errors from a file system for missing files: Python's os.walk, glob and
// os.path.exists all swallow them. A mount that failed calls during a crash or an upgrade would
// silently show a job only part of its dataset. Calls must wait instead. The kernel, however,
// disconnects a FUSE mount when the last descriptor of /dev/fuse is closed. It also expects whoever
// answers next to know the node IDs, file handles and pending requests of the previous process.
//
// A mount therefore has two processes. The supervisor holds /dev/fuse and the state file, which is
// shared memory, and starts one serving process after another. It reads neither file, so it rarely
// needs an upgrade itself. The serving process keeps the state file current at all times. The file
// holds the unanswered requests (package fuseconn), and a record of each inode and the handles that
// have locks (package filesystem). Uncommitted file contents are not in it.
//
// A restart has these steps:
//
//  1. The serving process exits, crashes, or is killed after maxMissedHeartbeats. The kernel queues
//     new requests, because the supervisor still has /dev/fuse open.
//  2. The supervisor starts a new process with both files. If that process exits before it is
//     ready, as when an upgrade has changed the state's format, the supervisor runs the version that
//     created the mount instead.
//  3. InheritSession takes over the unanswered requests and reads new ones, but queues them all.
//     From now on, killed callers can exit, however long the cluster takes to respond.
//  4. Start restores the inodes and begins to answer. A request that the previous process had
//     started is run again if that is harmless, and otherwise fails with ESTALE.
//  5. Handles of the previous process are restored when they are first used. Reading continues.
//     Writing fails with ESTALE, except for appends and standard output to a file that has lost
//     nothing. The overview in filesystem/restore.go has the details.
//
// A planned restart, which SIGHUP requests, adds a step before the first. Mount.Quiesce waits until
// no file is locked or open for writing, other than for appending. It commits the appended bytes,
// stops starting requests, and lets the running changes finish. Step 4 then has no change to fail.
//
// A request to stop that arrives during a restart goes to the new process, because only a serving
// process can tell whether the mount has lost anything.
//
// For example, suppose that the serving process is killed while a job reads a sample, renames a
// file and writes a checkpoint. The read is repeated, and the job notices only a delay. The rename
// may or may not have reached the cluster, so it gets ESTALE. The kernel looks both names up again
// and retries it, which fails with ENOENT if the first attempt did take effect. The next write to
// the checkpoint and its close fail with ESTALE, and the file keeps its previous contents.
//
// The invariants are:
//
//   - The state file is valid between any two instructions, because a process that is killed has no
//     chance to save anything.
//   - Only one process at a time uses the state file, because nothing in it is locked. The
//     supervisor starts a process only after the previous one has exited or has been sent SIGKILL.
//   - A change to an inode is in the state file before the kernel learns of it. Otherwise the
//     kernel could use a node ID that the next process does not know.
//   - Each process assigns node and handle IDs from a range of its own, so an ID that the kernel
//     still holds can never come to mean another file.
//   - A request that is not safe to repeat is started at most once, because repeating an append,
//     for example, would add its bytes twice.
//
// The kernel's FUSE_NOTIFY_RESEND could replace the requests in the state file. It was rejected
// because it needs Linux 6.9 and does not tell which changes had already started. Deriving node IDs
// from positions in a revision's index would need no inode records, but would cost a search for
// each name, and would not help the mounts that show no fixed revision.
//
// Killing the supervisor disconnects the mount, unless another process, such as the CSI driver's
// plugin, also holds the two files.

const (
	// servingEnv is the environment variable that tells a process that a Supervisor has started it.
	// Its value is withDevice if the process inherits a mounted /dev/fuse, and otherwise
	// withoutDevice.
	servingEnv    = "_KVD_SERVING"
	withDevice    = "device"
	withoutDevice = "new"

	// snapshotEnv is the environment variable that is not empty if the process inherits
	// Supervisor.Snapshot.
	snapshotEnv = "_KVD_SNAPSHOT"

	// A serving process inherits the socket to its supervisor, the state file, /dev/fuse and the
	// snapshot's file under these descriptor numbers.
	controlFD  = 3
	stateFD    = 4
	deviceFD   = 5
	snapshotFD = 6

	heartbeatInterval = time.Second
	// maxMissedHeartbeats is the number of consecutive missed heartbeats after which a serving
	// process is killed and replaced. The supervisor counts its own ticks instead of reading a
	// clock, so that suspending and resuming both processes does not look like a hang.
	maxMissedHeartbeats = 10
	// exitTimeout bounds the wait for a killed serving process to exit. One of its threads may be
	// stuck in the kernel until the next serving process answers a request.
	exitTimeout = 5 * time.Second

	// ownExecutable is a path of the running program that works even after an upgrade has replaced
	// the program's file.
	ownExecutable = "/proc/self/exe"
	// maxMessage is the size in bytes of the largest message from a serving process.
	maxMessage = 64 << 10
)

// A message is what a serving process sends to its supervisor, encoded as JSON. An empty message is
// a heartbeat. After mounting, the process attaches the descriptor of /dev/fuse to a message.
type message struct {
	Ready bool       `json:"ready,omitempty"` // programs can use the mount
	Left  bool       `json:"left,omitempty"`  // the process is leaving to be replaced, and discards no change
	Exit  *ExitError `json:"exit,omitempty"`  // the mount ends, so the process must not be restarted
}

// An ExitError is the reason why a serving process has ended a mount.
type ExitError struct {
	Code    int    `json:"code"` // the exit status
	Message string `json:"message"`
}

func (e *ExitError) Error() string { return e.Message }

// A Supervisor keeps a mount alive while the process that serves it is replaced.
//
// A mount consists of two files, Device and State, whose contents a Supervisor never reads. The
// mount lasts as long as any process has both files open, so another program can hold them and
// later pass them to a new Supervisor.
type Supervisor struct {
	// Executable is the path of the serving program, which must call [InheritSession]. It is run
	// with Args, whose first element is the program's name.
	Executable string
	Args       []string
	// Fallback is the path of the version of the serving program that created the mount. It is run
	// if Executable fails to take over, as after an incompatible upgrade. The default is the
	// running program.
	Fallback string
	// Device is the open /dev/fuse file of an existing mount. If it is nil, the first child process
	// that the Supervisor starts mounts the file system.
	Device *os.File
	// State is the shared memory file in which each process that serves the mount leaves the open
	// requests and inodes for the next one. [NewState] creates it.
	State *os.File
	// Snapshot, if not nil, is a file in which the first serving process leaves the mount's revision
	// for the later ones. See [Session.Snapshot].
	Snapshot *os.File
	// Resumed is set if another Supervisor has served the mount before this one.
	Resumed bool

	// Signals delivers the signals to forward to the serving process. SIGHUP asks for a planned
	// restart, and any other signal asks the process to stop the mount.
	Signals <-chan os.Signal
	// Closing Leave asks the serving process to exit as for a planned restart. Run then returns
	// [ErrLeft] instead of starting another process.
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
	left  bool       // see message.Left
	exit  *ExitError // nil unless the process has asked to end the mount
	err   error      // the error from starting the process or waiting for it
}

// Run serves the mount until it is unmounted, stopped by a signal or by ctx, or can never be served
// again. It returns an [*ExitError] if the serving process has given a reason.
func (s *Supervisor) Run(ctx context.Context) error {
	executable := s.Executable
	fallback := cmp.Or(s.Fallback, ownExecutable)
	for first := !s.Resumed; ; first = false {
		o := s.supervise(ctx, executable)
		// A process that was already leaving has not acted on the request to stop, so the next one must.
		mayRestart := o.left || (!s.stopping && (o.ready || !first))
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

// supervise runs one serving process until it exits or misses too many heartbeats. Meanwhile it
// forwards signals to the process and handles the process's messages.
func (s *Supervisor) supervise(ctx context.Context, executable string) (o outcome) {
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
	// A request to restart waits until the child process is ready to handle it. It must not be
	// dropped, because a new version may have been installed since that process was started.
	restart := false
	// A request to stop waits for the process's first message. Until then, the signal could kill it.
	listening, asked := false, false
	for missed := 0; missed < maxMissedHeartbeats; {
		select {
		case <-ticker.C:
			missed++
		case <-canceled:
			canceled = nil
			s.stopping = true
		case <-leave:
			leave = nil
			if o.ready {
				forward(cmd.Process, syscall.SIGHUP)
			} else {
				// The child process is still starting and has served no request, so killing it
				// loses nothing.
				_ = cmd.Process.Kill()
			}
		case sig := <-s.Signals:
			if sig == syscall.SIGHUP {
				restart = true
			} else {
				s.stopping = true
			}
		case r, ok := <-messages:
			if !ok {
				o.err = <-exited
				return o
			}
			missed = 0
			listening = true
			s.accept(r, &o)
		}
		switch {
		case s.stopping && listening && !asked:
			asked = true
			forward(cmd.Process, os.Interrupt) // --ignore-sigterm makes the process ignore SIGTERM
		case restart && o.ready && !s.stopping:
			restart = false
			forward(cmd.Process, syscall.SIGHUP)
		}
	}
	// The process has missed too many heartbeats. Kill fails only if it has exited anyway.
	_ = cmd.Process.Kill()
	select {
	case <-exited:
	case <-time.After(exitTimeout):
	}
	o.err = fmt.Errorf("killed after %v without a heartbeat", maxMissedHeartbeats*heartbeatInterval)
	return o
}

func forward(p *os.Process, sig os.Signal) {
	// Signal fails only if the process has exited, which the supervisor notices separately.
	_ = p.Signal(sig)
}

func (s *Supervisor) accept(r receivedMessage, o *outcome) {
	if r.device != nil {
		s.Device = r.device
	}
	if r.Ready {
		o.ready = true
		s.Ready()
	}
	if r.Left {
		o.left = true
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
	if s.Device != nil {
		inherits = withDevice
	}
	env := append(os.Environ(), servingEnv+"="+inherits)
	if s.Snapshot != nil {
		env = append(env, snapshotEnv+"=1")
	}
	cmd := &exec.Cmd{
		Path:       executable,
		Args:       s.Args,
		Env:        env,
		Stdin:      os.Stdin,
		Stdout:     os.Stdout,
		Stderr:     os.Stderr,
		ExtraFiles: []*os.File{theirs, s.State, s.Device, s.Snapshot}, // a nil file leaves its descriptor closed
		// Setsid keeps the terminal's signals from reaching the serving process except through the
		// supervisor. Pdeathsig kills the serving process if the supervisor dies.
		SysProcAttr: &syscall.SysProcAttr{Setsid: true, Pdeathsig: syscall.SIGKILL},
	}
	if err := cmd.Start(); err != nil {
		_ = ours.Close()
		return nil, nil, err
	}
	return cmd, ours, nil
}

// socketPair returns the two ends of a Unix socket connection that preserves message boundaries.
// The second end is a file, to be passed to a child process.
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

// socketConn converts the descriptor of a Unix domain socket to a connection. It closes fd.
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
	// Parsing cannot fail, because the kernel has encoded the control messages.
	messages, _ := unix.ParseSocketControlMessage(oob[:oobLen])
	for _, m := range messages {
		if fds, _ := unix.ParseUnixRights(&m); len(fds) > 0 {
			return n, fds[0], nil
		}
	}
	return n, -1, nil
}

type receivedMessage struct {
	message
	device *os.File // the descriptor of /dev/fuse that came with the message, or nil
}

// receive reads the serving process's messages from control and sends them to messages, until the
// process has exited or left is closed. It then closes messages.
func receive(control *net.UnixConn, messages chan<- receivedMessage, left <-chan struct{}) {
	defer close(messages)
	buf := make([]byte, maxMessage)
	for {
		n, fd, err := readMessage(control, buf)
		if err != nil || n == 0 {
			return
		}
		var r receivedMessage
		// A message that cannot be decoded still counts as a heartbeat.
		_ = json.Unmarshal(buf[:n], &r.message)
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

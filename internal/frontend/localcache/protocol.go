package localcache

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/origin/cloud"
)

// CacheCommand is the hidden command of kvd that runs a cache.
const CacheCommand = "cache"

// The descriptors that a cache's process inherits.
const (
	listenerFD = 3 + iota
	dirFD
	lockFD
)

// A Request is the first message that a client sends on a cache's control socket. Without a Store, it asks only for
// the cache's status.
type Request struct {
	// Protocol is the client's. It is checked only along with a Store, so that any version can show and stop a cache.
	Protocol compat.Range
	// Store, if set, makes the client a user of the cache until it closes the connection.
	Store *Store
	// ID is unique to the user, and accompanies its requests to the node.
	ID string
	// Returning means that the client has been a user of the cache before, and is reconnecting.
	Returning bool
	// User names the client in the cache's status.
	User string
	// Stop asks the process to exit, unless it has users.
	Stop bool
}

// A Response answers a [Request].
type Response struct {
	Failure *Failure
	// Refused means that the cache's process has another [View], and is in use.
	Refused bool
	// ClusterID changes if the cache loses its data.
	ClusterID string
	Status    Status
}

// A CredentialsRequest is what a cache sends to a user after the [Response], whenever it needs credentials. The user
// answers with [cloud.Credentials], or with null if it has none.
type CredentialsRequest struct {
	// Rejected means that the origin has denied a request since the previous answer.
	Rejected bool
}

// Status describes a running cache.
type Status struct {
	PID         int
	MemoryBytes uint64 // its share of the budget
	DiskBytes   uint64 // the whole budget
	Users       []string
	Cached      []CachedURL
}

// A Failure is an error that can be sent to another process.
type Failure struct {
	Message string
	Class   int // an index in failureClasses
}

// failureClasses ends with the class of all other errors. Its order is part of the protocol.
var failureClasses = []error{
	kvd.ErrOriginDenied, kvd.ErrOriginFull, kvd.ErrOriginUnavailable, kvd.ErrOrigin,
	kvd.ErrInvalid, compat.ErrVersion, kvd.ErrUnavailable,
}

// NewFailure returns a Failure with the text of err, which matches the same error of package client.
func NewFailure(err error) *Failure {
	for i, class := range failureClasses {
		if errors.Is(err, class) {
			return &Failure{Message: err.Error(), Class: i}
		}
	}
	return &Failure{Message: err.Error(), Class: len(failureClasses) - 1}
}

func (f *Failure) Error() string { return f.Message }

func (f *Failure) Unwrap() error {
	if f.Class < 0 || f.Class >= len(failureClasses) {
		return nil
	}
	return failureClasses[f.Class]
}

// Ask sends a request to the cache in a directory. It fails if none is running.
func Ask(ctx context.Context, d *Dir, req Request) (Response, error) {
	c, err := d.Dial(ctx, controlSocket)
	if err != nil {
		return Response{}, err
	}
	defer func() { _ = c.Close() }()
	return newControlConn(c).exchange(ctx, req)
}

// Serve calls handle concurrently for each connection to l, which it then closes, until l is closed.
func Serve(l net.Listener, handle func(net.Conn)) {
	for {
		conn, err := l.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil { // out of file descriptors or memory
			time.Sleep(pollInterval)
			continue
		}
		go func() {
			defer func() { _ = conn.Close() }()
			handle(conn)
		}()
	}
}

// A controlConn is a client's connection to a control socket.
type controlConn struct {
	net.Conn
	in  *json.Decoder
	out *json.Encoder
}

func newControlConn(c net.Conn) controlConn {
	return controlConn{Conn: c, in: json.NewDecoder(c), out: json.NewEncoder(c)}
}

func (c controlConn) exchange(ctx context.Context, req Request) (Response, error) {
	defer context.AfterFunc(ctx, func() { _ = c.Close() })()
	var resp Response
	err := c.out.Encode(req)
	if err == nil {
		err = c.in.Decode(&resp)
	}
	return resp, err
}

// serveCredentials answers each [CredentialsRequest] until the connection ends.
func (c controlConn) serveCredentials(source cloud.CredentialSource) {
	for {
		var req CredentialsRequest
		if c.in.Decode(&req) != nil {
			return
		}
		if req.Rejected {
			source.Reload()
		}
		var answer *cloud.Credentials
		ctx, cancel := context.WithTimeout(context.Background(), credentialsTimeout)
		if credentials, err := source.Get(ctx); err == nil {
			answer = &credentials
		}
		cancel()
		if c.out.Encode(answer) != nil {
			return
		}
	}
}

// startCache starts a process for the cache in a directory that the caller has locked. The process inherits the lock,
// so no second one can start, and a listening socket, so clients can connect at once.
func startCache(d *Dir) error {
	program, err := findProgram()
	if err != nil {
		return err
	}
	l, err := d.Listen(controlSocket)
	if err != nil {
		return fmt.Errorf("%w; %s", err, DirRemedy)
	}
	defer func() { _ = l.Close() }()
	listener, err := l.File()
	if err != nil {
		return err
	}
	defer func() { _ = listener.Close() }()
	log, err := d.OpenLog()
	if err != nil {
		return fmt.Errorf("%w; %s", err, DirRemedy)
	}
	defer func() { _ = log.Close() }()

	cmd := exec.Command(program, CacheCommand, d.Path)
	cmd.Dir = "/"
	cmd.Env = append(os.Environ(), cloud.CertFileVariable+"=", cloud.CertDirVariable+"=") // each user brings its own
	cmd.Stderr = log
	cmd.ExtraFiles = []*os.File{listener, d.file, d.lock}
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	if err := cmd.Start(); err != nil {
		return err
	}
	go func() { _ = cmd.Wait() }() // clients notice the end of the process by its connections
	return nil
}

// Inherit returns the locked directory and the control socket of a process that runs [CacheCommand].
func Inherit(path string) (*Dir, net.Listener, error) {
	socket := os.NewFile(listenerFD, controlSocket)
	l, err := net.FileListener(socket)
	if err != nil {
		return nil, nil, errors.New("the local cache is started by the programs that use it")
	}
	syscall.CloseOnExec(dirFD)
	syscall.CloseOnExec(lockFD)
	return &Dir{Path: path, file: os.NewFile(dirFD, path), lock: os.NewFile(lockFD, lockName)}, l, socket.Close()
}

// maxLogBytes is the size above which a node's log is emptied before the node starts.
const maxLogBytes = 1 << 20

// OpenLog opens the log of the directory's node for appending.
func (d *Dir) OpenLog() (*os.File, error) {
	flags := os.O_WRONLY | os.O_CREATE | os.O_APPEND
	if info, err := os.Stat(d.Entry(logName)); err == nil && info.Size() > maxLogBytes {
		flags |= os.O_TRUNC
	}
	log, err := os.OpenFile(d.Entry(logName), flags, 0o600)
	if err != nil {
		return nil, fmt.Errorf("open the log in %s: %w", d.Path, errors.Unwrap(err))
	}
	return log, nil
}

// findProgram returns the path of kvd. It prefers the one that was installed with this program.
func findProgram() (string, error) {
	self, err := os.Executable()
	if err != nil {
		return "", fmt.Errorf("locate kvd: %w", err)
	}
	if IsProgram {
		return self, nil
	}
	for _, name := range []string{filepath.Join(filepath.Dir(self), "kvd"), "kvd"} {
		if path, err := exec.LookPath(name); err == nil {
			return path, nil
		}
	}
	return "", fmt.Errorf("kvd is neither in %s nor in PATH; install it, or set KVD_ENDPOINTS to use a cluster",
		filepath.Dir(self))
}

// IsProgram is set by kvd, which may have been installed under another name.
var IsProgram bool

package conn

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

// A Renewal lets calls wait for new credentials. Once it is enabled, rejected credentials count as an
// outage, which each layer of the client already knows how to wait for. A node forgets an expired token,
// so a revoked one counts too. It is safe for concurrent use.
type Renewal struct {
	log      *slog.Logger
	enabled  atomic.Bool
	warning  rate.Sometimes
	onDenial atomic.Pointer[DenialFunc]
}

// A DenialFunc decides about a call that the node at addr has denied, or whose namespace it does not know.
type DenialFunc func(ctx context.Context, addr string, denial error) Verdict

// A Verdict says what becomes of a denied call.
type Verdict int

const (
	// Fail returns the node's error.
	Fail Verdict = iota
	// Await makes the call wait as it does in an outage.
	Await
	// Fence returns ErrDropped.
	Fence
)

// ErrDropped is the error of a client whose namespace was dropped, or no longer serves its URL. It matches
// kvd.ErrFenced.
var ErrDropped error = &Error{
	Class: kvd.ErrFenced,
	Message: "this client is fenced, because the cluster has dropped its cache or given its URL another; " +
		"to read, open the file or revision again; " +
		"to write, restart the job from its last complete checkpoint, with a new client, mount or kvd-s3",
}

// OnDenial makes f decide about each later denial. Otherwise a denial is final.
func (r *Renewal) OnDenial(f DenialFunc) { r.onDenial.Store(&f) }

// NewRenewal returns a Renewal that is not enabled.
func NewRenewal(log *slog.Logger) *Renewal {
	return &Renewal{log: log, warning: rate.Sometimes{Interval: time.Minute}}
}

// Enable makes calls wait from now on.
func (r *Renewal) Enable() { r.enabled.Store(true) }

// Enabled reports whether Enable has been called.
func (r *Renewal) Enabled() bool { return r.enabled.Load() }

// Awaits reports whether a call that got err should wait for new credentials, and if so logs that.
func (r *Renewal) Awaits(err error) bool {
	var remedy string
	switch {
	case !r.enabled.Load():
		return false
	case errors.Is(err, kvd.ErrUnauthenticated), errors.Is(err, kvd.ErrNodeCertificate):
		remedy = "renew the token or certificate in its file; a token that is not in a file needs a restart"
	case errors.Is(err, kvd.ErrOriginCredentials):
		remedy = "renew the credentials for the bucket"
	default:
		return false
	}
	r.warn(remedy, err)
	return true
}

// AwaitsAccess is like Awaits for the denial of a client whose namespace is gone, or whose token no longer
// grants what it has opened.
func (r *Renewal) AwaitsAccess(denial error) bool {
	switch {
	case !r.enabled.Load():
		return false
	case errors.Is(denial, kvd.ErrDenied):
		r.warn("restore the grant, or put a token that has it in the token file", denial)
	case errors.Is(denial, kvd.ErrUnknownNamespace):
		r.warning.Do(func() {
			r.log.Warn("waiting because the namespace was dropped; create it again with the same origin, or end the job",
				"cause", denial.Error())
		})
	default:
		return false
	}
	return true
}

func (r *Renewal) warn(remedy string, cause error) {
	r.warning.Do(func() { r.log.Warn("waiting for new credentials; "+remedy, "cause", cause.Error()) })
}

// An awaitedError is a gRPC error that [FromRPC] classifies as kvd.ErrUnavailable instead of kvd.ErrDenied.
type awaitedError struct{ error }

func (e awaitedError) Unwrap() error { return e.error }

// mark returns the result of an RPC to addr, as an awaitedError if the call should wait.
func (r *Renewal) mark(addr string, err error) error {
	if err == nil || err == io.EOF || !r.enabled.Load() {
		return err
	}
	if classified := FromRPC(addr, err); r.Awaits(classified) && errors.Is(classified, kvd.ErrUnauthenticated) {
		return awaitedError{err}
	}
	return err
}

// mark is like Renewal.mark for an RPC that began with the given token. If the token's file already
// has another, the call is repeated even without a Renewal, so the old token can be revoked at once.
func (c boundConn) mark(ctx context.Context, token string, err error) error {
	switch code := status.Code(err); {
	case code == codes.Unauthenticated:
		if c.bearer.token(0) != token {
			return awaitedError{err}
		}
	case code == codes.PermissionDenied, code == codes.NotFound && isUnknownNamespace(err):
		verdict := Fail
		if judge := c.renewal.onDenial.Load(); judge != nil {
			verdict = (*judge)(ctx, c.addr, FromRPC(c.addr, err))
		}
		if verdict == Fence {
			return ErrDropped
		}
		// This comes second, because the verdict may be about a token that has just been replaced.
		isReplaced := c.bearer.token(0) != token
		if verdict == Await || isReplaced {
			return awaitedError{err}
		}
	}
	return c.renewal.mark(c.addr, err)
}

func isUnknownNamespace(err error) bool { return errors.Is(FromRPC("", err), kvd.ErrUnknownNamespace) }

// A markingStream applies boundConn.mark to the status of a stream.
type markingStream struct {
	grpc.ClientStream
	ctx   context.Context
	conn  boundConn
	token string
}

func (s markingStream) RecvMsg(m any) error {
	return s.conn.mark(s.ctx, s.token, s.ClientStream.RecvMsg(m))
}

package conn

import (
	"errors"
	"io"
	"log/slog"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// A Renewal lets calls wait for new credentials. Once it is enabled, rejected credentials count as an
// outage, which each layer of the client already knows how to wait for. A node forgets an expired token,
// so a revoked one counts too. It is safe for concurrent use.
type Renewal struct {
	log     *slog.Logger
	enabled atomic.Bool
	warning rate.Sometimes
}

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
	case errors.Is(err, ErrUnauthenticated), errors.Is(err, ErrNodeCertificate):
		remedy = "renew the token or certificate in its file; a token that is not in a file needs a restart"
	case errors.Is(err, ErrOriginCredentials):
		remedy = "renew the credentials for the bucket"
	default:
		return false
	}
	r.warning.Do(func() { r.log.Warn("waiting for new credentials; "+remedy, "cause", err.Error()) })
	return true
}

// An awaitedError is a gRPC error that [FromRPC] classifies as ErrUnavailable instead of ErrUnauthenticated.
type awaitedError struct{ error }

func (e awaitedError) Unwrap() error { return e.error }

// mark returns the result of an RPC to addr, as an awaitedError if the call should wait.
func (r *Renewal) mark(addr string, err error) error {
	if err == nil || err == io.EOF || !r.enabled.Load() {
		return err
	}
	if classified := FromRPC(addr, err); r.Awaits(classified) && errors.Is(classified, ErrUnauthenticated) {
		return awaitedError{err}
	}
	return err
}

// mark is like Renewal.mark for an RPC that began with the given token. If the token's file already
// has another, the call is repeated even without a Renewal, so the old token can be revoked at once.
func (c boundConn) mark(token string, err error) error {
	if status.Code(err) == codes.Unauthenticated && c.bearer.token(0) != token {
		return awaitedError{err}
	}
	return c.renewal.mark(c.addr, err)
}

// A markingStream applies boundConn.mark to the status of a stream.
type markingStream struct {
	grpc.ClientStream
	conn  boundConn
	token string
}

func (s markingStream) RecvMsg(m any) error { return s.conn.mark(s.token, s.ClientStream.RecvMsg(m)) }

package s3gateway

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/gofiber/fiber/v3"
	"github.com/versity/versitygw/s3err"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// revisionSeparator joins a namespace and a revision into a bucket name. Clients reject the more
// natural "@" before they send a request.
const revisionSeparator = "--at-"

// A request is the gateway's state for one HTTP request. It lasts until the response has been
// sent, which for an object's data is after the handler has returned.
type request struct {
	http    fiber.Ctx // valid only until the handler returns
	conn    net.Conn
	log     *slog.Logger
	clients *pool
	metrics *metrics
	clock   listClock

	skipInvalid bool // see Config

	operation string
	started   time.Time
	status    int
	token     token
	linger    bool // the response ends the connection, possibly before the end of the request
	entries   []*entry
	cleanups  []func()

	// ctx is for calls to the SDK. The HTTP server does not notice a client that has gone away, so
	// the watchdog cancels ctx once the request has waited for kvd for stallTimeout. It is stopped
	// while the request waits for the client.
	ctx          context.Context
	cancel       context.CancelCauseFunc
	watchdog     *time.Timer
	stallTimeout time.Duration
}

type requestKey struct{}

// begin attaches a request to c. The HTTP server closes it.
func (g *Gateway) begin(c fiber.Ctx, operation string) *request {
	r := &request{
		http:         c,
		conn:         c.RequestCtx().Conn(),
		log:          g.log,
		clients:      g.clients,
		metrics:      g.metrics,
		clock:        g.clock,
		operation:    operation,
		started:      time.Now(),
		status:       http.StatusOK,
		skipInvalid:  g.cfg.SkipInvalid,
		stallTimeout: g.cfg.StallTimeout,
	}
	r.ctx, r.cancel = context.WithCancelCause(context.Background())
	r.watchdog = time.AfterFunc(r.stallTimeout, func() { r.cancel(errStalled) })
	r.metrics.inFlight.Inc()
	c.RequestCtx().SetUserValue(requestKey{}, r)
	return r
}

// requestOf returns the request for the context that a controller passes to the backend.
func requestOf(ctx context.Context) *request { return ctx.Value(requestKey{}).(*request) }

func (r *request) onClose(f func()) { r.cleanups = append(r.cleanups, f) }

// Close implements io.Closer.
func (r *request) Close() error {
	r.watchdog.Stop()
	r.cancel(nil)
	for _, f := range slices.Backward(r.cleanups) {
		f()
	}
	for _, e := range r.entries {
		r.clients.release(e)
	}
	r.metrics.finished(r.operation, r.status, time.Since(r.started))
	if r.linger {
		// Closing a socket with unread data resets the connection. A client that is still sending
		// would see that instead of the error.
		_ = r.conn.SetReadDeadline(time.Now().Add(lingerTimeout))
		_, _ = io.Copy(io.Discard, r.conn)
	}
	return nil
}

// bucket returns a client for a bucket, with the caller's rights. It is valid until r is closed.
func (r *request) bucket(name string) (*core.Client, error) {
	namespace, revision, fixed := strings.Cut(name, revisionSeparator)
	if namespace == "" || (fixed && revision == "") { // the SDK would choose a default
		return nil, s3err.GetBucketErr(s3err.ErrInvalidBucketName, name)
	}
	e := r.clients.acquire(poolKey{r.token, namespace})
	r.entries = append(r.entries, e)
	c, err := e.wait(r.ctx)
	if err != nil {
		return nil, err
	}
	if !fixed {
		// S3 has no sessions, so any new connection may be the start of a job.
		r.clients.reopen(e, r.http.RequestCtx().ConnTime())
		return c, nil
	}
	// A view answers some calls from its cache. Asking what is written first makes the nodes
	// check the token. Neither call needs a quorum.
	if _, err := c.CheckWritten(r.ctx, ""); errors.Is(err, kvd.ErrDenied) || core.Retryable(err) {
		return nil, err
	}
	return c.At(r.ctx, strings.Clone(revision), core.WithConsistency(kvd.Stale))
}

// fail records that the request failed with err, and returns the error for the response.
func (r *request) fail(err error) s3err.S3Error {
	if errors.Is(context.Cause(r.ctx), errStalled) {
		err = errStalled
	}
	if errors.Is(err, kvd.ErrUnknownNamespace) || errors.Is(err, kvd.ErrDenied) || errors.Is(err, kvd.ErrWrongCluster) {
		// A client is bound to one namespace, but the name may be given to another, even in a new
		// cluster. A denial can hide the change. The timeline fences the next client if necessary.
		for _, e := range r.entries {
			r.clients.evict(e)
		}
	}
	if r.http.Request().Header.ContentLength() > maxDrainBytes || isChunked(r.http) {
		// The rest of the body must not be taken for the next request.
		r.http.Response().SetConnectionClose()
		r.linger = true
	}
	failure := toS3Error(err)
	if status := failure.StatusCode(); status >= http.StatusInternalServerError && status != http.StatusNotImplemented {
		r.log.Warn("request failed", "operation", r.operation, "status", status, "error", err)
	}
	return failure
}

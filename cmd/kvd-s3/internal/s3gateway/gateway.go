// Package s3gateway serves a cluster's namespaces as S3 buckets. It keeps no state and uses only
// the SDK's public API.
//
// The protocol is versitygw's: its middlewares verify signatures and decode bodies, and its
// controllers parse requests and encode responses. This package selects the operation
// (operations.go), maps the caller to a kvd token (credentials.go), and implements the controllers'
// backend with a client that presents that token, so the nodes make every access decision.
package s3gateway

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"time"

	"github.com/gofiber/fiber/v3"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/valyala/fasthttp"
	"github.com/versity/versitygw/s3api/controllers"
	"github.com/versity/versitygw/s3api/middlewares"
	"github.com/versity/versitygw/s3api/utils"
	"github.com/versity/versitygw/s3err"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/hostcheck"
	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

const (
	// Region is the region to give to clients that need one; the gateway accepts any. Unlike
	// us-east-1, it makes boto3 presign with Signature Version 4.
	Region = "us-east-2"

	// DefaultMaxRequests is the default for Config.MaxRequests.
	DefaultMaxRequests = 1024

	// defaultStallTimeout is less than the 60 s after which the AWS SDKs give up without a reason.
	defaultStallTimeout = 45 * time.Second
	// receiveTimeout is how long a client may pause while it sends a request.
	receiveTimeout = time.Minute
	// sendTimeout is how long a client may pause while it reads a response. A data loader does so
	// for as long as its job validates or saves a checkpoint.
	sendTimeout = time.Hour
	// lingerTimeout is how long a client may go on sending a body that was rejected.
	lingerTimeout = 5 * time.Second
	// maxDrainBytes is how much of a rejected body versitygw discards to keep the connection usable.
	maxDrainBytes = 256 << 10
	// maxHeaderBytes is the same as in S3.
	maxHeaderBytes = 8 << 10
	// maxDocumentBytes limits bodies other than object data, which are read into memory.
	maxDocumentBytes = 4 << 20
)

// Config configures a Gateway.
type Config struct {
	// Client describes the cluster. The gateway sets its namespace and token for each caller.
	Client core.Config
	// Keyring identifies callers.
	Keyring *Keyring
	// AllowedHosts are public DNS names under which a gateway with an open Keyring is used.
	AllowedHosts []string
	// MaxRequests is the number of requests in progress beyond which the gateway answers SlowDown.
	MaxRequests int
	// StallTimeout is how long a request may wait for the cluster or an origin without progress.
	StallTimeout time.Duration
	// SkipInvalid makes listings omit the names that kvd cannot serve, instead of failing.
	SkipInvalid bool

	Registry prometheus.Registerer
	Logger   *slog.Logger
}

// Gateway is an S3 server.
type Gateway struct {
	cfg        Config
	log        *slog.Logger
	app        *fiber.App
	controller controllers.S3ApiController
	hosts      *hostcheck.Policy
	clients    *pool
	metrics    *metrics
	clock      listClock
	slots      chan struct{} // one element per request in progress
}

// New returns a Gateway, which the caller must close. It does not wait for the cluster.
func New(cfg Config) *Gateway {
	cfg.StallTimeout = cmp.Or(cfg.StallTimeout, defaultStallTimeout)
	// Outlast a restart of the cluster, but let the SDK give up first, because it can say why.
	cfg.Client.CallTimeout = cmp.Or(cfg.Client.CallTimeout, cfg.StallTimeout*2/3)
	// Namespaces and revisions have a wider syntax than buckets. The nodes check their names.
	utils.SetBucketNameValidationStrict(false)
	const readOnly, disableACL = false, true
	g := &Gateway{
		cfg:        cfg,
		log:        logutil.RateLimited(cfg.Logger),
		controller: controllers.New(bucketBackend{}, nil, nil, nil, nil, readOnly, disableACL, "", kvd.MaxParts),
		hosts:      hostcheck.New(cfg.AllowedHosts...),
		clients:    newPool(cfg.Client, cfg.Registry),
		metrics:    newMetrics(cfg.Registry),
		clock:      newListClock(),
		slots:      make(chan struct{}, cmp.Or(cfg.MaxRequests, DefaultMaxRequests)),
	}
	g.clients.learnTimeline()
	g.app = fiber.New(fiber.Config{
		ServerHeader:                 "kvd-s3",
		StreamRequestBody:            true,
		DisablePreParseMultipartForm: true,
		ReadBufferSize:               maxHeaderBytes,
		ReadTimeout:                  receiveTimeout,
		WriteTimeout:                 sendTimeout,
		IdleTimeout:                  idleTimeout,
		ErrorHandler:                 rejectMalformed,
	})
	g.app.Server().Logger = slog.NewLogLogger(cfg.Logger.Handler(), slog.LevelDebug)
	reject := g.app.Server().ErrorHandler
	g.app.Server().ErrorHandler = func(request *fasthttp.RequestCtx, err error) {
		request.SetUserValue(parseErrorKey{}, err)
		reject(request, err)
	}
	g.app.Use(g.recoverPanic, middlewares.DrainRequestBody(), decodePath)
	g.app.All("/:bucket/*", g.serve)
	g.app.All("/*", g.serve)
	return g
}

// Serve accepts connections from l until Shutdown is called.
func (g *Gateway) Serve(l net.Listener) error {
	return g.app.Listener(l, fiber.ListenConfig{DisableStartupMessage: true})
}

// Shutdown stops accepting requests and waits for those in progress until ctx is done.
func (g *Gateway) Shutdown(ctx context.Context) error { return g.app.ShutdownWithContext(ctx) }

// Close ends the connections to the cluster. Call it after Shutdown.
func (g *Gateway) Close() { g.clients.close() }

func (g *Gateway) serve(c fiber.Ctx) error {
	op := findOperation(c)
	return respond(c, func(c fiber.Ctx) (*controllers.Response, error) {
		r := g.begin(c, op.name)
		resp, err := g.run(r, op)
		if resp == nil {
			resp = &controllers.Response{}
		}
		if err != nil {
			failure := r.fail(err)
			r.status = failure.StatusCode()
			return resp, failure
		}
		if resp.MetaOpts != nil {
			r.status = cmp.Or(resp.MetaOpts.Status, r.status)
		}
		return resp, nil
	})
}

func (g *Gateway) run(r *request, op *operation) (*controllers.Response, error) {
	c := r.http
	select {
	case g.slots <- struct{}{}:
		r.onClose(func() { <-g.slots })
	default:
		return nil, s3err.GetAPIError(s3err.ErrSlowDown)
	}
	if err := checkFraming(c, op); err != nil {
		return nil, err
	}
	if err := g.checkHost(c); err != nil {
		return nil, err
	}
	token, err := g.cfg.Keyring.authenticate(c, op)
	if err != nil {
		return nil, err
	}
	r.token = token
	if err := checkSupported(c, op); err != nil {
		return nil, err
	}
	for _, check := range op.checks {
		if err := check(c); err != nil {
			return nil, err
		}
	}
	return op.handle(g.controller, c)
}

// checkHost keeps web pages out of a gateway that needs no credentials.
func (g *Gateway) checkHost(c fiber.Ctx) error {
	if !g.cfg.Keyring.Open() {
		return nil
	}
	if err := g.hosts.Check(context.Background(), string(c.Request().Header.Host()), c.Get("Origin")); err != nil {
		return apiError(http.StatusForbidden, "AccessDenied", err.Error())
	}
	return nil
}

// checkFraming bounds the bodies that versitygw reads into memory.
func checkFraming(c fiber.Ctx, op *operation) error {
	if isChunked(c) {
		c.Response().SetConnectionClose() // such a body cannot be drained
	}
	switch {
	case op.upload:
		return nil
	case isChunked(c):
		return s3err.GetAPIError(s3err.ErrMissingContentLength)
	case c.Request().Header.ContentLength() > maxDocumentBytes:
		return s3err.GetMaxMessageLengthExceeded(maxDocumentBytes)
	}
	return nil
}

// isChunked reports whether the request has a body of unknown length.
func isChunked(c fiber.Ctx) bool { return c.Request().Header.ContentLength() == -1 }

func decodePath(c fiber.Ctx) error {
	if middlewares.DecodeURL(c) != nil {
		return respondError(c, s3err.GetAPIError(s3err.ErrInvalidURI))
	}
	return c.Next()
}

// parseErrorKey is the key under which a request has the error of the HTTP server, of which fiber keeps only the text.
type parseErrorKey struct{}

// rejectMalformed answers requests that could not be parsed or routed.
func rejectMalformed(c fiber.Ctx, err error) error {
	cause, _ := c.Locals(parseErrorKey{}).(error)
	switch {
	case errors.Is(err, fiber.ErrRequestHeaderFieldsTooLarge):
		return respondError(c, s3err.GetRequestHeaderSectionTooLargeErr(maxHeaderBytes))
	case errors.Is(err, fiber.ErrRequestTimeout):
		return respondError(c, errRequestTimeout)
	case errors.Is(cause, io.EOF), errors.Is(cause, io.ErrUnexpectedEOF):
		// The HTTP server reads the start of a body together with the headers.
		return respondError(c, errIncompleteBody)
	}
	return respondError(c, s3err.GetAPIError(s3err.ErrCannotParseHTTPRequest))
}

// recoverPanic keeps one request from ending all others, as net/http does.
func (g *Gateway) recoverPanic(c fiber.Ctx) (err error) {
	defer func() {
		if v := recover(); v != nil {
			g.log.Error("request panicked", "method", c.Method(), "path", c.Path(), "panic", fmt.Sprint(v))
			c.Response().SetConnectionClose()
			err = respondError(c, s3err.GetAPIError(s3err.ErrInternalError))
		}
	}()
	return c.Next()
}

func respond(c fiber.Ctx, controller controllers.Controller) error {
	return controllers.ProcessController(c, controller, "", &controllers.Services{})
}

func respondError(c fiber.Ctx, err s3err.S3Error) error {
	return respond(c, func(fiber.Ctx) (*controllers.Response, error) { return &controllers.Response{}, err })
}

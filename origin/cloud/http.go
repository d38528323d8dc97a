package cloud

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/origin"
)

const (
	maxIdleConns = 1024
	// The libraries read these bodies into memory.
	maxErrorBytes   = 64 << 10
	maxListingBytes = 16 << 20

	// credentialsTimeout limits a request to a provider of credentials.
	credentialsTimeout = 5 * time.Second
	// reloadInterval limits how often rejected credentials are loaded again.
	reloadInterval = time.Second

	// statusClientClosedRequest is how nginx and MinIO report that a request was canceled on its way.
	statusClientClosedRequest = 499
)

// httpClient has one origin's connections. It must be comparable, because [origin.Connections] uses it as a key.
type httpClient struct {
	*reporter
	transport *http.Transport
	conns     *connPool // for reads of data
}

func newHTTPClient(t *http.Transport) httpClient {
	t.MaxConnsPerHost = 0
	t.MaxIdleConns = maxIdleConns
	t.MaxIdleConnsPerHost = maxIdleConns
	t.DisableCompression = true
	// Stores limit the bandwidth of each connection, and HTTP/2 would use only one.
	t.Protocols = &http.Protocols{}
	t.Protocols.SetHTTP1(true)
	if t.TLSClientConfig != nil {
		t.TLSClientConfig.NextProtos = nil
	}
	c := httpClient{reporter: &reporter{}, transport: t, conns: &connPool{transport: t}}
	t.DialContext = batchingDialer(countingDialer(dialerOf(t), c))
	return c
}

type dialFunc = func(ctx context.Context, network, address string) (net.Conn, error)

func dialerOf(t *http.Transport) dialFunc {
	if t.DialContext == nil {
		return new(net.Dialer).DialContext
	}
	return t.DialContext
}

// countingDialer returns a dialer whose connections count against the node's [origin.Connections].
func countingDialer(dial dialFunc, pool origin.ConnectionPool) dialFunc {
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		release := origin.CountConnection(ctx, pool)
		conn, err := dial(ctx, network, address)
		if err != nil {
			release()
			return nil, err
		}
		return &countedConn{conn, release}, nil
	}
}

type countedConn struct {
	net.Conn
	release func()
}

func (c *countedConn) Close() error {
	defer c.release()
	return c.Conn.Close()
}

// Do sends a request. It does not follow redirects, which could make a node fetch from an address that
// its operator did not configure.
func (c httpClient) Do(req *http.Request) (*http.Response, error) {
	isData := hasRange(req.Header)
	var via http.RoundTripper = c.transport
	if isData && c.conns.accepts(req) {
		via = c.conns
	} else if req.Method != http.MethodGet && req.Method != http.MethodHead {
		via = writeTransport{c.transport}
	}
	resp, err := via.RoundTrip(req)
	if err != nil {
		return nil, &url.Error{Op: req.Method, URL: req.URL.Host, Err: c.reportTransport(req, err)}
	}
	if resp.StatusCode >= http.StatusMultipleChoices {
		resp.Body = http.MaxBytesReader(nil, resp.Body, maxErrorBytes)
	} else if !isData {
		resp.Body = http.MaxBytesReader(nil, resp.Body, maxListingBytes)
	}
	return resp, nil
}

// An unsentError is the error of a request that the store cannot have received in full.
type unsentError struct{ error }

func (e unsentError) Unwrap() error { return e.error }

// A writeTransport returns an unsentError if a connection fails before the end of the request. It
// reports the bytes of a response as progress, since S3 sends blanks while it copies or completes.
type writeTransport struct{ transport *http.Transport }

func (t writeTransport) RoundTrip(req *http.Request) (*http.Response, error) {
	var mayBeSent atomic.Bool
	var conn net.Conn
	ctx := httptrace.WithClientTrace(req.Context(), &httptrace.ClientTrace{
		GotConn: func(info httptrace.GotConnInfo) {
			conn = info.Conn
			mayBeSent.Store(true)
		},
		WroteRequest: func(info httptrace.WroteRequestInfo) { mayBeSent.Store(info.Err == nil) },
	})
	resp, err := t.transport.RoundTrip(withBatchedBody(req.WithContext(ctx)))
	// Cancellation can make a body fail after its last byte.
	if err != nil && !mayBeSent.Load() && ctx.Err() == nil {
		return nil, unsentError{err}
	}
	if err != nil {
		return nil, err
	}
	if resp.StatusCode >= http.StatusMultipleChoices {
		resp.Body = takeRefusal(resp, conn)
	}
	resp.Body = progressBody{resp.Body, ctx}
	return resp, nil
}

// takeRefusal closes the body of an error response to a write, and returns one that is in memory. A store
// may refuse a request before it has received all of it. The libraries then close the request's body, which
// ends the connection, so the error's code would be lost if it had not been read by then.
func takeRefusal(resp *http.Response, conn net.Conn) io.ReadCloser {
	defer resp.Body.Close()
	// MinIO closes the connection after a failed condition, without announcing that. The next write on it
	// would get no response, and have an unknown outcome. Reading the body would hand the connection to that
	// write, and in S3's protocol the body adds nothing to the status. A response without a body has
	// already given up its connection.
	isS3 := resp.Header.Get("X-Amz-Request-Id") != ""
	if isS3 && resp.StatusCode == http.StatusPreconditionFailed && resp.ContentLength != 0 {
		_ = conn.Close()
		return http.NoBody
	}
	body, _ := io.ReadAll(io.LimitReader(resp.Body, maxErrorBytes)) // the status is enough
	return io.NopCloser(bytes.NewReader(body))
}

type progressBody struct {
	io.ReadCloser
	ctx context.Context
}

func (b progressBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	if n > 0 {
		origin.Progress(b.ctx)
	}
	return n, err
}

// hasRange reports whether a request reads a range of an object. Azure's SDK uses a header of its
// own, whose name it does not canonicalize.
func hasRange(h http.Header) bool {
	const azureRange = "x-ms-range"
	for name := range h {
		if name == "Range" || strings.EqualFold(name, azureRange) {
			return true
		}
	}
	return false
}

func (c httpClient) close() { c.CloseIdleConnections() }

// CloseIdleConnections implements [origin.ConnectionPool].
func (c httpClient) CloseIdleConnections() {
	c.transport.CloseIdleConnections()
	c.conns.closeIdle(func(*pooledConn) bool { return true })
}

func rangeHeader(r origin.Range) string {
	return fmt.Sprintf("bytes=%d-%d", r.Offset, r.Offset+r.Length-1)
}

// escapePath escapes all of a key but its slashes.
func escapePath(key string) string {
	return strings.NewReplacer("+", "%20", "%2F", "/").Replace(url.QueryEscape(key))
}

// reloadable holds a source of credentials, which reads its files only when it is created. It is
// shared by the origins of a store.
type reloadable[T any] struct {
	load func() (T, error)

	mu     sync.Mutex
	source T
	err    error
	loaded time.Time
	stale  bool
}

func (r *reloadable[T]) get() (T, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.loaded.IsZero() || r.stale {
		r.source, r.err = r.load()
		r.loaded = time.Now()
		r.stale = false
	}
	return r.source, r.err
}

func (r *reloadable[T]) Reload() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.stale = time.Since(r.loaded) >= reloadInterval
}

var (
	// errMissing is the case of origin.ErrMisconfigured in which the service does not know the bucket,
	// container, repository or branch. See bucket.authorizedRead.
	errMissing  = fmt.Errorf("%w", origin.ErrMisconfigured)
	errNoBucket = explain(errMissing, "the bucket does not exist; check its spelling, and the endpoint")
	// errNoKeyOrBucket is the case of origin.ErrNotFound in which the response does not say what is missing.
	errNoKeyOrBucket = fmt.Errorf("%w", origin.ErrNotFound)
	// errNotPermitted is the case of origin.ErrDenied in which nothing is wrong with the credentials.
	errNotPermitted = fmt.Errorf("%w", origin.ErrDenied)
	// errBadSignature is the case of origin.ErrDenied that is due either to the secret, or to something
	// in one request, such as a name that a proxy rewrites. See bucket.authorized.
	errBadSignature   = fmt.Errorf("%w", origin.ErrDenied)
	errNotImplemented = fmt.Errorf("%w", origin.ErrMisconfigured)
	errRange          = fmt.Errorf("%w", origin.ErrChanged)

	// Repeating a request cures these two, unless it completes an upload. See writableBucket.Complete.
	errConcurrentWrite = origin.Answered(
		fmt.Errorf("%w; check whether another program writes the key", origin.ErrUnavailable))
	errDamaged = origin.Answered(explain(origin.ErrUnavailable, "the data was damaged on its way; check the network"))
)

// transportError converts an error that has no HTTP status. It drops a library's own message, because
// stores echo access keys, session tokens and signatures in their responses.
func transportError(err error) error {
	if unsent, ok := errors.AsType[unsentError](err); ok {
		return origin.Answered(transportError(&url.Error{Err: unsent.error}))
	}
	remedy := "check the service and the network between it and the node"
	if machine.IsShortage(err) {
		remedy = machine.ShortageRemedy
	}
	if op, ok := errors.AsType[*net.OpError](err); ok {
		converted := fmt.Errorf("%w: %v; %s", origin.ErrUnavailable, op, remedy)
		if op.Op == "dial" {
			return origin.Answered(converted)
		}
		return converted
	}
	if urlErr, ok := errors.AsType[*url.Error](err); ok {
		return fmt.Errorf("%w: %.200s; %s", origin.ErrUnavailable, urlErr.Err.Error(), remedy)
	}
	if errors.Is(err, io.ErrUnexpectedEOF) {
		return fmt.Errorf("%w: the response was truncated; %s", origin.ErrUnavailable, remedy)
	}
	return malformed("the response is malformed")
}

var validMetadataName = regexp.MustCompile(`^[A-Za-z0-9._-]+$`)

var (
	// errRejectedCredentials means that the store reports the credentials as expired or unknown.
	errRejectedCredentials = origin.BadCredentials(
		fmt.Errorf("%w: kvd's credentials are expired or unknown; renew them", origin.ErrDenied))
	// errFromProxy means that a response comes from something in front of the store. A reverse proxy answers
	// 404 while it has no route to the store, which must not pass for the absence of an object.
	errFromProxy = origin.MaybeTransient(fmt.Errorf("%w: the response is not from the service; check any proxy "+
		"in front of it, and the endpoint", origin.ErrMisconfigured))
)

// A serviceUnavailable is an HTTP 503 that is known to come from the store and not from a proxy. As after
// an HTTP 500, the request may have taken effect, but cannot do so later.
type serviceUnavailable struct{ error }

func (e serviceUnavailable) Unwrap() error      { return origin.Answered(e.error) }
func (serviceUnavailable) Is(target error) bool { return target == origin.ErrInternal }

// explain returns an error of a class, with a cause or a remedy.
func explain(class error, text string) error { return fmt.Errorf("%w: %s", class, text) }

// statusError converts an HTTP status and the provider's error code, which may be empty.
func statusError(status int, code string) error {
	switch {
	case code == "NoSuchBucket":
		return errNoBucket
	case code == "InvalidStorageClass":
		return errStorageClass
	case code == "NoSuchUpload", code == "InvalidPart":
		return origin.ErrNoUpload
	case status == http.StatusInsufficientStorage, strings.HasSuffix(code, "QuotaExceeded"):
		return fmt.Errorf("%w: free some space in the service, or raise the bucket's quota", origin.ErrFull)
	case code == "BadDigest", code == "XAmzContentChecksumMismatch":
		return errDamaged
	case code == "ConditionalRequestConflict":
		return errConcurrentWrite
	case code == "OperationAborted", status == http.StatusConflict && code == "":
		return origin.Answered(fmt.Errorf("%w; check whether another program writes the key", origin.ErrUnavailable))
	case code == "EntityTooLarge", code == "EntityTooSmall", status == http.StatusRequestEntityTooLarge:
		return explain(origin.ErrMisconfigured, "the service does not accept an object or a part of this size; "+
			"check its limits, and the limits of any proxy in front of it")
	case code == "MetadataTooLarge", code == "RequestHeaderSectionTooLarge", code == "InvalidTag",
		code == "InvalidEncryptionAlgorithmError":
		return explain(origin.ErrMisconfigured, "the service does not accept the object's metadata, tags or "+
			"encryption; write the object without them")
	case code == "KeyTooLongError", code == "XMinioInvalidObjectName", code == "XMinioObjectExistsAsDirectory",
		code == "ExistingObjectIsDirectory", code == "ExistingObjectIsFile":
		return fmt.Errorf("%w: the service cannot hold an object with this name; use another", origin.ErrInvalidKey)
	case status == http.StatusNotImplemented, code == "NotImplemented":
		return fmt.Errorf("%w: the service does not implement this request; use one that does", errNotImplemented)
	case status == http.StatusNotFound:
		return origin.ErrNotFound
	case status == http.StatusPreconditionFailed:
		return origin.ErrChanged
	case status == http.StatusRequestedRangeNotSatisfiable:
		return errRange
	case status == http.StatusUnauthorized, status == http.StatusForbidden:
		return fmt.Errorf("%w: check kvd's credentials and their permissions", origin.ErrDenied)
	case status == http.StatusServiceUnavailable, status == http.StatusTooManyRequests:
		err := fmt.Errorf("%w; check the service's status and its limit on requests", origin.ErrOverloaded)
		// A proxy also answers 503 if it has lost the store's response.
		if status == http.StatusTooManyRequests {
			return origin.Answered(err)
		}
		return err
	case status == http.StatusInternalServerError, code == "InternalError":
		// Unlike the errors of gateways, this one comes from the server that handled the request.
		return origin.Answered(fmt.Errorf("%w; check the service's status", origin.ErrInternal))
	case status == http.StatusBadRequest && code == "RequestTimeout", code == "IncompleteBody":
		return origin.Answered(fmt.Errorf("%w: the service did not receive all of the request; check the network",
			origin.ErrUnavailable))
	case status > http.StatusInternalServerError, status == http.StatusRequestTimeout, code == "RequestTimeout",
		status == statusClientClosedRequest:
		return fmt.Errorf("%w; check the service's status", origin.ErrUnavailable)
	case status == http.StatusFound, status == http.StatusSeeOther, status == http.StatusTemporaryRedirect,
		status == http.StatusProxyAuthRequired, status == http.StatusMisdirectedRequest:
		return errFromProxy
	}
	return fmt.Errorf("%w: check the region and the endpoint", origin.ErrMisconfigured)
}

// discard reads the rest of a body before closing it, so that the connection can be reused.
func discard(body io.ReadCloser) {
	_, _ = io.Copy(io.Discard, body)
	_ = body.Close()
}

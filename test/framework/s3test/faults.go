package s3test

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httputil"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// Faults describe how a server misbehaves. The zero value is a healthy server without delays.
type Faults struct {
	// Latency delays each response. In JSON it is in nanoseconds.
	Latency time.Duration
	// CompletionLatency, if it is longer, replaces Latency for the completion of a multipart upload.
	CompletionLatency time.Duration
	// CompletionBlanks is how long the response to a completion consists of blanks, as S3's can.
	CompletionBlanks time.Duration
	// BytesPerSecond limits the rate of each request and response, and thus of each connection.
	BytesPerSecond int64
	// AccessKey denies the requests that are not signed with that access key ID.
	AccessKey string

	// RequesterPays denies the requests that do not accept charges.
	RequesterPays bool
	// Encryption denies the requests that create an object without asking for this algorithm.
	Encryption string
	// DenyParameter denies the requests that have this query parameter, such as "versions".
	DenyParameter string
	// DenyPrefix denies the requests for keys, and for listings of prefixes, that start with it.
	DenyPrefix string

	// ReadOnly denies all writes, and Full those that bring data.
	ReadOnly, Full bool
	// IgnoreConditions makes writes unconditional, as some S3-compatible stores do.
	IgnoreConditions bool
	// RejectConditions answers conditional writes with 501 NotImplemented, as others do.
	RejectConditions bool
	// NoCopy rejects copies inside the bucket.
	NoCopy bool
	// EqualParts refuses to complete an upload unless its parts are equal, but for a smaller last one,
	// as R2 does.
	EqualParts bool
	// Region puts the buckets in a region that an account must opt in to. A request that is signed for
	// another region is refused, and only the response to HeadBucket names the right one.
	Region string

	// Failure strikes one in Every requests, or all of them if Every is zero.
	Failure Failure
	Every   int
	// Suffix limits Failure to the keys that end with it.
	Suffix string
	// Failures, if set, takes the place of Failure. One of them strikes a request with the given
	// Probability. That depends only on Seed, the request and how often it has been sent, so concurrent
	// clients do not change each other's failures.
	Failures    []Failure
	Probability float64
	Seed        uint64

	// Unordered lists keys in the order of a hash, as S3 Express does. Each page then costs as much as
	// the whole listing.
	Unordered bool
	// Omit names the elements that listings lack, such as "LastModified", "ETag", "Size" or "Key".
	Omit []string
}

// The message of the failure Echo begins with EchoReason.
const (
	EchoReason    = "explicit deny in a VPC endpoint policy"
	EchoRequestID = "7Q3ZK1"
)

// A Failure is a way in which a request fails.
type Failure string

// The failures.
const (
	Unavailable    Failure = "unavailable"     // 503 SlowDown
	Internal       Failure = "internal"        // 500 InternalError
	BadGateway     Failure = "bad-gateway"     // 502 from a proxy
	GatewayTimeout Failure = "gateway-timeout" // 504 from a proxy
	RequestTimeout Failure = "request-timeout" // 400 RequestTimeout
	Denied         Failure = "denied"          // 403 AccessDenied
	Expired        Failure = "expired"         // 400 ExpiredToken
	Echo           Failure = "echo"            // like Denied, with EchoReason and the request's credentials
	UnknownKey     Failure = "unknown-key"     // 403 InvalidAccessKeyId
	NotImplemented Failure = "not-implemented" // 501 NotImplemented, which no client retries
	NoRoute        Failure = "no-route"        // 404 from a reverse proxy that has lost the store
	NoBucket       Failure = "no-bucket"       // 404 NoSuchBucket
	Reset          Failure = "reset"           // the connection is reset instead of a response
	Stall          Failure = "stall"           // no response until the faults are replaced
	Trickle        Failure = "trickle"         // the body arrives at one byte in three seconds
	Truncate       Failure = "truncate"        // the connection is closed in the middle of the body
	Malformed      Failure = "malformed"       // status 200 with a proxy's HTML page

	// These strike only writes. The connection is closed, but the write takes effect.
	LostResponse Failure = "lost-response" // at once
	Late         Failure = "late"          // when the faults are replaced

	// These strike a write after it has taken effect.
	InternalAfter       = Internal + afterEffect
	GatewayTimeoutAfter = GatewayTimeout + afterEffect
	StallAfter          = Stall + afterEffect
)

// ReadFailures has one failure of each kind that keeps a reader from getting an answer.
var ReadFailures = []Failure{Unavailable, Denied, Expired, NoRoute, NoBucket, Reset, Stall, Malformed}

const afterEffect = "-after"

// An injector applies one setting of the faults.
type injector struct {
	Faults
	requests atomic.Int64
	replaced chan struct{} // closed when other faults are set

	mu        sync.Mutex
	sent      map[string]int // how often each request has arrived, if there are Failures
	postponed []func()
	ended     bool
}

// postpone runs a write when the faults are replaced.
func (in *injector) postpone(write func()) {
	in.mu.Lock()
	defer in.mu.Unlock()
	if in.ended {
		write()
		return
	}
	in.postponed = append(in.postponed, write)
}

// end releases the requests that the faults hold back.
func (in *injector) end() {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.ended = true
	close(in.replaced)
	for _, write := range in.postponed {
		write()
	}
}

// receive returns the body of a request, no sooner than the rate allows.
func (in *injector) receive(r *http.Request) []byte {
	start := time.Now()
	body, err := readBody(r)
	if err != nil {
		panic(http.ErrAbortHandler)
	}
	if in.BytesPerSecond > 0 {
		duration := time.Duration(len(body)) * time.Second / time.Duration(in.BytesPerSecond)
		in.wait(r.Context(), duration-time.Since(start))
	}
	return body
}

// readBody reads and decodes the body of a request. It ignores the signatures and the trailing checksum
// of the aws-chunked encoding, in which the AWS Common Runtime uploads.
func readBody(r *http.Request) ([]byte, error) {
	var source io.Reader = r.Body
	size := r.ContentLength
	if decoded, err := strconv.ParseInt(r.Header.Get("X-Amz-Decoded-Content-Length"), 10, 64); err == nil {
		source = httputil.NewChunkedReader(r.Body)
		size = decoded
	}
	if size < 0 {
		return nil, errors.New("the request has no length")
	}
	body := make([]byte, size)
	if _, err := io.ReadFull(source, body); err != nil {
		return nil, err
	}
	_, err := io.Copy(io.Discard, r.Body)
	return body, err
}

func newInjector(f Faults) *injector {
	return &injector{Faults: f, sent: map[string]int{}, replaced: make(chan struct{})}
}

// pick returns the failure of the next request, or "".
func (in *injector) pick(r *http.Request) Failure {
	if len(in.Failures) > 0 {
		return in.pickRandom(r)
	}
	if !strings.HasSuffix(r.URL.Path, in.Suffix) {
		return ""
	}
	if in.Every > 0 && in.requests.Add(1)%int64(in.Every) != 0 {
		return ""
	}
	return in.Failure
}

func (in *injector) pickRandom(r *http.Request) Failure {
	query := r.URL.Query()
	query.Del("uploadId") // it is random
	request := fmt.Sprintln(r.Method, r.URL.Path, query.Encode(), r.Header.Get("Range"))
	in.mu.Lock()
	defer in.mu.Unlock()
	in.sent[request]++
	rng := rand.New(rand.NewChaCha8(sha256.Sum256(fmt.Append(nil, in.Seed, request, in.sent[request]))))
	if rng.Float64() >= in.Probability {
		return ""
	}
	return in.Failures[rng.IntN(len(in.Failures))]
}

// sendBlanks begins a response with the CompletionBlanks. Its status is then 200, even for an error.
func (in *injector) sendBlanks(ctx context.Context, w http.ResponseWriter) http.ResponseWriter {
	const blanks = 50
	for range blanks {
		fmt.Fprint(w, " ")
		_ = http.NewResponseController(w).Flush()
		in.wait(ctx, in.CompletionBlanks/blanks)
	}
	return begunWriter{w}
}

// A begunWriter continues a response whose status has been sent.
type begunWriter struct{ http.ResponseWriter }

func (begunWriter) WriteHeader(int) {}

// wait sleeps until d has passed or the faults are replaced. It aborts the response if the client leaves.
func (in *injector) wait(ctx context.Context, d time.Duration) {
	if d <= 0 {
		return
	}
	select {
	case <-time.After(d):
	case <-in.replaced:
	case <-ctx.Done():
		panic(http.ErrAbortHandler)
	}
}

// inject either answers a request and returns false, or returns the writer for its response.
func (in *injector) inject(failure Failure, w http.ResponseWriter, r *http.Request) (http.ResponseWriter, bool) {
	if in.AccessKey != "" && !strings.Contains(r.Header.Get("Authorization"), "Credential="+in.AccessKey+"/") {
		writeError(w, http.StatusForbidden, "InvalidAccessKeyId")
		return nil, false
	}
	unpaid := in.RequesterPays && r.Header.Get("X-Amz-Request-Payer") != "requester"
	if unpaid || (in.DenyParameter != "" && r.URL.Query().Has(in.DenyParameter)) || in.hasDeniedPrefix(r) {
		failure = Denied
	}
	switch failure {
	case Unavailable:
		writeError(w, http.StatusServiceUnavailable, "SlowDown")
	case Internal:
		writeError(w, http.StatusInternalServerError, "InternalError")
	case BadGateway:
		w.WriteHeader(http.StatusBadGateway)
	case GatewayTimeout:
		w.WriteHeader(http.StatusGatewayTimeout)
	case RequestTimeout:
		writeError(w, http.StatusBadRequest, "RequestTimeout")
	case Denied:
		writeError(w, http.StatusForbidden, "AccessDenied")
	case Echo:
		w.Header().Set("X-Amz-Request-Id", EchoRequestID)
		w.WriteHeader(http.StatusForbidden)
		fmt.Fprintf(w, "<Error><Code>AccessDenied</Code><Message>%s: %s %s</Message></Error>",
			EchoReason, r.Header.Get("Authorization"), r.Header.Get("X-Amz-Security-Token"))
	case Expired:
		writeError(w, http.StatusBadRequest, "ExpiredToken")
	case UnknownKey:
		writeError(w, http.StatusForbidden, "InvalidAccessKeyId")
	case NotImplemented:
		writeError(w, http.StatusNotImplemented, "NotImplemented")
	case NoRoute:
		http.NotFound(w, r)
	case NoBucket:
		writeError(w, http.StatusNotFound, "NoSuchBucket")
	case Malformed:
		fmt.Fprint(w, "<html><body>Please sign in</body></html>")
	case Reset:
		reset(w)
	case Truncate:
		return truncatingWriter{w}, true
	case Trickle:
		return &pacedWriter{ResponseWriter: w, ctx: r.Context(), faults: in, step: 1, interval: 3 * time.Second}, true
	case Stall:
		in.wait(r.Context(), 24*time.Hour)
		return w, true
	default:
		if in.BytesPerSecond == 0 {
			return w, true
		}
		// Steps of 5 ms keep the cost of timers and system calls low.
		step := max(in.BytesPerSecond/200, 1)
		interval := time.Duration(step) * time.Second / time.Duration(in.BytesPerSecond)
		return &pacedWriter{ResponseWriter: w, ctx: r.Context(), faults: in, step: int(step), interval: interval}, true
	}
	return nil, false
}

func (in *injector) hasDeniedPrefix(r *http.Request) bool {
	_, key, _ := strings.Cut(strings.TrimPrefix(r.URL.Path, "/"), "/")
	return in.DenyPrefix != "" && strings.HasPrefix(cmp.Or(key, r.URL.Query().Get("prefix")), in.DenyPrefix)
}

func reset(w http.ResponseWriter) {
	conn, _, err := http.NewResponseController(w).Hijack()
	if err != nil {
		panic(http.ErrAbortHandler)
	}
	if tcp, ok := conn.(*net.TCPConn); ok {
		_ = tcp.SetLinger(0)
	}
	_ = conn.Close()
}

// truncatingWriter sends half of the first write and closes the connection.
type truncatingWriter struct{ http.ResponseWriter }

func (w truncatingWriter) Write(p []byte) (int, error) {
	_, _ = w.ResponseWriter.Write(p[:len(p)/2])
	_ = http.NewResponseController(w.ResponseWriter).Flush()
	panic(http.ErrAbortHandler)
}

// pacedWriter sends step bytes per interval. It waits before it sends, so that a response also ends
// no sooner than the rate allows.
type pacedWriter struct {
	http.ResponseWriter
	ctx      context.Context
	faults   *injector
	step     int
	interval time.Duration
	due      time.Time // when the bytes written so far may have been sent
}

// await waits until n more bytes may have been sent.
func (w *pacedWriter) await(n int) {
	if w.due.IsZero() {
		w.due = time.Now()
	}
	w.due = w.due.Add(w.interval * time.Duration(n) / time.Duration(w.step))
	w.faults.wait(w.ctx, time.Until(w.due))
}

func (w *pacedWriter) Write(p []byte) (written int, err error) {
	for len(p) > 0 && err == nil {
		n := min(len(p), w.step)
		w.await(n)
		n, err = w.ResponseWriter.Write(p[:n])
		_ = http.NewResponseController(w.ResponseWriter).Flush()
		written += n
		p = p[n:]
	}
	return written, err
}

// ReadFrom lets io.CopyN send a file with sendfile, in whole steps. Otherwise the server would take
// about as much CPU time as the clients that a benchmark compares.
func (w *pacedWriter) ReadFrom(r io.Reader) (written int64, err error) {
	limited, ok := r.(*io.LimitedReader)
	if !ok {
		return io.Copy(struct{ io.Writer }{w}, r)
	}
	for limited.N > 0 && err == nil {
		n := min(limited.N, int64(w.step))
		w.await(int(n))
		n, err = io.CopyN(w.ResponseWriter, limited.R, n)
		_ = http.NewResponseController(w.ResponseWriter).Flush()
		written += n
		limited.N -= n
	}
	return written, err
}

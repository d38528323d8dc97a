package cloud

import (
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"regexp"
	"strings"

	"github.com/kvd-io/kvd/origin"
)

// Reporting errors
//
// An error response has a status, a code, a request ID and a message. The first three go into the
// error. The message is free text that names the accounts, roles and policies of whoever owns the
// credentials, and a node's errors reach its tenants in many ways. A node's errors therefore never
// hold the message, not even for an operator or in a wrapped error: it is logged here, and then
// dropped.
//
// Services also echo credentials, so everything that a service has sent is redacted first.

// Messages says where the messages of an object store's error responses go. The zero value discards
// them.
type Messages struct {
	// InErrors adds them to errors. It is for callers that own the credentials, and a node refuses to
	// start with such a store.
	InErrors bool
	// Log, if not nil, gets a warning for each. It should limit its rate.
	Log *slog.Logger
}

// An errorResponse is a response with the status of an error. Its text may contain secrets.
type errorResponse struct {
	*http.Response
	code, message string // empty if absent
	requestID     string // from the body; a header takes precedence
}

// requestIDHeaders are those of S3, Azure, GCS, the Hub and the Hub's download servers.
var requestIDHeaders = []string{
	"X-Amz-Request-Id", "X-Ms-Request-Id", "X-Guploader-Uploadid", "X-Request-Id", "X-Amz-Cf-Id",
}

func requestIDOf(h http.Header) (id string) {
	for _, name := range requestIDHeaders {
		id = cmp.Or(id, h.Get(name))
	}
	return id
}

// A code or request ID of any other form could be a message, and is omitted.
var (
	validCode      = regexp.MustCompile(`^[A-Za-z][\w.:-]{0,63}$`)
	validRequestID = regexp.MustCompile(`^[\w.:;=+/-]{1,200}$`)
)

// A serviceError is the error of a request that the service has answered.
type serviceError struct {
	response string // as much of it as the caller may see
	cause    error  // has a class of package origin, and a remedy
}

func (e serviceError) Error() string { return e.response + ": " + e.cause.Error() }
func (e serviceError) Unwrap() error { return e.cause }

// replaceCause returns an error that wraps only cause, but still describes err's response, if any.
func replaceCause(err, cause error) error {
	if e, ok := errors.AsType[serviceError](err); ok {
		return serviceError{e.response, cause}
	}
	return cause
}

// A reporter decides how much of a service's text goes into errors, and how much into the log. It is
// safe for concurrent use. Its zero value discards messages.
type reporter struct {
	messages Messages
	secrets  []string           // those in the store's settings
	recent   *recentCredentials // may be nil
}

// report adds a description of a response to cause, the error to which a driver has converted it.
func (r reporter) report(resp errorResponse, cause error) error {
	for _, routine := range []error{origin.ErrNotFound, origin.ErrChanged, origin.ErrNoUpload} {
		if errors.Is(cause, routine) {
			return cause // It is a result, not a failure.
		}
	}
	redactor := r.redactor(resp.Request)
	parts := []string{fmt.Sprint("HTTP ", resp.StatusCode)}
	if validCode.MatchString(resp.code) {
		parts = append(parts, redactor.redact(resp.code))
	}
	if id := cmp.Or(requestIDOf(resp.Header), resp.requestID); validRequestID.MatchString(id) {
		parts = append(parts, "(request ID "+redactor.redact(id)+")")
	}
	warning := refusedWarning
	if errors.Is(cause, origin.ErrUnavailable) {
		warning = failedWarning
	}
	return serviceError{r.deliver(warning, resp.Request, strings.Join(parts, " "), resp.message), cause}
}

// reportTransport returns an error of an http.RoundTripper in a form that the caller may see. Package
// http quotes what it cannot parse, so the text of an error of unknown type counts as a message.
func (r reporter) reportTransport(req *http.Request, err error) error {
	if unsent, ok := errors.AsType[unsentError](err); ok {
		return unsentError{r.reportTransport(req, unsent.error)}
	}
	_, isNetwork := errors.AsType[net.Error](err)
	_, isCertificate := errors.AsType[*tls.CertificateVerificationError](err)
	_, isPlaintext := errors.AsType[tls.RecordHeaderError](err)
	if isNetwork || isCertificate || isPlaintext || errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return err
	}
	if canceled := req.Context().Err(); canceled != nil {
		return canceled
	}
	return errors.New(r.deliver(failedWarning, req, "no valid HTTP response", err.Error()))
}

// A log limits the rate of each warning separately, so an overloaded bucket cannot hide a denial.
const (
	refusedWarning = "object store refused a request"
	failedWarning  = "object store did not complete a request"
)

// deliver sends the message of a response where [Messages] says. It takes a description of the
// response, and returns the one for the error.
func (r reporter) deliver(warning string, req *http.Request, response, message string) string {
	if message == "" {
		return response
	}
	redactor := r.redactor(req)
	message = redactor.redact(message)
	if r.messages.Log != nil {
		address := redactor.redact(req.URL.Host + req.URL.Path) // It may come from a redirect.
		r.messages.Log.Warn(warning, "method", req.Method, "url", address, "response", response, "message", message)
	}
	if r.messages.InErrors {
		return fmt.Sprintf("%s %q", response, message)
	}
	return response
}

// redactor returns a redactor for the response to a request, which may be nil.
func (r reporter) redactor(req *http.Request) redactor {
	secrets := append(requestSecrets(req), r.secrets...)
	if r.recent != nil {
		secrets = append(secrets, r.recent.secrets()...)
	}
	return newRedactor(secrets)
}

package cloud

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
)

const (
	denialReason = "explicit deny in a VPC endpoint policy"
	// unsentSecret is known to the service, but is in no request. It is valid as Base64 and as a code.
	unsentSecret = "QwZxKvJmPbRyTcHnGdFsLuAe"
)

// An echoingService denies all requests, and repeats their secrets.
type echoingService struct {
	scheme string
	azure  azureSettings

	mu     sync.Mutex
	echoed []string
}

func forEachEchoingService(t *testing.T, test func(*testing.T, *echoingService)) {
	for name, s := range map[string]*echoingService{
		"S3":              {scheme: "s3"},
		"GCS":             {scheme: "gs"},
		"Hub":             {scheme: "hf"},
		"Azure key":       {scheme: "az", azure: azureSettings{Account: "account", Key: unsentSecret}},
		"Azure signature": {scheme: "az", azure: azureSettings{Account: "account", Signature: "sig=" + unsentSecret}},
	} {
		t.Run(name, func(t *testing.T) { test(t, s) })
	}
}

// echo returns a message with the secrets of a request.
func (s *echoingService) echo(r *http.Request) string {
	const signatureBytes = 32 // at the end of the header, in any scheme
	authorization := r.Header.Get("Authorization")
	signature := authorization[max(len(authorization)-signatureBytes, 0):]
	secrets := strings.Fields(unsentSecret + " " + signature + " " + r.Header.Get("X-Amz-Security-Token"))
	s.mu.Lock()
	defer s.mu.Unlock()
	s.echoed = append(s.echoed, secrets...)
	all := strings.Join(secrets, " and ")
	return denialReason + " for " + all + " or " + url.QueryEscape(all)
}

func (s *echoingService) deny(code, requestID string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		message := s.echo(r)
		body := fmt.Sprintf("<Error><Code>%s</Code><Message>%s</Message></Error>", code, message)
		switch s.scheme {
		case "s3":
			w.Header().Set("X-Amz-Request-Id", requestID)
		case "gs":
			w.Header().Set("X-GUploader-UploadID", requestID)
			body = fmt.Sprintf(`{"error": {"message": %q, "errors": [{"reason": %q}]}}`, message, code)
		case "az":
			w.Header().Set("X-Ms-Request-Id", requestID)
			w.Header().Set("X-Ms-Error-Code", code)
			body = "\ufeff" + body
		case "hf":
			w.Header().Set("X-Request-Id", requestID)
			w.Header().Set("X-Error-Code", code)
			w.Header().Set("X-Error-Message", message)
			body = ""
		}
		w.WriteHeader(http.StatusForbidden)
		fmt.Fprint(w, body)
	}
}

// request returns the errors of each kind of request.
func (s *echoingService) request(t *testing.T, messages Messages, handler http.HandlerFunc) map[string]error {
	server := httptest.NewServer(handler)
	defer server.Close()
	access := Access{
		Settings:    Settings{Endpoint: server.URL, S3: s3Settings{Region: "us-east-1"}, Azure: s.azure},
		Credentials: &rotatingCredentials{Credentials{ID: secret, Secret: unsentSecret, Token: longSecret}},
		Classifier:  &origin.Classifier{},
		Messages:    messages,
	}
	store, err := access.NewStore(s.scheme + "://org/name?anonymous=false")
	require.NoError(t, err)
	require.Equal(t, messages.InErrors, store.MessagesInErrors)
	d := driverOf(t, store)
	errs := requestErrors(t, d)
	if s.scheme == "s3" || s.scheme == "gs" {
		_, errs["versioning"] = d.(origin.History).KeepsVersions(t.Context())
		errs["delete"] = d.Delete(t.Context(), origin.Write{Key: "key"})
	}
	return errs
}

func (s *echoingService) requireNoSecrets(t *testing.T, text string) {
	t.Helper()
	s.mu.Lock()
	defer s.mu.Unlock()
	require.NotEmpty(t, s.echoed)
	for _, echoed := range s.echoed {
		require.NotContains(t, text, echoed[:fragmentLength])
		require.NotContains(t, text, url.QueryEscape(echoed[:fragmentLength]))
	}
}

func TestCallerGetsTheMessage(t *testing.T) {
	forEachEchoingService(t, func(t *testing.T, s *echoingService) {
		for request, err := range s.request(t, Messages{InErrors: true}, s.deny("AccessDenied", "Root=1-4F;a")) {
			require.ErrorIs(t, err, origin.ErrDenied, request)
			require.ErrorContains(t, err, `HTTP 403 AccessDenied (request ID Root=1-4F;a) "`+denialReason, request)
			s.requireNoSecrets(t, err.Error())
		}
	})
}

func TestOnlyTheLogOfANodeGetsTheMessage(t *testing.T) {
	forEachEchoingService(t, func(t *testing.T, s *echoingService) {
		var log strings.Builder
		messages := Messages{Log: slog.New(slog.NewTextHandler(&log, nil))}
		for request, err := range s.request(t, messages, s.deny("AccessDenied", "4F")) {
			require.ErrorContains(t, err, "HTTP 403 AccessDenied (request ID 4F): ", request)
			for ; err != nil; err = errors.Unwrap(err) {
				require.NotContains(t, fmt.Sprintf("%v %#[1]v", err), denialReason, request)
			}
		}
		require.Contains(t, log.String(), `(request ID 4F)" message="`+denialReason)
		s.requireNoSecrets(t, log.String())
	})
}

func TestCodeAndRequestIDCarryNothingElse(t *testing.T) {
	forEachEchoingService(t, func(t *testing.T, s *echoingService) {
		for text, want := range map[string]string{
			unsentSecret[:12]: "HTTP 403 [redacted] (request ID [redacted]): ",
			denialReason:      "HTTP 403: ",
		} {
			for request, err := range s.request(t, Messages{}, s.deny(text, text)) {
				require.ErrorContains(t, err, want, request)
			}
		}
	})
}

func TestMalformedResponseCountsAsAMessage(t *testing.T) {
	forEachEchoingService(t, func(t *testing.T, s *echoingService) {
		var log strings.Builder
		messages := Messages{Log: slog.New(slog.NewTextHandler(&log, nil))}
		badHeader := func(w http.ResponseWriter, r *http.Request) {
			conn, _, err := http.NewResponseController(w).Hijack()
			if assert.NoError(t, err) {
				_, err = fmt.Fprintf(conn, "HTTP/1.1 403 Forbidden\r\n%s\r\n\r\n", s.echo(r))
				assert.NoError(t, cmp.Or(err, conn.Close()))
			}
		}
		for request, err := range s.request(t, messages, badHeader) {
			require.ErrorIs(t, err, origin.ErrUnavailable, request)
			require.NotContains(t, err.Error(), denialReason, request)
		}
		require.Contains(t, log.String(), denialReason)
		s.requireNoSecrets(t, log.String())
	})
}

// If a proxy refuses to connect, package http makes an error of the text of its status line.
func TestRefusalOfAProxyCountsAsAMessage(t *testing.T) {
	var log strings.Builder
	r := reporter{messages: Messages{Log: slog.New(slog.NewTextHandler(&log, nil))}, secrets: []string{unsentSecret}}
	req := httptest.NewRequestWithContext(t.Context(), http.MethodPut, "https://bucket.example/key", nil)

	err := r.reportTransport(req, unsentError{errors.New(denialReason + " for " + unsentSecret)})
	require.ErrorAs(t, err, new(unsentError), "the request is still safe to repeat")
	require.NotContains(t, err.Error(), denialReason)
	require.NotContains(t, err.Error(), unsentSecret)
	require.Contains(t, log.String(), denialReason+" for "+redacted)
}

func TestHubRedirectCarriesNoSecret(t *testing.T) {
	s := &echoingService{scheme: "hf"}
	redirect := http.RedirectHandler("https://"+unsentSecret+".example/", http.StatusFound)
	for request, err := range s.request(t, Messages{}, redirect.ServeHTTP) {
		require.ErrorContains(t, err, redacted, request)
	}
}

func TestMissingObjectIsNotLogged(t *testing.T) {
	forEachEchoingService(t, func(t *testing.T, s *echoingService) {
		var log strings.Builder
		messages := Messages{Log: slog.New(slog.NewTextHandler(&log, nil))}
		missing := func(w http.ResponseWriter, _ *http.Request) { missingKey[s.scheme].write(w, s.scheme) }
		require.Equal(t, origin.ErrNotFound, s.request(t, messages, missing)["read"])
		require.Empty(t, log.String())
	})
}

package cloud

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// A reply is an error response in the style of one provider. Without a code, it is a proxy's page.
type reply struct {
	status int
	code   string
}

func (r reply) write(w http.ResponseWriter, scheme string) {
	body := "<html><body>" + secret + "</body></html>"
	switch {
	case r.code == "":
	case scheme == "s3":
		w.Header().Set("X-Amz-Request-Id", "1")
		body = fmt.Sprintf("<Error><Code>%s</Code><Message>%s</Message></Error>", r.code, secret)
	case scheme == "gs":
		body = fmt.Sprintf(`{"error": {"message": %q, "errors": [{"reason": %q}]}}`, secret, r.code)
	case scheme == "az":
		w.Header().Set("X-Ms-Error-Code", r.code)
	case scheme == "hf":
		w.Header().Set("X-Error-Code", r.code)
	}
	w.WriteHeader(r.status)
	fmt.Fprint(w, body)
}

// missingKey has each provider's answer about an object that does not exist.
var missingKey = map[string]reply{
	"s3": {status: 404, code: "NoSuchKey"},
	"gs": {status: 404, code: "notFound"},
	"az": {status: 404, code: "BlobNotFound"},
	"hf": {status: 404, code: "EntryNotFound"},
}

// A scriptedStore gives all requests the same reply. It also issues Google's tokens.
type scriptedStore struct {
	url   string
	reply atomic.Pointer[reply]
}

func startScriptedStore(t *testing.T, scheme string) *scriptedStore {
	s := &scriptedStore{}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/token" {
			w.Header().Set("Content-Type", "application/json")
			fmt.Fprint(w, `{"access_token": "token", "expires_in": 3600}`)
			return
		}
		s.reply.Load().write(w, scheme)
	}))
	t.Cleanup(server.Close)
	useEndpoint(t, server)
	useGoogleTokens(t, server.URL+"/token")
	t.Setenv("AZURE_STORAGE_CONNECTION_STRING", "AccountName=account;AccountKey="+azureTestKey+";BlobEndpoint="+server.URL)
	t.Setenv("HF_ENDPOINT", server.URL)
	t.Setenv("HF_TOKEN", secret)
	s.url = scheme + "://org/name?anonymous=false"
	return s
}

func useGoogleTokens(t *testing.T, address string) {
	file := filepath.Join(t.TempDir(), "google.json")
	credentials := fmt.Sprintf(`{"type": "authorized_user", "refresh_token": "x", "token_uri": %q}`, address)
	require.NoError(t, os.WriteFile(file, []byte(credentials), 0o600))
	t.Setenv("GOOGLE_APPLICATION_CREDENTIALS", file)
}

// requestErrors returns the outcome of each kind of request that a driver supports.
func requestErrors(t *testing.T, d origin.Driver) map[string]error {
	errs := map[string]error{}
	_, errs["stat"] = d.Stat(t.Context(), "key")
	_, _, errs["read"] = d.Read(t.Context(), origin.Range{Key: "key", Length: 1})
	_, errs["list"] = d.List(t.Context(), origin.Query{})
	if _, ok := d.(writableBucket); ok {
		errs["delete"] = d.Delete(t.Context(), origin.Write{Key: "key", Replaces: "7"})
	}
	return errs
}

// requireClass checks that err has the given class, and no other that would decide whether callers wait.
func requireClass(t *testing.T, want, err error, request string) {
	t.Helper()
	for _, class := range []error{origin.ErrNotFound, origin.ErrDenied, origin.ErrMisconfigured, origin.ErrUnavailable} {
		require.Equal(t, class == want, errors.Is(err, class), "%s returned %v, want %v", request, err, want)
	}
	require.NotContains(t, err.Error(), secret)
}

func TestErrorClasses(t *testing.T) {
	denied := origin.ErrDenied
	misconfigured := origin.ErrMisconfigured
	unavailable := origin.ErrUnavailable
	const all = "s3 gs az hf"
	tests := []struct {
		schemes string
		reply   reply
		// The class of the error if the store has never served a request, and if it has.
		atFirst, later error
	}{
		{schemes: "s3", reply: reply{400, "ExpiredToken"}, atFirst: denied, later: unavailable},
		{schemes: "s3", reply: reply{403, "ExpiredTokenException"}, atFirst: denied, later: unavailable},
		{schemes: "s3", reply: reply{400, "InvalidToken"}, atFirst: denied, later: unavailable},
		{schemes: "s3", reply: reply{403, "InvalidTokenId"}, atFirst: denied, later: unavailable},
		{schemes: "s3", reply: reply{403, "InvalidClientTokenId"}, atFirst: denied, later: unavailable},
		{schemes: "s3", reply: reply{400, "TokenRefreshRequired"}, atFirst: denied, later: unavailable},
		{schemes: "s3", reply: reply{403, "InvalidAccessKeyId"}, atFirst: denied, later: unavailable},
		{schemes: "s3", reply: reply{403, "InvalidSecurity"}, atFirst: denied, later: unavailable},
		{schemes: "s3", reply: reply{403, "SignatureDoesNotMatch"}, atFirst: denied, later: unavailable},
		{schemes: "s3", reply: reply{401, "Unauthorized"}, atFirst: denied, later: unavailable},
		{schemes: "s3", reply: reply{403, "RequestTimeTooSkewed"}, atFirst: misconfigured, later: unavailable},
		{schemes: "s3", reply: reply{307, "TemporaryRedirect"}, atFirst: misconfigured, later: unavailable},
		{schemes: "s3", reply: reply{403, "AccessDenied"}, atFirst: denied, later: denied},
		{schemes: "s3", reply: reply{403, "AllAccessDisabled"}, atFirst: denied, later: denied},
		{schemes: "s3", reply: reply{403, "KMS.AccessDeniedException"}, atFirst: denied, later: denied},
		{schemes: "s3", reply: reply{400, "KMS.DisabledException"}, atFirst: misconfigured, later: misconfigured},
		{schemes: "s3", reply: reply{400, "InvalidArgument"}, atFirst: misconfigured, later: misconfigured},
		{schemes: "s3", reply: reply{301, "PermanentRedirect"}, atFirst: misconfigured, later: misconfigured},
		{schemes: "s3", reply: reply{400, "KMS.ThrottlingException"}, atFirst: unavailable, later: unavailable},
		{schemes: "s3", reply: reply{400, "RequestTimeout"}, atFirst: unavailable, later: unavailable},
		{schemes: "s3", reply: reply{400, "Throttling"}, atFirst: unavailable, later: unavailable},
		{schemes: "s3", reply: reply{403, "RequestLimitExceeded"}, atFirst: unavailable, later: unavailable},
		{schemes: "s3", reply: reply{409, "OperationAborted"}, atFirst: unavailable, later: unavailable},
		{schemes: "s3", reply: reply{503, "SlowDown"}, atFirst: unavailable, later: unavailable},
		{schemes: "s3", reply: reply{503, "XMinioServerNotInitialized"}, atFirst: unavailable, later: unavailable},

		{schemes: "gs", reply: reply{412, "orgPolicyConstraintFailed"}, atFirst: misconfigured, later: misconfigured},
		{schemes: "gs", reply: reply{403, "retentionPolicyNotMet"}, atFirst: denied, later: denied},
		{schemes: "gs", reply: reply{409, "conflict"}, atFirst: unavailable, later: unavailable},
		{schemes: "gs", reply: reply{401, "authError"}, atFirst: denied, later: unavailable},
		{schemes: "gs", reply: reply{403, "forbidden"}, atFirst: denied, later: denied},
		{schemes: "gs", reply: reply{403, "accountDisabled"}, atFirst: denied, later: denied},
		{
			schemes: "gs",
			reply:   reply{404, "The specified bucket does not exist."},
			atFirst: misconfigured,
			later:   misconfigured,
		},
		{schemes: "gs", reply: reply{403, "rateLimitExceeded"}, atFirst: unavailable, later: unavailable},
		{schemes: "gs", reply: reply{403, "userRateLimitExceeded"}, atFirst: unavailable, later: unavailable},
		{schemes: "gs", reply: reply{503, "backendError"}, atFirst: unavailable, later: unavailable},

		{schemes: "az", reply: reply{401, "InvalidAuthenticationInfo"}, atFirst: denied, later: unavailable},
		{schemes: "az", reply: reply{401, "ExpiredAuthenticationToken"}, atFirst: denied, later: unavailable},
		{schemes: "az", reply: reply{403, "AuthenticationFailed"}, atFirst: denied, later: unavailable},
		{schemes: "az", reply: reply{403, "AuthorizationPermissionMismatch"}, atFirst: denied, later: denied},
		{schemes: "az", reply: reply{403, "AuthorizationFailure"}, atFirst: denied, later: denied},
		{schemes: "az", reply: reply{401, "NoAuthenticationInformation"}, atFirst: denied, later: denied},
		{schemes: "az", reply: reply{404, "ResourceNotFound"}, atFirst: denied, later: denied},
		{schemes: "az", reply: reply{404, "ContainerNotFound"}, atFirst: misconfigured, later: misconfigured},
		{schemes: "az", reply: reply{500, "OperationTimedOut"}, atFirst: unavailable, later: unavailable},
		{schemes: "az", reply: reply{503, "ServerBusy"}, atFirst: unavailable, later: unavailable},

		{schemes: "hf", reply: reply{401, ""}, atFirst: denied, later: unavailable},
		{schemes: "hf", reply: reply{401, "GatedRepo"}, atFirst: denied, later: unavailable},
		{schemes: "hf", reply: reply{401, "RepoNotFound"}, atFirst: misconfigured, later: unavailable},
		{schemes: "hf", reply: reply{403, "GatedRepo"}, atFirst: denied, later: denied},
		{schemes: "hf", reply: reply{404, "RepoNotFound"}, atFirst: misconfigured, later: misconfigured},
		{schemes: "hf", reply: reply{404, "RevisionNotFound"}, atFirst: misconfigured, later: misconfigured},

		{schemes: all, reply: reply{302, ""}, atFirst: misconfigured, later: unavailable},
		{schemes: all, reply: reply{404, ""}, atFirst: misconfigured, later: unavailable},
		{schemes: all, reply: reply{407, ""}, atFirst: misconfigured, later: unavailable},
		{schemes: all, reply: reply{421, ""}, atFirst: misconfigured, later: unavailable},
		{schemes: all, reply: reply{403, ""}, atFirst: denied, later: denied},
		{schemes: all, reply: reply{408, ""}, atFirst: unavailable, later: unavailable},
		{schemes: all, reply: reply{429, ""}, atFirst: unavailable, later: unavailable},
		{schemes: all, reply: reply{499, ""}, atFirst: unavailable, later: unavailable},
		{schemes: all, reply: reply{500, ""}, atFirst: unavailable, later: unavailable},
		{schemes: all, reply: reply{502, ""}, atFirst: unavailable, later: unavailable},
		{schemes: all, reply: reply{503, ""}, atFirst: unavailable, later: unavailable},
		{schemes: all, reply: reply{504, ""}, atFirst: unavailable, later: unavailable},
	}
	for scheme, missing := range missingKey {
		s := startScriptedStore(t, scheme)
		for _, test := range tests {
			if !strings.Contains(test.schemes, scheme) {
				continue
			}
			t.Run(fmt.Sprint(scheme, test.reply), func(t *testing.T) {
				store, err := NewStore(s.url, Messages{})
				require.NoError(t, err)
				d := driverOf(t, store)
				s.reply.Store(&test.reply)
				for request, err := range requestErrors(t, d) {
					requireClass(t, test.atFirst, err, request)
				}

				// What one origin has shown about a store holds for its others.
				s.reply.Store(&missing)
				_, err = driverOf(t, store).Stat(t.Context(), "key")
				requireClass(t, origin.ErrNotFound, err, "stat")
				s.reply.Store(&test.reply)
				for request, err := range requestErrors(t, d) {
					requireClass(t, test.later, err, request)
				}
			})
		}
	}
}

// driverAt returns a driver, which unlike an Origin does not retry for seconds.
func driverAt(t *testing.T, url string) origin.Driver {
	store, err := NewStore(url, Messages{})
	require.NoError(t, err)
	return driverOf(t, store)
}

func driverOf(t *testing.T, store origin.Store) origin.Driver {
	d, err := store.Open("")
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, d.Close()) })
	return d
}

// Without credentials, these stores answer 401 for each object that is not public.
func TestAnonymousRefusalIsPermanent(t *testing.T) {
	for scheme, want := range map[string]error{
		"s3": origin.ErrDenied, "gs": origin.ErrDenied, "hf": origin.ErrMisconfigured,
	} {
		s := startScriptedStore(t, scheme)
		d := driverAt(t, scheme+"://org/name?anonymous=true")
		s.reply.Store(new(missingKey[scheme]))
		_, err := d.Stat(t.Context(), "key")
		requireClass(t, origin.ErrNotFound, err, scheme)
		s.reply.Store(&reply{401, "Unauthorized"})
		_, err = d.Stat(t.Context(), "key")
		requireClass(t, want, err, scheme)
	}
}

// Each provider issues credentials that have already expired, so that every request needs it.
func TestCredentialsProviderFails(t *testing.T) {
	for scheme, credentials := range map[string]string{
		"s3": `{"AccessKeyId": "id", "SecretAccessKey": "x", "Expiration": "2000-01-01T00:00:00Z"}`,
		"gs": `{"access_token": "token", "expires_in": 1}`,
		"az": `{"accessToken": "token", "expires_on": 1}`,
	} {
		t.Run(scheme, func(t *testing.T) {
			// The Azure CLI prints the file, and the other providers serve it.
			dir := t.TempDir()
			file := filepath.Join(dir, "credentials")
			script := fmt.Sprintf("#!/bin/sh\nread -r line <%s && echo \"$line\"\n", file)
			require.NoError(t, os.WriteFile(filepath.Join(dir, "az"), []byte(script), 0o700))
			provider := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				w.Header().Set("Content-Type", "application/json")
				http.ServeFile(w, r, file)
			}))
			defer provider.Close()

			s := startScriptedStore(t, scheme)
			s.reply.Store(new(missingKey[scheme]))
			switch scheme {
			case "az": // its tokens need TLS
				s.url = "az://container?account_name=account&endpoint=" + (&fakeAzure{}).start(t).URL
			case "s3":
				s.url += "&endpoint=" + os.Getenv("AWS_ENDPOINT_URL")
			}
			isolate(t)
			useGoogleTokens(t, provider.URL)
			t.Setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", provider.URL)
			t.Setenv("AZURE_TOKEN_CREDENTIALS", "AzureCLICredential")
			t.Setenv("PATH", dir)
			d := driverAt(t, s.url)
			requireStat := func(want error) {
				_, err := d.Stat(t.Context(), "key")
				requireClass(t, want, err, "stat")
			}

			requireStat(origin.ErrDenied)
			for range 2 {
				require.NoError(t, os.WriteFile(file, []byte(credentials+"\n"), 0o600))
				requireStat(origin.ErrNotFound)
				require.NoError(t, os.Remove(file))
				requireStat(origin.ErrUnavailable)
			}
		})
	}
}

// A proxy that rewrites some names breaks their signatures for good.
func TestBadSignatureOfOneKey(t *testing.T) {
	s := startS3(t, "key", "odd")
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasSuffix(r.URL.Path, "/odd") {
			reply{403, "SignatureDoesNotMatch"}.write(w, "s3")
			return
		}
		s.ServeHTTP(w, r)
	}))
	defer proxy.Close()
	d := driverAt(t, "s3://bucket?anonymous=true&endpoint="+proxy.URL)
	_, err := d.Stat(t.Context(), "key")
	require.NoError(t, err)
	_, err = d.Stat(t.Context(), "odd")
	requireClass(t, origin.ErrDenied, err, "stat")
}

// The response to HEAD does not give the cause, which may have passed when the driver asks for it.
func TestRefusalThatEndsAfterHead(t *testing.T) {
	for _, failure := range []s3test.Failure{s3test.Expired, s3test.UnknownKey, s3test.NoRoute} {
		s := startS3(t, "key")
		d := driverAt(t, s.BucketURL("bucket"))
		s.SetFaults(s3test.Faults{Failure: failure, Every: 2})
		_, err := d.Stat(t.Context(), "key")
		require.NoError(t, err)
		_, err = d.Stat(t.Context(), "key")
		requireClass(t, origin.ErrUnavailable, err, string(failure))
		_, err = d.Stat(t.Context(), "none")
		requireClass(t, origin.ErrNotFound, err, string(failure))
	}
}

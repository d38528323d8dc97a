package cloud

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	"golang.org/x/net/http/httpproxy"
	"golang.org/x/oauth2"
	"golang.org/x/sync/singleflight"

	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/internal/base/storeenv"
	"github.com/kvd-io/kvd/origin"
)

// An Access is all that a driver takes from the environment of a process. Drivers read no variables or
// files themselves, so one process can make requests on behalf of others, each with its own Access.
type Access struct {
	Settings
	Credentials CredentialSource
	// Classifier remembers whether the credentials have worked.
	Classifier *origin.Classifier
	Messages   Messages

	reporter reporter // set by NewStore
}

// Settings are the constant part of an [Access]. They can be encoded as JSON, and may contain secrets.
type Settings struct {
	// Endpoint is the URL of the service. It is empty for the provider's public one, unless that
	// depends on the account.
	Endpoint string
	Proxy    httpproxy.Config
	// CAs holds trusted certificates in PEM form. The system's are trusted too, unless OnlyCAs is set.
	CAs     []byte
	OnlyCAs bool

	S3    s3Settings
	Azure azureSettings
}

// Credentials authorize requests. Only S3 has an ID and a Secret.
type Credentials struct {
	ID, Secret, Token string
	Expires           time.Time // zero if unknown
}

// A CredentialSource caches and renews credentials. It is safe for concurrent use.
type CredentialSource interface {
	// Get returns promptly when the context is done. Its errors may contain secrets.
	Get(context.Context) (Credentials, error)
	// Reload tells the source that the store has rejected its credentials.
	Reload()
}

// The variables with which package x509 finds the system's certificates.
const (
	CertFileVariable = "SSL_CERT_FILE"
	CertDirVariable  = "SSL_CERT_DIR"
)

// Resolve returns this process's access to the store at a URL, in a form that another process can use.
// It reads variables and files, but obtains no credentials yet. See [NewStore] for the URL.
func Resolve(rawURL string) (Access, error) {
	a, err := resolve(rawURL)
	if err == nil && a.Credentials != nil && a.CAs == nil {
		a.CAs, a.OnlyCAs = environmentCAs()
	}
	return a, err
}

// environmentCAs returns the certificates that the variables name, and reports whether they replace all of
// the system's. Like package x509, it skips what it cannot read.
func environmentCAs() (cas []byte, only bool) {
	file := os.Getenv(CertFileVariable)
	dirs := filepath.SplitList(os.Getenv(CertDirVariable))
	paths := []string{file}
	for _, dir := range dirs {
		entries, _ := os.ReadDir(dir)
		for _, entry := range entries {
			paths = append(paths, filepath.Join(dir, entry.Name()))
		}
	}
	for _, path := range paths {
		if text, err := parse.ReadFile(path); err == nil {
			cas = append(cas, text...)
			cas = append(cas, '\n')
		}
	}
	return cas, file != "" && len(dirs) > 0
}

// readSettingsFile reads a text file that a provider's variable or profile names.
func readSettingsFile(path string) ([]byte, error) {
	return parse.ReadText(storeenv.Env(os.Getenv).ExpandPath(path))
}

// checkFileSizes applies the limit on files to those that some variables name, and that an SDK would read whole.
func checkFileSizes(variables ...string) error {
	for _, variable := range variables {
		path := os.Getenv(variable)
		if info, err := os.Stat(path); err == nil && info.Size() > parse.MaxFileSize {
			return fmt.Errorf("%s is larger than the limit of %d MiB; check %s", path, parse.MaxFileSize>>20, variable)
		}
	}
	return nil
}

// Service is equal for two Settings only if a URL names the same objects under both. It is empty for the
// providers' public services.
func (s Settings) Service() string {
	endpoint, err := parseEndpoint(s.Endpoint)
	switch {
	case s.Endpoint == "":
		return s.S3.partition()
	case err != nil:
		return s.Endpoint
	}
	return endpoint.String()
}

// newHTTPClient returns a client with its own connections, which uses the proxy and trusts the CAs.
func (a Access) newHTTPClient() httpClient {
	t := http.DefaultTransport.(*http.Transport).Clone()
	t.DialContext = newSpreadingDialer(dialerOf(t), net.DefaultResolver.LookupNetIP).DialContext
	proxy := a.Proxy.ProxyFunc()
	t.Proxy = func(req *http.Request) (*url.URL, error) { return proxy(req.URL) }
	if a.OnlyCAs || len(a.CAs) > 0 {
		t.TLSClientConfig = &tls.Config{RootCAs: a.certPool()}
	}
	c := newHTTPClient(t)
	c.reporter = &a.reporter
	return c
}

type certPoolKey struct {
	digest [sha256.Size]byte
	only   bool
}

// certPools holds the most recently used pools, because parsing a bundle takes longer than a request.
var certPools, _ = lru.New[certPoolKey, *x509.CertPool](8) // the size is positive

func (s Settings) certPool() *x509.CertPool {
	key := certPoolKey{sha256.Sum256(s.CAs), s.OnlyCAs}
	if pool, ok := certPools.Get(key); ok {
		return pool
	}
	pool := x509.NewCertPool()
	if !s.OnlyCAs {
		if system, err := x509.SystemCertPool(); err == nil {
			pool = system
		}
	}
	pool.AppendCertsFromPEM(s.CAs)
	certPools.Add(key, pool)
	return pool
}

// oauthTokens is the CredentialSource of a provider that uses OAuth 2.0.
type oauthTokens struct {
	reloadable[oauth2.TokenSource]
	renewal singleflight.Group
}

func newOAuthTokens(load func() (oauth2.TokenSource, error)) *oauthTokens {
	return &oauthTokens{reloadable: reloadable[oauth2.TokenSource]{load: load}}
}

func (t *oauthTokens) Get(ctx context.Context) (Credentials, error) {
	// A slow renewal outlasts the request that began it, so that a later one can use its token.
	select {
	case result := <-t.renewal.DoChan("", t.token):
		if result.Err != nil {
			return Credentials{}, result.Err
		}
		token := result.Val.(*oauth2.Token)
		return Credentials{Token: token.AccessToken, Expires: token.Expiry}, nil
	case <-ctx.Done():
		return Credentials{}, ctx.Err()
	}
}

func (t *oauthTokens) token() (any, error) {
	source, err := t.get()
	if err != nil {
		return nil, err
	}
	return source.Token()
}

const publicRemedy = "; for public data, add ?anonymous=true to the URL"

var (
	errNoAWSCredentials = noCredentials("AWS",
		"set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, set AWS_PROFILE, or run aws sso login"+publicRemedy)
	errNoGoogleCredentials = noCredentials("Google Cloud",
		"set GOOGLE_APPLICATION_CREDENTIALS to a file that exists, or run gcloud auth application-default login"+
			publicRemedy)
	errNoAzureCredentials = noCredentials("Azure",
		"set AZURE_STORAGE_CONNECTION_STRING, assign a managed identity, or run az login"+publicRemedy)
	errNoHubCredentials = noCredentials("Hugging Face", "check HF_TOKEN and HF_PROFILE")
)

// noCredentials returns the error for a provider that has supplied no credentials.
func noCredentials(provider, remedy string) error {
	return origin.BadCredentials(fmt.Errorf("%w: found no %s credentials; %s; "+
		"with a cluster, do that on its nodes and restart them", origin.ErrDenied, provider, remedy))
}

// obtain returns a source's credentials. It replaces the source's error, which may contain secrets, with missing.
func obtain(ctx context.Context, source CredentialSource, missing error) (Credentials, error) {
	credentials, err := source.Get(ctx)
	switch {
	case err == nil:
		return credentials, nil
	case ctx.Err() != nil:
		return Credentials{}, transportError(&url.Error{Err: ctx.Err()})
	}
	return Credentials{}, missing
}

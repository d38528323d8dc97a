// Package cloud defines stores by URL, and has the drivers for object stores. Their SDKs are large, so
// the Go SDK does not import this package.
//
// A driver is a file with a type that implements api, and an entry in schemes. The type makes single
// requests and converts their errors, usually with statusError and transportError. It quotes nothing from
// a response, but passes it to a reporter (report.go). It may also implement writeAPI, historyAPI,
// orderAPI and tagAPI. newBucket checks its responses, and package origin adds timeouts, retries and
// limits. A driver is done when it passes conform, in conformance_test.go, and has its errors in the
// tables of errors_test.go and report_test.go.
//
// This package is not public: it may change in any release.
package cloud

import (
	"errors"
	"fmt"
	"maps"
	"net/url"
	"path"
	"regexp"
	"slices"
	"strings"

	"golang.org/x/net/http/httpproxy"

	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/dirstore"
)

// A scheme is a provider of stores. Both functions take the parameters of a URL.
type scheme struct {
	// resolve reads this process's environment.
	resolve func(query url.Values) (Settings, CredentialSource, error)
	// newStore does not. It need not set the store's URL.
	newStore storeFunc
}

type storeFunc = func(u objecturl.URL, query url.Values, a Access) (origin.Store, error)

var schemes = map[string]scheme{
	"az": {resolveAzure, bucketStore(newAzure)},
	"gs": {resolveGCS, bucketStore(newGCS)},
	"hf": {resolveHub, newHubStore},
	"s3": {resolveS3, bucketStore(newS3)},
}

// Schemes names the ways in which the URL of a store can start, for use in a sentence.
func Schemes() string {
	return strings.Join(slices.Sorted(maps.Keys(schemes)), "://, ") + ":// or file:///"
}

// NewStore returns the store at rawURL. It does not contact the store, so a node can start and serve
// cached data during an outage. The URL has one of these forms:
//
//	file:///directory?strict=true
//	s3://bucket/prefix?region=REGION&endpoint=URL&profile=NAME&anonymous=true&use_path_style=false
//	s3://bucket/prefix?requester_pays=true&sse=ALGORITHM&sse_kms_key_id=KEY
//	gs://bucket/prefix?anonymous=true&user_project=PROJECT
//	az://container/prefix?account_name=ACCOUNT&endpoint=URL&anonymous=true, also as abfs:// or abfss://
//	abfs://container@account.dfs.core.windows.net/prefix
//	hf://datasets/org/name@revision/prefix?endpoint=URL&cdn=HOST&anonymous=true
//
// The bucket, the prefix and all parameters are optional. Without a bucket, the store covers all that
// its credentials can read. Credentials come from the provider's default chain. Errors never quote
// rawURL, in case it contains a secret.
func NewStore(rawURL string, messages Messages) (origin.Store, error) {
	a, err := resolve(rawURL)
	if err != nil {
		return origin.Store{}, err
	}
	a.Messages = messages
	return a.NewStore(rawURL)
}

// resolve is like [Resolve], but leaves it to package x509 to find the system's certificates. A directory
// needs no Access.
func resolve(rawURL string) (Access, error) {
	u, err := objecturl.Parse(rawURL)
	if err != nil || u.Scheme == "file" {
		return Access{}, err
	}
	_, query, err := normalize(u)
	if err != nil {
		return Access{}, err
	}
	settings, credentials, err := schemes[u.Scheme].resolve(query)
	if err != nil {
		return Access{}, err
	}
	settings.Proxy = *httpproxy.FromEnvironment()
	return Access{Settings: settings, Credentials: credentials, Classifier: &origin.Classifier{}}, nil
}

// normalize returns a URL in the spelling that its scheme expects, and its parameters.
func normalize(u objecturl.URL) (objecturl.URL, url.Values, error) {
	if _, ok := schemes[u.Scheme]; !ok {
		return u, nil, fmt.Errorf("invalid URL; it must start with %s", Schemes())
	}
	query, _ := url.ParseQuery(u.Query) // Parse has checked it
	if u.Scheme == "az" {
		return normalizeAzure(u, query)
	}
	return u, query, nil
}

// NewStore is like the function [NewStore], but ignores this process's environment. The URL must have the
// scheme and the parameters for which the Access was resolved.
func (a Access) NewStore(rawURL string) (origin.Store, error) {
	u, err := objecturl.Parse(rawURL)
	if err != nil {
		return origin.Store{}, err
	}
	if u.Scheme == "file" && u.Query != "" {
		return dirstore.NewStrict(u.Path + "/"), nil
	}
	if u.Scheme == "file" {
		return dirstore.New(u.Path + "/"), nil
	}
	normal, query, err := normalize(u)
	if err != nil {
		return origin.Store{}, err
	}
	recent := &recentCredentials{CredentialSource: a.Credentials}
	a.Credentials = recent
	a.reporter = reporter{messages: a.Messages, secrets: a.secrets(), recent: recent}
	store, err := schemes[u.Scheme].newStore(normal, query, a)
	store.URL = u.Dir()
	store.Endpoint = withoutSecrets(a.Endpoint)
	store.Classifier = a.Classifier
	store.MessagesInErrors = a.Messages.InErrors
	return store, err
}

// bucketStore returns the storeFunc of URLs that start with a bucket. configure takes a URL's parameters, and
// returns a function that connects to a bucket.
func bucketStore(configure func(url.Values, Access) (func(bucket string) api, error)) storeFunc {
	return func(u objecturl.URL, query url.Values, a Access) (origin.Store, error) {
		root := u.Path
		switch bucketName, _ := splitBucket(root); {
		case strings.Contains(bucketName, "@"):
			return origin.Store{}, errCredentials
		case root != "" && (!validBucket.MatchString(bucketName) || origin.CheckKey(root) != nil):
			return origin.Store{}, errURL
		}
		connect, err := configure(query, a)
		if err != nil {
			return origin.Store{}, err
		}
		service := u.Dir() + "?" + query.Encode() + " " + a.Service()
		return origin.Store{
			Open: func(inside string) (origin.Driver, error) {
				bucketName, prefix := splitBucket(path.Join(root, inside))
				if !validBucket.MatchString(bucketName) {
					return nil, fmt.Errorf("the URL names no valid bucket; write it as %s://BUCKET/PREFIX", u.Scheme)
				}
				return newBucket(connect(bucketName), prefix, a.Classifier), nil
			},
			Locate: func(inside string) origin.Location {
				bucketName, prefix := splitBucket(path.Join(root, inside))
				return origin.Location{Bucket: service + " " + bucketName, Prefix: prefix}
			},
		}, nil
	}
}

// splitBucket returns the first element of a path, and the rest as a prefix.
func splitBucket(path string) (bucketName, prefix string) {
	bucketName, prefix, _ = strings.Cut(path, "/")
	if prefix != "" {
		prefix += "/"
	}
	return bucketName, prefix
}

// validBucket excludes ARNs and anything else that could make a request go to another endpoint.
var validBucket = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,254}$`)

var (
	errURL         = errors.New("invalid URL; use one such as s3://, s3://bucket/prefix or file:///absolute/path")
	errCredentials = errors.New("the URL contains credentials; pass them in the node's environment instead")
)

func checkParameters(query url.Values, known ...string) error {
	for name := range maps.Keys(query) {
		if !slices.Contains(known, name) {
			return fmt.Errorf("the URL has an unknown parameter; it accepts only %s", strings.Join(known, ", "))
		}
	}
	return nil
}

// parseEndpoint returns the URL of a service, without a trailing slash.
func parseEndpoint(text string) (*url.URL, error) {
	u, err := url.Parse(strings.TrimRight(text, "/"))
	switch {
	case err != nil, u.Scheme != "http" && u.Scheme != "https", u.Host == "", u.RawQuery != "":
		return nil, errors.New("the endpoint must be an http:// or https:// URL")
	case u.User != nil:
		return nil, errCredentials
	}
	return u, nil
}

// withoutSecrets removes the parts of an endpoint that may hold credentials.
func withoutSecrets(endpoint string) string {
	u, err := url.Parse(endpoint)
	if err != nil {
		return "" // the store can make no request
	}
	u.User = nil
	u.RawQuery = ""
	return u.String()
}

func boolParameter(query url.Values, name string, fallback bool) (bool, error) {
	if !query.Has(name) {
		return fallback, nil
	}
	v, err := parse.Bool(query.Get(name))
	if err != nil {
		return false, fmt.Errorf("the parameter %s must be true or false", name)
	}
	return v, nil
}

package cloud

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"cloud.google.com/go/compute/metadata"
	"golang.org/x/oauth2"
	"golang.org/x/oauth2/google"

	"github.com/kvd-io/kvd/internal/base/storeenv"
	"github.com/kvd-io/kvd/origin"
)

const gcsScope = "https://www.googleapis.com/auth/devstorage.read_write"

func resolveGCS(query url.Values) (Settings, CredentialSource, error) {
	emulator := storeenv.Env(os.Getenv).Endpoint("gs")
	if anonymous, err := boolParameter(query, "anonymous", emulator != ""); err == nil && !anonymous {
		// A missing file may still appear, as when a secret is mounted late.
		if _, _, err := readGoogleFile(); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return Settings{}, nil, fmt.Errorf("load the Google Cloud credentials: %w", err)
		}
	}
	return Settings{Endpoint: emulator}, newOAuthTokens(loadGoogleTokens), nil
}

func loadGoogleTokens() (oauth2.TokenSource, error) {
	// Requests for tokens ignore the context of the read that triggers them, so they need their
	// own timeout.
	ctx := context.WithValue(context.Background(), oauth2.HTTPClient, &http.Client{Timeout: credentialsTimeout})
	text, kind, err := readGoogleFile()
	if err != nil {
		return nil, err
	}
	if text == nil {
		// google.DefaultTokenSource would first try ~/.config/gcloud, even if CLOUDSDK_CONFIG names another directory.
		if !metadata.OnGCE() {
			return nil, errors.New("there is no file of credentials, and this host is not in Google Cloud")
		}
		return google.ComputeTokenSource("", gcsScope), nil
	}
	credentials, err := google.CredentialsFromJSONWithType(ctx, text, kind, gcsScope)
	if err != nil {
		return nil, err
	}
	return credentials.TokenSource, nil
}

// readGoogleFile returns the file that has the Application Default Credentials, or nil if there is none.
// Google's library for Go would ignore CLOUDSDK_CONFIG, and so use another account than gcloud and Python.
func readGoogleFile() ([]byte, google.CredentialsType, error) {
	named := os.Getenv("GOOGLE_APPLICATION_CREDENTIALS")
	dir := cmp.Or(os.Getenv("CLOUDSDK_CONFIG"), "~/.config/gcloud")
	path := cmp.Or(named, filepath.Join(dir, "application_default_credentials.json"))
	text, err := readSettingsFile(path)
	if _, isUnreadable := errors.AsType[*fs.PathError](err); isUnreadable && named == "" {
		return nil, "", nil
	}
	if err != nil {
		return nil, "", err
	}
	var document struct{ Type google.CredentialsType }
	if json.Unmarshal(text, &document) != nil || document.Type == "" { // the cause may quote a secret
		return nil, "", fmt.Errorf("%s is not a JSON file of credentials; download it again", path)
	}
	return text, document.Type, nil
}

func newGCS(query url.Values, a Access) (func(bucket string) api, error) {
	if err := checkParameters(query, "anonymous", "user_project"); err != nil {
		return nil, err
	}
	endpoint := cmp.Or(a.Endpoint, "https://storage.googleapis.com")
	isEmulator := a.Endpoint != ""
	anonymous, err := boolParameter(query, "anonymous", isEmulator)
	if err != nil {
		return nil, err
	}
	return func(bucket string) api {
		return &gcsBucket{
			bucket:    endpoint + "/storage/v1/b/" + bucket,
			uploads:   endpoint + "/upload/storage/v1/b/" + bucket + "/o",
			anonymous: anonymous,
			project:   query.Get("user_project"),
			tokens:    a.Credentials,
			http:      a.newHTTPClient(),
		}
	}, nil
}

// gcsBucket uses the JSON API, https://cloud.google.com/storage/docs/json_api/v1/objects. Versions
// are generation numbers.
type gcsBucket struct {
	bucket    string // the URL of the bucket
	uploads   string // the URL to which objects are sent
	anonymous bool
	project   string // the one that pays for requests, if not the bucket's
	tokens    CredentialSource
	http      httpClient
}

func (b *gcsBucket) close()             { b.http.close() }
func (b *gcsBucket) reloadCredentials() { b.tokens.Reload() }

func (b *gcsBucket) authorize(req *http.Request) error {
	if b.anonymous {
		return nil
	}
	credentials, err := obtain(req.Context(), b.tokens, errNoGoogleCredentials)
	if err != nil {
		return err
	}
	req.Header.Set("Authorization", "Bearer "+credentials.Token)
	return nil
}

// address returns the URL of the object at key or, if key is empty, of the listing.
func (b *gcsBucket) address(key string) string {
	if key == "" {
		return b.bucket + "/o"
	}
	return b.bucket + "/o/" + strings.ReplaceAll(url.QueryEscape(key), "+", "%20")
}

// do sends a GET request. The caller closes the body.
func (b *gcsBucket) do(
	ctx context.Context, address string, query url.Values, header http.Header,
) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, address+"?"+query.Encode(), nil)
	if err != nil {
		return nil, transportError(err)
	}
	req.Header = header
	return b.send(req)
}

// send sends a request and converts its error. The caller closes the body.
func (b *gcsBucket) send(req *http.Request) (*http.Response, error) {
	if err := b.authorize(req); err != nil {
		return nil, err
	}
	if b.project != "" {
		query := req.URL.Query()
		query.Set("userProject", b.project)
		req.URL.RawQuery = query.Encode()
	}
	resp, err := b.http.Do(req)
	if err != nil {
		return nil, transportError(err)
	}
	if resp.StatusCode >= http.StatusMultipleChoices {
		defer resp.Body.Close()
		return nil, b.convertError(resp)
	}
	return resp, nil
}

// convertError converts a response. Its body is JSON, except that a download's is plain text.
func (b *gcsBucket) convertError(resp *http.Response) error {
	body, _ := io.ReadAll(resp.Body) // the status is enough
	var document struct {
		Error struct {
			Message string
			Errors  []struct{ Reason string }
		}
	}
	_ = json.Unmarshal(body, &document)
	failure := errorResponse{Response: resp, message: cmp.Or(document.Error.Message, string(body))}
	if len(document.Error.Errors) > 0 {
		failure.code = document.Error.Errors[0].Reason
	}
	return b.http.report(failure, b.causeOf(resp, body))
}

// causeOf returns the error that a response stands for. It searches the body for causes that have no
// status of their own.
func (b *gcsBucket) causeOf(resp *http.Response, body []byte) error {
	mentions := func(text string) bool { return bytes.Contains(bytes.ToLower(body), []byte(text)) }
	rejected := resp.StatusCode == http.StatusBadRequest || resp.StatusCode == http.StatusForbidden
	switch {
	case resp.StatusCode == http.StatusUnauthorized && !b.anonymous:
		return errRejectedCredentials
	case resp.StatusCode == http.StatusNotFound && mentions("<html"):
		return errFromProxy
	case resp.StatusCode == http.StatusNotFound && mentions("the specified bucket does not exist"):
		return errNoBucket
	case resp.StatusCode == http.StatusServiceUnavailable && mentions(`"backenderror"`):
		return serviceUnavailable{statusError(resp.StatusCode, "")}
	case resp.StatusCode == http.StatusPreconditionFailed && mentions("orgpolicyconstraintfailed"):
		return explain(origin.ErrMisconfigured, "an organization policy forbids the request; "+
			"check its constraints, such as those on encryption")
	case rejected && (mentions("objectunderactivehold") || mentions("retentionpolicynotmet")):
		return explain(origin.ErrDenied, "the object is under a hold or a retention policy; release it, or wait")
	case rejected && mentions(`ratelimitexceeded"`):
		return origin.Answered(explain(origin.ErrOverloaded, "check the project's limit on requests"))
	case rejected && mentions("different storage classes"):
		return errMixedClasses
	case rejected && mentions("requester pays"):
		return explain(origin.ErrMisconfigured, "the bucket charges its requesters; add user_project=PROJECT to the URL")
	case rejected && mentions("cloud kms"):
		return explain(origin.ErrDenied, "check that the KMS key is enabled, and that the bucket's service agent may use it")
	case rejected && mentions("customer-supplied"):
		return explain(origin.ErrMisconfigured, "the object is encrypted with a customer-supplied key, "+
			"which kvd does not support; rewrite it with a KMS key")
	case resp.StatusCode == http.StatusForbidden, resp.StatusCode == http.StatusUnauthorized:
		return explain(errNotPermitted, "check kvd's credentials and their permissions")
	}
	return statusError(resp.StatusCode, "")
}

func (b *gcsBucket) getJSON(ctx context.Context, address string, query url.Values, result any) error {
	resp, err := b.do(ctx, address, query, http.Header{})
	if err != nil {
		return err
	}
	defer discard(resp.Body)
	if err := json.NewDecoder(resp.Body).Decode(result); err != nil {
		return transportError(err)
	}
	return nil
}

const gcsObjectFields = "name,size,generation,updated"

type gcsObject struct {
	Name       string
	Size       json.Number
	Generation json.Number
	Updated    string
	KMSKeyName string
	gcsAttributes
}

func (o gcsObject) convert() origin.Object {
	size, err := o.Size.Int64()
	if err != nil {
		size = -1
	}
	modTime, _ := time.Parse(time.RFC3339, o.Updated) // it is optional
	return origin.Object{Key: o.Name, Size: size, Version: o.Generation.String(), ModTime: modTime}
}

func (b *gcsBucket) head(ctx context.Context, key, versionID string) (origin.Object, string, error) {
	query := url.Values{"fields": {gcsObjectFields + "," + gcsAttributeFields}}
	if versionID != "" {
		query.Set("generation", versionID)
	}
	var obj gcsObject
	err := b.getJSON(ctx, b.address(key), query, &obj)
	described := obj.convert()
	described.Attributes = obj.attributes()
	return described, obj.Metadata[writeIDKey], err
}

func (b *gcsBucket) keepsVersions(ctx context.Context) (bool, error) {
	var bucket struct{ Versioning struct{ Enabled bool } }
	err := b.getJSON(ctx, b.bucket, url.Values{"fields": {"versioning"}}, &bucket)
	return bucket.Versioning.Enabled, needs("storage.buckets.get", err)
}

// findVersion needs no request, because a generation is also the ID of its version.
func (*gcsBucket) findVersion(_ context.Context, obj origin.Object) (string, error) {
	return obj.Version, nil
}

func (b *gcsBucket) get(ctx context.Context, r origin.Range) (download, error) {
	query := url.Values{"alt": {"media"}}
	if r.Version != "" {
		if _, err := strconv.ParseInt(r.Version, 10, 64); err != nil {
			return download{}, origin.ErrChanged // the requested version is not a generation number
		}
	}
	if r.VersionID != "" {
		query.Set("generation", r.VersionID)
	} else if r.Version != "" {
		query.Set("ifGenerationMatch", r.Version)
	}
	// Keep GCS from decompressing gzip-encoded objects, because sizes and ranges refer to the stored bytes.
	resp, err := b.do(ctx, b.address(r.Key), query, http.Header{"Range": {rangeHeader(r)}, "Accept-Encoding": {"gzip"}})
	if err != nil {
		return download{}, err
	}
	modTime, _ := http.ParseTime(resp.Header.Get("Last-Modified")) // it is optional
	version := resp.Header.Get("X-Goog-Generation")
	return download{
		object:       origin.Object{Size: resp.ContentLength, Version: version, ModTime: modTime, Partial: true},
		contentRange: resp.Header.Get("Content-Range"), body: resp.Body,
	}, nil
}

func (b *gcsBucket) list(
	ctx context.Context, q origin.Query, token string, limit int,
) ([]origin.Object, string, error) {
	query := url.Values{
		"prefix": {q.Prefix}, "maxResults": {strconv.Itoa(limit)},
		"fields": {"kind,nextPageToken,prefixes,items(" + gcsObjectFields + ")"},
	}
	if q.Shallow {
		query.Set("delimiter", "/")
	}
	if q.After != "" {
		query.Set("startOffset", q.After)
	}
	if token != "" {
		query.Set("pageToken", token)
	}
	var page struct {
		Kind, NextPageToken string
		Prefixes            []string
		Items               []gcsObject
	}
	if err := b.getJSON(ctx, b.address(""), query, &page); err != nil {
		return nil, "", err
	}
	if page.Kind != "storage#objects" {
		return nil, "", malformed("the response is not a listing")
	}
	objects := make([]origin.Object, 0, len(page.Items)+len(page.Prefixes))
	for _, item := range page.Items {
		objects = append(objects, item.convert())
	}
	for _, prefix := range page.Prefixes {
		objects = append(objects, origin.Object{Key: prefix, IsDir: true})
	}
	slices.SortFunc(objects, compareKeys)
	return objects, page.NextPageToken, nil
}

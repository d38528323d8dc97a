package cloud

import (
	"context"
	"errors"
	"net/http"
	"net/url"
	"os"
	"strconv"

	"cloud.google.com/go/storage"
	"gocloud.dev/blob/gcsblob"
	"gocloud.dev/gcp"
	"golang.org/x/oauth2"
	"google.golang.org/api/googleapi"
	"google.golang.org/api/option"

	"github.com/kvd-io/kvd/storage/origin"
)

func (b *bucket) openGCS(ctx context.Context, name string, query url.Values) error {
	anonymous, err := takeBool(query, "anonymous", os.Getenv("STORAGE_EMULATOR_HOST") != "")
	if err != nil {
		return err
	}
	if len(query) > 0 {
		return errors.New("unknown query parameter; gs:// URLs accept only the parameter \"anonymous\"")
	}
	httpClient := b.httpClient(http.DefaultTransport.(*http.Transport).Clone())
	if !anonymous {
		// Requests for OAuth tokens ignore the context of the read that triggers them, so they need
		// their own timeout.
		tokenClient := &http.Client{Timeout: b.stallTimeout}
		creds, err := gcp.DefaultCredentials(context.WithValue(ctx, oauth2.HTTPClient, tokenClient))
		if err != nil {
			return errNoCredentials
		}
		httpClient.Transport = &oauth2.Transport{Base: b.transport, Source: gcsCredentials{creds.TokenSource}}
	}
	b.provider = gcsProvider{}
	// Without this option, gcsblob uses http.DefaultClient for an emulator.
	opts := &gcsblob.Options{ClientOptions: []option.ClientOption{option.WithHTTPClient(httpClient)}}
	if b.blob, err = gcsblob.OpenBucket(ctx, &gcp.HTTPClient{Client: *httpClient}, name, opts); err != nil {
		return err
	}
	var client *storage.Client
	if b.blob.As(&client) {
		client.SetRetry(storage.WithPolicy(storage.RetryNever)) // origin.Origin does the retrying
	}
	return nil
}

// gcsCredentials wraps a token source so that a failure to obtain credentials is not reported as a
// GCS failure.
type gcsCredentials struct{ chain oauth2.TokenSource }

func (c gcsCredentials) Token() (*oauth2.Token, error) {
	token, err := c.chain.Token()
	if err != nil {
		return nil, errNoCredentials
	}
	return token, nil
}

// gcsProvider uses GCS generation numbers as object versions.
type gcsProvider struct{}

func (gcsProvider) version(response asFunc) string {
	var attrs storage.ObjectAttrs
	if !response(&attrs) || attrs.Generation == 0 {
		return ""
	}
	return strconv.FormatInt(attrs.Generation, 10)
}

func (gcsProvider) startAfter(request asFunc, key string) {
	var query *storage.Query
	if request(&query) {
		query.StartOffset = key
	}
}

func (gcsProvider) requireVersion(request asFunc, version string) error {
	var handle **storage.ObjectHandle
	if !request(&handle) {
		return nil
	}
	// Keep GCS from decompressing gzip-encoded objects, because sizes and ranges refer to the stored
	// bytes.
	*handle = (*handle).ReadCompressed(true)
	if version == "" {
		return nil
	}
	generation, err := strconv.ParseInt(version, 10, 64)
	if err != nil {
		return origin.ErrChanged // the requested version is not a GCS generation number
	}
	*handle = (*handle).If(storage.Conditions{GenerationMatch: generation})
	return nil
}

func (gcsProvider) served(reader asFunc) (version string, offset int64) {
	var r *storage.Reader
	if !reader(&r) {
		return "", 0
	}
	return strconv.FormatInt(r.Attrs.Generation, 10), r.Attrs.StartOffset
}

func (gcsProvider) status(err error) (status int, code string) {
	if errors.Is(err, storage.ErrObjectNotExist) || errors.Is(err, storage.ErrBucketNotExist) {
		return http.StatusNotFound, ""
	}
	if e, ok := errors.AsType[*googleapi.Error](err); ok {
		return e.Code, ""
	}
	return 0, ""
}

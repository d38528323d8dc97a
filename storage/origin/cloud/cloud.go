// Package cloud opens origins by URL, and has the drivers for Amazon S3, S3-compatible stores and
// Google Cloud Storage. Their SDKs are large, so only the kvd command imports this package.
package cloud

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"strings"

	"github.com/kvd-io/kvd/storage/origin"
)

// Open returns the origin at rawURL. It does not contact the store, so a node can start and serve
// cached data during an outage. The URL has one of these forms:
//
//	file:///directory, or an absolute path
//	s3://bucket/prefix?region=REGION&endpoint=URL&profile=NAME&anonymous=true&use_path_style=false
//	gs://bucket/prefix?anonymous=true
//
// The prefix and all parameters are optional. Credentials come from the provider's default chain.
// Errors never quote rawURL, in case it contains a secret.
func Open(ctx context.Context, name, rawURL string) (*origin.Origin, error) {
	// Credential providers keep the context to refresh their tokens.
	d, err := openDriver(context.WithoutCancel(ctx), rawURL)
	if err != nil {
		return nil, fmt.Errorf("origin %s: %w: %w", name, origin.ErrMisconfigured, err)
	}
	return origin.New(name, d), nil
}

var (
	errURL         = errors.New("invalid URL; use s3://bucket/prefix, gs://bucket/prefix or file:///absolute/path")
	errCredentials = errors.New("the URL contains credentials; pass them in the node's environment instead")
)

func openDriver(ctx context.Context, rawURL string) (origin.Driver, error) {
	if dir := strings.TrimPrefix(rawURL, "file://"); strings.HasPrefix(dir, "/") {
		return origin.OpenDir(dir)
	}
	u, err := url.Parse(rawURL)
	if err != nil || u.Host == "" || u.Port() != "" || u.Fragment != "" {
		return nil, errURL
	}
	if u.User != nil {
		return nil, errCredentials
	}
	query, err := url.ParseQuery(u.RawQuery)
	if err != nil {
		return nil, errURL
	}
	b := &bucket{prefix: strings.Trim(u.Path, "/"), stallTimeout: defaultStallTimeout}
	if b.prefix != "" {
		if err := origin.CheckKey(b.prefix); err != nil {
			return nil, fmt.Errorf("invalid prefix in the URL: %w", err)
		}
		b.prefix += "/"
	}
	switch u.Scheme {
	case "s3":
		err = b.openS3(ctx, u.Host, query)
	case "gs":
		err = b.openGCS(ctx, u.Host, query)
	default:
		err = errURL
	}
	return b, err
}

// Package cloud defines stores by URL, and has the drivers for Amazon S3, S3-compatible stores and
// Google Cloud Storage. The AWS SDK is large, so only the kvd command imports this package.
package cloud

import (
	"errors"
	"fmt"
	"maps"
	"net/url"
	"os"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/kvd-io/kvd/storage/origin"
)

// NewStore returns the store at rawURL. It does not contact the store, so a node can start and serve
// cached data during an outage. The URL has one of these forms:
//
//	file:///directory?strict=true, or an absolute path
//	s3://bucket/prefix?region=REGION&endpoint=URL&profile=NAME&anonymous=true&use_path_style=false
//	gs://bucket/prefix?anonymous=true
//
// The bucket, the prefix and all parameters are optional. Without a bucket, the store covers all that
// its credentials can read, and the path of an origin starts with one. Credentials come from the
// provider's default chain. Errors never quote rawURL, in case it contains a secret.
func NewStore(name, rawURL string) (origin.Store, error) {
	if dir := strings.TrimPrefix(rawURL, "file://"); strings.HasPrefix(dir, "/") {
		if dir, ok := strings.CutSuffix(dir, "?strict=true"); ok {
			return origin.StrictDirStore(name, dir), nil
		}
		return origin.DirStore(name, dir), nil
	}
	root, open, err := parseURL(rawURL)
	if err != nil {
		return origin.Store{}, fmt.Errorf("store %s: %w", name, err)
	}
	split := func(inside string) (bucketName, prefix string) {
		bucketName, prefix, _ = strings.Cut(path.Join(root, inside), "/")
		if prefix != "" {
			prefix += "/"
		}
		return bucketName, prefix
	}
	service := rawURL
	for _, variable := range endpointVariables {
		service += " " + os.Getenv(variable)
	}
	return origin.Store{
		Name: name,
		Open: func(inside string) (origin.Driver, error) {
			bucketName, prefix := split(inside)
			if !validBucket.MatchString(bucketName) {
				return nil, fmt.Errorf("the store has many buckets; name one, as in %s/BUCKET or %[1]s/BUCKET/PREFIX", name)
			}
			return &bucket{api: open(bucketName), prefix: prefix}, nil
		},
		Locate: func(inside string) origin.Location {
			bucketName, prefix := split(inside)
			return origin.Location{Bucket: service + " " + bucketName, Prefix: prefix}
		},
	}, nil
}

// endpointVariables are the environment variables that can lead the same URL to another server.
var endpointVariables = []string{"AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_PROFILE", "STORAGE_EMULATOR_HOST"}

// validBucket excludes ARNs and anything else that could make a request go to another endpoint.
var validBucket = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,254}$`)

var (
	errURL         = errors.New("invalid URL; use s3://, s3://bucket/prefix, gs://bucket/prefix or file:///absolute/path")
	errCredentials = errors.New("the URL contains credentials; pass them in the node's environment instead")
)

// parseURL returns the bucket and prefix of an object store's URL, and a function that connects to a bucket.
func parseURL(rawURL string) (root string, open func(bucket string) api, err error) {
	u, err := url.Parse(rawURL)
	if err != nil || u.Opaque != "" || u.Fragment != "" {
		return "", nil, errURL
	}
	if u.User != nil {
		return "", nil, errCredentials
	}
	query, err := url.ParseQuery(u.RawQuery)
	root = strings.TrimSuffix(u.Host+u.Path, "/")
	if err != nil || root != "" && (!validBucket.MatchString(u.Host) || origin.CheckKey(root) != nil) {
		return "", nil, errURL
	}
	switch u.Scheme {
	case "s3":
		open, err = newS3(query)
	case "gs":
		open, err = newGCS(query)
	default:
		err = errURL
	}
	return root, open, err
}

func checkParameters(query url.Values, known ...string) error {
	for name := range maps.Keys(query) {
		if !slices.Contains(known, name) {
			return fmt.Errorf("the URL has an unknown parameter; it accepts only %s", strings.Join(known, ", "))
		}
	}
	return nil
}

func boolParameter(query url.Values, name string, fallback bool) (bool, error) {
	if !query.Has(name) {
		return fallback, nil
	}
	v, err := strconv.ParseBool(query.Get(name))
	if err != nil {
		return false, fmt.Errorf("the parameter %s must be true or false", name)
	}
	return v, nil
}

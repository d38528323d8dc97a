package main

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/storage/origin"
	"github.com/kvd-io/kvd/storage/origin/cloud"
)

const originUsage = "source for cache namespaces, as NAME=URL with an s3://BUCKET/PREFIX, gs://BUCKET/PREFIX " +
	"or file:///DIR URL (repeatable)"

var originName = regexp.MustCompile(`^[a-z0-9]([a-z0-9._-]{0,61}[a-z0-9])?$`)

// openOrigins opens the origins defined by --origin. Its errors omit the flag's value, because a
// URL could contain a secret.
func openOrigins(ctx context.Context, specs []string) (origins []*origin.Origin, err error) {
	for _, spec := range specs {
		var o *origin.Origin
		switch name, url, ok := strings.Cut(spec, "="); {
		case !ok || !originName.MatchString(name):
			err = errors.New("--origin must be NAME=URL with a lowercase name, such as datasets=s3://bucket/prefix")
		case slices.ContainsFunc(origins, func(o *origin.Origin) bool { return o.Name() == name }):
			err = fmt.Errorf("origin %s is defined twice", name)
		default:
			o, err = cloud.Open(ctx, name, url)
		}
		if err != nil {
			closeOrigins(origins)
			return nil, usageError{err}
		}
		origins = append(origins, o)
	}
	return origins, nil
}

func closeOrigins(origins []*origin.Origin) {
	for _, o := range origins {
		_ = o.Close() // origins are read-only, so nothing can be lost
	}
}

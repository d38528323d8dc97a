package origin

import (
	"context"
	"errors"
	"strings"
)

// A ProbeObject is a hidden object whose key is unique to its origin.
type ProbeObject struct {
	origin *Origin
	key    string
}

// MarkOf returns the mark with the given ID as a probe object. It performs no I/O.
func (o *Origin) MarkOf(id string) ProbeObject { return ProbeObject{o, markKey(id)} }

// Contains reports whether a probe object can be reached through o. Unlike a comparison of URLs, it sees
// through symbolic links, and through two names of one bucket or file system.
//
// It looks under each suffix of the path of the probe object's origin. So it misses a bind mount or an export that
// gives a new name to a directory below o.
func (o *Origin) Contains(ctx context.Context, probe ProbeObject) (bool, error) {
	prefix, err := probe.origin.realPath(ctx)
	if err != nil {
		return false, err
	}
	var failure error // one path that cannot be read must not hide the others
	for {
		_, err := o.Stat(ctx, prefix+probe.key)
		if err == nil {
			return true, nil
		}
		if !errors.Is(err, ErrNotFound) && !errors.Is(err, ErrInvalidKey) {
			failure = err
		}
		if prefix == "" {
			return false, failure
		}
		_, prefix, _ = strings.Cut(prefix, "/")
	}
}

// realPath returns the origin's path in its bucket or file system, without symbolic links. It is empty or ends in
// a slash, and does not start with one.
func (o *Origin) realPath(ctx context.Context) (string, error) {
	d, isDir := o.driver.(FileSystem)
	if !isDir {
		return o.location.Prefix, nil
	}
	dir, err := d.RealPath(ctx)
	return strings.TrimLeft(dir+"/", "/"), o.wrap("stat", "", err)
}

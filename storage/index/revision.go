package index

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"iter"
	"os"
	"regexp"
	"strings"
)

// A Revision is the listing of one URL, Base+Prefix, at one time.
type Revision struct {
	// ID has 16 hexadecimal digits: 12 of a hash of the URL and the entries, and then 4 of a hash of
	// the URL alone. The latter tell someone who has only the ID which prefix to list.
	ID      string
	Base    string
	Prefix  string
	Summary Summary

	view View
}

var revisionID = regexp.MustCompile(`^[0-9a-f]{16}$`)

// IsRevisionID reports whether s has the form of a revision's ID.
func IsRevisionID(s string) bool { return revisionID.MatchString(s) }

func makeRevisionID(url string, s Summary) string {
	contents := sha256.Sum256([]byte(s.Digest() + url))
	return fmt.Sprintf("%x%s", contents[:6], idSuffix(hashURL(url)))
}

func idSuffix(url urlHash) string { return fmt.Sprintf("%04x", uint16(url)) }

// RevisionPrefixes returns the prefixes of key that can have a revision with the given ID, longest
// first. There is rarely more than one.
func RevisionPrefixes(id, base, key string) []string {
	var prefixes []string
	start := hashURL(base)
	for n := len(key); n >= 0; n-- {
		if strings.HasSuffix(id, idSuffix(start.extend(key[:n]))) {
			prefixes = append(prefixes, key[:n])
		}
	}
	return prefixes
}

// Revision returns the revision of a prefix that v covers. base must be that of v's index. It reads
// two leaves.
func (v View) Revision(ctx context.Context, base, prefix string) (Revision, error) {
	v = v.Prefix(prefix)
	if strings.HasSuffix(prefix, "/") {
		// A directory's own marker is left out, since an index with that base has no key for it.
		v = v.After(prefix)
	}
	array, err := v.Array(ctx)
	if err != nil {
		return Revision{}, err
	}
	id := makeRevisionID(base+prefix, array.Summary)
	return Revision{ID: id, Base: base, Prefix: prefix, Summary: array.Summary, view: v}, nil
}

// URL returns the start of the URLs of the revision's objects.
func (r Revision) URL() string { return r.Base + r.Prefix }

// Entries yields all entries in order, including markers and skipped names. Their keys are relative to
// base, which must contain the revision's URL. An error ends the sequence.
func (r Revision) Entries(ctx context.Context, base string) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		for e, err := range r.view.WithMarkers().WithSkipped().All(ctx) {
			e.Key = strings.TrimPrefix(r.Base+e.Key, base)
			if !yield(e, err) {
				return
			}
		}
	}
}

// Build writes an index of sorted entries to scratch, and returns it.
func Build(scratch Scratch, base string, sorted iter.Seq2[Entry, error]) (*io.SectionReader, error) {
	s := NewSorter(scratch, base, 0)
	if err := s.writeRun(sorted); err != nil {
		return nil, err
	}
	return s.runs[0], nil
}

// CreateScratch creates a file in dir, or in the directory for temporary files if dir is empty. The
// file has no name, so a crash leaves nothing behind.
func CreateScratch(dir string) (*os.File, error) {
	f, err := os.CreateTemp(dir, "kvd-index-")
	if err != nil {
		return nil, err
	}
	if err := os.Remove(f.Name()); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

package index

import (
	"context"
	"fmt"
	"iter"
	"strings"

	"github.com/kvd-io/kvd/internal/base/syncutil"
)

// View is the sorted set of entries that an index has in a range of keys. The zero View is empty. It is
// immutable and safe for concurrent use.
type View struct {
	reader     *Reader
	start, end string // the range is [start, end)
	markers    bool
	skipped    bool
}

// NewView returns the view of a whole index.
func NewView(r *Reader) View { return View{reader: r, end: maxKey} }

// between returns the view of the keys in [start, end).
func (v View) between(start, end string) View {
	v.start = max(v.start, start)
	v.end = min(v.end, end)
	return v
}

func (v View) coversNothing() bool { return v.start >= v.end }

// WithMarkers returns a view whose All and Directory also yield markers.
func (v View) WithMarkers() View {
	v.markers = true
	return v
}

// Prefix returns the view of the keys with a prefix.
func (v View) Prefix(prefix string) View { return v.between(prefix, End(prefix)) }

// Before returns the view of the keys that are less than key.
func (v View) Before(key string) View { return v.between("", key) }

// After returns the view of the keys that are greater than key.
func (v View) After(key string) View { return v.between(key+"\x00", maxKey) }

// Covers reports whether key is in the view's range. If so, all keys that begin with it are too, unless v
// is the result of Before or After.
func (v View) Covers(key string) bool { return v.start <= key && key < v.end }

// Find returns the entry of each key, or the zero Entry if it has none.
func (v View) Find(ctx context.Context, keys []string) ([]Entry, error) {
	entries := make([]Entry, len(keys))
	searches := searchPool.Get(len(keys))
	defer searchPool.Put(searches)
	for i, key := range keys {
		if v.Covers(key) && key != "" {
			*searches = append(*searches, search{key: key, result: &entries[i]})
		}
	}
	return entries, v.reader.find(ctx, *searches)
}

var searchPool syncutil.SlicePool[search]

// All yields the entries other than markers and skipped names in key order. An error ends the sequence.
func (v View) All(ctx context.Context) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		if v.coversNothing() {
			return
		}
		for e, err := range v.reader.scan(ctx, v.start, v.end) {
			if (e.IsMarker() && !v.markers) || (e.IsSkipped() && !v.skipped) {
				continue
			}
			if !yield(e, err) || err != nil {
				return
			}
		}
	}
}

// CommonPrefix returns key up to and including the first delimiter that follows prefix. It returns
// false if there is none or the delimiter is empty. key must begin with prefix.
func CommonPrefix(key, prefix, delimiter string) (string, bool) {
	i := strings.Index(key[min(len(prefix), len(key)):], delimiter)
	if i < 0 || delimiter == "" {
		return "", false
	}
	return key[:len(prefix)+i+len(delimiter)], true
}

// Directory is like v.Prefix(prefix).All, but of the keys that share a [CommonPrefix] it yields only
// the first. It seeks past the others.
func (v View) Directory(ctx context.Context, prefix, delimiter string) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		for rest := v.Prefix(prefix); !rest.coversNothing(); {
			current := rest
			rest = View{}
			for e, err := range current.All(ctx) {
				if !yield(e, err) || err != nil {
					return
				}
				if common, ok := CommonPrefix(e.Name(), prefix, delimiter); ok {
					rest = current.After(max(End(common), e.Key))
					break
				}
			}
		}
	}
}

// Array gives access to the entries of a view by position. It is immutable and safe for concurrent
// use.
type Array struct {
	Summary Summary // of all entries
	reader  *Reader
	first   int64 // the position of the first entry in the index
}

// Array numbers the entries from zero, in key order. It reads two leaves.
func (v View) Array(ctx context.Context) (Array, error) {
	if v.coversNothing() {
		return Array{}, nil
	}
	low, err := v.reader.before(ctx, v.start)
	if err != nil {
		return Array{}, err
	}
	high, err := v.reader.before(ctx, v.end)
	if err != nil {
		return Array{}, err
	}
	return Array{Summary: high.sub(low), reader: v.reader, first: low.Objects}, nil
}

// middle returns the key of the object in the middle. The array must have at least two.
func (a Array) middle(ctx context.Context) (string, error) {
	samples, err := a.At(ctx, []int64{0, a.Summary.Objects / 2})
	if err != nil {
		return "", err
	}
	middle := samples[1].Key
	if middle <= samples[0].Key {
		return "", fmt.Errorf("%w: its keys are out of order at %q", ErrDamaged, middle)
	}
	return middle, nil
}

// At returns the entries at the given positions, which must be less than a.Summary.Objects.
func (a Array) At(ctx context.Context, positions []int64) ([]Entry, error) {
	entries := make([]Entry, len(positions))
	searches := searchPool.Get(len(positions))
	defer searchPool.Put(searches)
	for i, position := range positions {
		if position < 0 || position >= a.Summary.Objects {
			return nil, fmt.Errorf("position %d is outside a listing of %d objects", position, a.Summary.Objects)
		}
		*searches = append(*searches, search{position: a.first + position, result: &entries[i]})
	}
	return entries, a.reader.find(ctx, *searches)
}

package index

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"slices"
	"sort"
	"strings"

	"github.com/kvd-io/kvd/internal/syncutil"
)

// Part makes an index answer for the keys with a prefix. The index may hold other keys too.
type Part struct {
	Prefix string
	Reader *Reader
}

// View is the sorted set of entries that some indexes hold together. It is immutable and safe for
// concurrent use. An operation reads only the indexes that answer for the keys it concerns.
type View struct {
	segments []segment // disjoint and in key order
	markers  bool
	skipped  bool
}

// segment is a range of keys, [start, end), for which one index answers.
type segment struct {
	start, end string
	reader     *Reader
}

// NewView combines parts with distinct prefixes. For each key, the part with the longest matching
// prefix answers.
func NewView(parts ...Part) View {
	parts = slices.Clone(parts)
	slices.SortFunc(parts, func(a, b Part) int { return strings.Compare(a.Prefix, b.Prefix) })
	var v View
	for _, p := range parts { // a prefix sorts before the longer ones that override it
		inner := segment{p.Prefix, End(p.Prefix), p.Reader}
		// Only the last few segments end after the prefix begins, so the others need not be copied.
		i := sort.Search(len(v.segments), func(i int) bool { return v.segments[i].end > inner.start })
		tail := View{segments: v.segments[i:]}
		before := tail.between("", inner.start)
		after := tail.between(inner.end, maxKey)
		v.segments = append(v.segments[:i], slices.Concat(before.segments, []segment{inner}, after.segments)...)
	}
	return v
}

// between returns the view of the keys in [start, end).
func (v View) between(start, end string) View {
	clipped := View{markers: v.markers, skipped: v.skipped}
	for _, s := range v.segments {
		s.start = max(s.start, start)
		s.end = min(s.end, end)
		if s.start < s.end {
			clipped.segments = append(clipped.segments, s)
		}
	}
	return clipped
}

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

// Covers reports whether an index answers for key. If one does, it answers for all keys that begin
// with key, unless v is the result of Before or After.
func (v View) Covers(key string) bool { return v.readerFor(key) != nil }

// Overlaps reports whether an index answers for any key with the prefix.
func (v View) Overlaps(prefix string) bool { return len(v.Prefix(prefix).segments) > 0 }

func (v View) readerFor(key string) *Reader {
	i := sort.Search(len(v.segments), func(i int) bool { return v.segments[i].end > key })
	if i == len(v.segments) || key < v.segments[i].start {
		return nil
	}
	return v.segments[i].reader
}

// Find returns the entry of each key, or the zero Entry if it has none.
func (v View) Find(ctx context.Context, keys []string) ([]Entry, error) {
	entries := make([]Entry, len(keys))
	searches := searchPool.Get(len(keys))
	defer searchPool.Put(searches)
	for i, key := range keys {
		if r := v.readerFor(key); r != nil && key != "" {
			*searches = append(*searches, search{reader: r, key: key, result: &entries[i]})
		}
	}
	return entries, findAll(ctx, *searches)
}

var searchPool syncutil.SlicePool[search]

// findAll performs the searches, those of one index together. It reorders them.
func findAll(ctx context.Context, searches []search) error {
	slices.SortStableFunc(searches, func(a, b search) int { return cmp.Compare(a.reader.id, b.reader.id) })
	for len(searches) > 0 {
		r := searches[0].reader
		n := 1
		for n < len(searches) && searches[n].reader == r {
			n++
		}
		if err := r.find(ctx, searches[:n]); err != nil {
			return err
		}
		searches = searches[n:]
	}
	return nil
}

// All yields the entries other than markers and skipped names in key order. An error ends the sequence.
func (v View) All(ctx context.Context) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		for _, s := range v.segments {
			for e, err := range s.reader.scan(ctx, s.start, s.end) {
				if (e.IsMarker() && !v.markers) || (e.IsSkipped() && !v.skipped) {
					continue
				}
				if !yield(e, err) || err != nil {
					return
				}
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
		for rest := v.Prefix(prefix); len(rest.segments) > 0; {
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
	runs    []run
}

// run maps consecutive positions of an Array to those of an index.
type run struct {
	end    int64 // the Array's position after the run
	shift  int64 // the index's position minus the Array's
	reader *Reader
}

// Array numbers the entries from zero, in key order. It reads two leaves per index in the view.
func (v View) Array(ctx context.Context) (Array, error) {
	var a Array
	for _, s := range v.segments {
		low, err := s.reader.before(ctx, s.start)
		if err != nil {
			return Array{}, err
		}
		high, err := s.reader.before(ctx, s.end)
		if err != nil {
			return Array{}, err
		}
		shift := low.Objects - a.Summary.Objects
		a.Summary = a.Summary.Add(high.sub(low))
		a.runs = append(a.runs, run{end: a.Summary.Objects, shift: shift, reader: s.reader})
	}
	return a, nil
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
		r := a.runs[sort.Search(len(a.runs), func(j int) bool { return a.runs[j].end > position })]
		*searches = append(*searches, search{reader: r.reader, position: position + r.shift, result: &entries[i]})
	}
	return entries, findAll(ctx, *searches)
}

package index

import (
	"context"
	"fmt"
	"strings"

	"github.com/zeebo/xxh3"
)

// An origin can have names that kvd cannot serve, such as those that are not valid keys. A listing must skip
// them, but whoever reads a part of it must be able to learn whether that part is complete. An index
// therefore has an entry for each skipped name, next to the keys that the name would have been among.

// skippedMark ends the key of such an entry. No valid key contains it.
const skippedMark = "\x00"

// SkippedEntry returns the entry that stands for the skipped name at a URL. prefix is as much of the name as
// a valid key can begin with. The entry's Version is the explanation, which does not affect summaries.
func SkippedEntry(url, prefix, explanation string) Entry {
	key := fmt.Sprintf("%s%s%016x%s", prefix, skippedMark, xxh3.HashString(url), skippedMark)
	return Entry{Key: key, Version: explanation}
}

// IsSkipped reports whether e is from [SkippedEntry]. Like a marker, it has no position and does not count
// as an object.
func (e Entry) IsSkipped() bool { return strings.HasSuffix(e.Key, skippedMark) }

// Name returns the key of e or, if it is skipped, the valid prefix of its name.
func (e Entry) Name() string {
	if !e.IsSkipped() {
		return e.Key
	}
	name, _, _ := strings.Cut(e.Key, skippedMark)
	return name
}

// WithSkipped returns a view whose All and Directory also yield the entries of skipped names.
func (v View) WithSkipped() View {
	v.skipped = true
	return v
}

// FirstSkipped returns the first entry of a skipped name, or the zero Entry if there is none. It halves the
// key range until that is small, like [Diff].
func (v View) FirstSkipped(ctx context.Context) (Entry, error) {
	array, err := v.Array(ctx)
	if err != nil || array.Summary.Skipped == 0 {
		return Entry{}, err
	}
	if array.Summary.Objects <= maxCompared {
		for e, err := range v.WithSkipped().All(ctx) {
			if err != nil || e.IsSkipped() {
				return e, err
			}
		}
		return Entry{}, fmt.Errorf("%w: it counts a skipped name that it does not have", ErrDamaged)
	}
	middle, err := array.middle(ctx)
	if err != nil {
		return Entry{}, err
	}
	if e, err := v.Before(middle).FirstSkipped(ctx); err != nil || e.IsSkipped() {
		return e, err
	}
	return v.between(middle, maxKey).FirstSkipped(ctx)
}

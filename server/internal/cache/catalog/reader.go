package catalog

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/index"
)

const blockCacheBytes = 2 << 20

// A Reader reads the revisions of one namespace, and keeps their indexes open. It is not safe for
// concurrent use, but the views that it returns are.
type Reader struct {
	origin  string
	open    func(*kvdv1.Revision) index.File
	cache   *index.Cache
	indexes map[uint64]*index.Reader
}

// NewReader returns a Reader for the namespace of an origin, whose indexes it gets from open.
func NewReader(origin string, open func(*kvdv1.Revision) index.File) *Reader {
	return &Reader{origin: origin, open: open, cache: index.NewCache(blockCacheBytes), indexes: map[uint64]*index.Reader{}}
}

// NewReader returns a Reader that gets a namespace's indexes from [Store.OpenIndex].
func (s *Store) NewReader(ns *kvdv1.NamespaceInfo) *Reader {
	return NewReader(ns.GetOrigin(), func(r *kvdv1.Revision) index.File { return s.OpenIndex(ns.GetId(), r.Index) })
}

// View returns the entries of a revision. It performs no I/O.
func (rd *Reader) View(r *kvdv1.Revision) index.View {
	if rd.indexes[r.Index] == nil {
		rd.indexes[r.Index] = index.NewReader(rd.open(r), rd.cache)
	}
	return index.NewView(rd.indexes[r.Index]).Prefix(string(r.Prefix))
}

// Read returns the revision that r has for a prefix at or under its own.
func (rd *Reader) Read(ctx context.Context, r *kvdv1.Revision, prefix []byte) (index.Revision, error) {
	return rd.View(r).Revision(ctx, rd.origin, string(prefix))
}

// Narrow is like Read, but returns a record, which shares the index of r.
func (rd *Reader) Narrow(ctx context.Context, r *kvdv1.Revision, prefix []byte) (*kvdv1.Revision, error) {
	if bytes.Equal(prefix, r.Prefix) {
		return r, nil
	}
	read, err := rd.Read(ctx, r, prefix)
	if err != nil {
		return nil, err
	}
	narrowed := NewRevision(read, r.Index, r.IndexBytes)
	narrowed.CreatedUnixMs = r.CreatedUnixMs
	return narrowed, nil
}

// NewRevision returns the record of a revision whose entries are in the given index.
func NewRevision(r index.Revision, indexID uint64, indexBytes int64) *kvdv1.Revision {
	return &kvdv1.Revision{
		Id:         r.ID,
		Prefix:     []byte(r.Prefix),
		Objects:    r.Summary.Objects,
		Bytes:      r.Summary.Bytes,
		Index:      indexID,
		IndexBytes: indexBytes,
	}
}

// IsIntact reads all entries of a revision, and reports whether none is damaged.
func (rd *Reader) IsIntact(ctx context.Context, r *kvdv1.Revision) (bool, error) {
	for _, err := range rd.View(r).All(ctx) {
		if errors.Is(err, index.ErrDamaged) {
			return false, nil
		}
		if err != nil {
			return false, fmt.Errorf("check the index of revision %s: %w", r.Id, err)
		}
	}
	return true, nil
}

// Find returns the revision that has an ID and contains a URL, or nil. It may be one of c's, or lie
// inside one. Find does not modify c.
func (rd *Reader) Find(ctx context.Context, c Catalog, id, url string) (*kvdv1.Revision, error) {
	key := strings.TrimPrefix(url, rd.origin)
	if r := c.Revision(id); r != nil && strings.HasPrefix(key, string(r.Prefix)) {
		return r, nil
	}
	for _, prefix := range index.RevisionPrefixes(id, rd.origin, key) {
		for _, wider := range slices.Backward(c.Revisions) {
			if !strings.HasPrefix(prefix, string(wider.Prefix)) {
				continue
			}
			r, err := rd.Narrow(ctx, wider, []byte(prefix))
			if errors.Is(err, index.ErrDamaged) {
				continue // another revision may have the same entries
			}
			if err != nil || r.Id == id {
				return r, err
			}
		}
	}
	return nil, nil
}

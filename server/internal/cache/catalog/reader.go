package catalog

import (
	"bytes"
	"context"
	"errors"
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
	open    func(*kvdv1.IndexPart) index.File
	cache   *index.Cache
	indexes map[uint64]*index.Reader
}

// NewReader returns a Reader for the namespace of an origin, whose indexes it gets from open.
func NewReader(origin string, open func(*kvdv1.IndexPart) index.File) *Reader {
	return &Reader{origin: origin, open: open, cache: index.NewCache(blockCacheBytes), indexes: map[uint64]*index.Reader{}}
}

// NewReader returns a Reader that gets a namespace's indexes from [Store.OpenIndex].
func (s *Store) NewReader(ns *kvdv1.NamespaceInfo) *Reader {
	return NewReader(ns.GetOrigin(), func(p *kvdv1.IndexPart) index.File { return s.OpenIndex(ns.GetId(), p.Index) })
}

// Use makes the Reader get an index from file, so that it need not be stored yet.
func (rd *Reader) Use(id uint64, file index.File) { rd.indexes[id] = index.NewReader(file, rd.cache) }

// View returns the entries that some parts have under a prefix. It performs no I/O.
func (rd *Reader) View(prefix []byte, parts []*kvdv1.IndexPart) index.View {
	var opened []index.Part
	for _, p := range Serving(parts, prefix) {
		if rd.indexes[p.Index] == nil {
			rd.Use(p.Index, rd.open(p))
		}
		opened = append(opened, index.Part{Prefix: string(p.Prefix), Reader: rd.indexes[p.Index]})
	}
	return index.NewView(opened...).Prefix(string(prefix))
}

// Read returns the revision that some parts have for a prefix, which they must cover.
func (rd *Reader) Read(ctx context.Context, prefix []byte, parts []*kvdv1.IndexPart) (index.Revision, error) {
	return rd.View(prefix, parts).Revision(ctx, rd.origin, string(prefix))
}

// NewRevision is like Read, but returns a record for c. It adds the parts that c lacks, but not the record.
func (rd *Reader) NewRevision(
	ctx context.Context, c Catalog, prefix []byte, parts []*kvdv1.IndexPart,
) (*kvdv1.Revision, error) {
	read, err := rd.Read(ctx, prefix, parts)
	if err != nil {
		return nil, err
	}
	r := &kvdv1.Revision{Id: read.ID, Prefix: prefix, Objects: read.Summary.Objects, Bytes: read.Summary.Bytes}
	for _, p := range Serving(parts, prefix) {
		r.Parts = append(r.Parts, c.partNumber(p))
	}
	return r, nil
}

// Narrow returns the revision that r, which is one of c's, has for a prefix at or under its own. It
// does not modify c.
func (rd *Reader) Narrow(ctx context.Context, c Catalog, r *kvdv1.Revision, prefix []byte) (*kvdv1.Revision, error) {
	if bytes.Equal(prefix, r.Prefix) {
		return r, nil
	}
	narrowed, err := rd.NewRevision(ctx, c, prefix, c.PartsOf(r))
	if err != nil {
		return nil, err
	}
	narrowed.CreatedUnixMs = r.CreatedUnixMs
	narrowed.RetiredUnixMs = r.RetiredUnixMs
	return narrowed, nil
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
			r, err := rd.Narrow(ctx, c, wider, []byte(prefix))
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

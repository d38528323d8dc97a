package revision

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cache/catalog"
	"github.com/kvd-io/kvd/storage/index"
)

const blockCacheBytes = 2 << 20

// indexes holds the listing indexes that a job has opened. It is not safe for concurrent use.
type indexes struct {
	store     *catalog.Store
	namespace uint32
	cache     *index.Cache
	files     map[uint64]index.File
	readers   map[uint64]*index.Reader
}

func newIndexes(store *catalog.Store, ns *kvdv1.NamespaceInfo) *indexes {
	return &indexes{
		store: store, namespace: ns.GetId(), cache: index.NewCache(blockCacheBytes),
		files: map[uint64]index.File{}, readers: map[uint64]*index.Reader{},
	}
}

func (x *indexes) add(id uint64, file index.File) {
	x.files[id] = file
	x.readers[id] = index.NewReader(file, x.cache)
}

func (x *indexes) view(parts []*kvdv1.IndexPart) index.View {
	var opened []index.Part
	for _, p := range parts {
		if x.readers[p.Index] == nil {
			x.add(p.Index, x.store.OpenIndex(x.namespace, p.Index))
		}
		opened = append(opened, index.Part{Prefix: string(p.Prefix), Reader: x.readers[p.Index]})
	}
	return index.NewView(opened...)
}

func (x *indexes) summarize(ctx context.Context, parts ...*kvdv1.IndexPart) (index.Summary, error) {
	array, err := x.view(parts).Array(ctx)
	return array.Summary, err
}

// complete fills in the index size, the object and byte counts, and the hash of each newly created
// part of a revision. Such a part has only its key prefix and the ID of the listing index with the
// objects under that prefix.
func (x *indexes) complete(ctx context.Context, parts []*kvdv1.IndexPart) error {
	for _, p := range parts {
		if p.IndexBytes > 0 {
			continue
		}
		summary, err := x.summarize(ctx, p)
		if err != nil {
			return err
		}
		if p.IndexBytes, err = x.files[p.Index].Size(ctx); err != nil {
			return err
		}
		p.Objects = summary.Objects
		p.Bytes = summary.Bytes
		p.HashLow = summary.Hash[0]
		p.HashHigh = summary.Hash[1]
	}
	return nil
}

// identify returns the ID, object count and byte count of the revision that consists of parts, each
// a key prefix with the index that lists its objects. The ID is a hash of the prefixes that lie
// within no other, and of the entries under them. It therefore depends neither on how the entries
// are divided among indexes nor on which cluster listed them.
func (x *indexes) identify(ctx context.Context, parts []*kvdv1.IndexPart) (*kvdv1.Revision, error) {
	revision := &kvdv1.Revision{}
	if len(parts) == 0 {
		return revision, nil
	}
	hash := sha256.New()
	for len(parts) > 0 {
		root := parts[0]
		n := 1
		for n < len(parts) && bytes.HasPrefix(parts[n].Prefix, root.Prefix) {
			n++
		}
		summary := index.Summary{Objects: root.Objects, Bytes: root.Bytes, Hash: [2]uint64{root.HashLow, root.HashHigh}}
		if n > 1 {
			var err error
			if summary, err = x.summarize(ctx, parts[:n]...); err != nil {
				return nil, err
			}
		}
		fmt.Fprintf(hash, "%x %s\n", root.Prefix, summary.Digest())
		revision.Objects += summary.Objects
		revision.Bytes += summary.Bytes
		parts = parts[n:]
	}
	revision.Id = hex.EncodeToString(hash.Sum(nil)[:8])
	return revision, nil
}

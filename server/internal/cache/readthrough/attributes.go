package readthrough

import (
	"context"
	"errors"
	"sync"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/storage/layout"
)

// An object's attributes are the metadata that the origin stores with it. Listings do not include
// them, and most readers do not want them. The owner, the node that caches the object's first
// chunk, therefore caches them in memory and on disk only once a client has asked. To answer that
// first request without going to the origin, the owner also keeps on the heap the attributes that
// came with earlier responses.

const (
	// maxAttributeBytes limits the object metadata that a namespace's attributeCache holds. It is
	// enough for 250,000 objects with the same attributes.
	maxAttributeBytes = 16 << 20
	// bytesPerEntry is the estimated overhead of one map entry.
	bytesPerEntry = 64
)

// An attributeCache holds the encoded attributes that came with the origin's responses, by
// layout.CacheScope.AttributesID. It is cleared when it is full.
type attributeCache struct {
	mu   sync.Mutex
	byID map[layout.ValueID]string
	// distinct interns the values, because the objects of a dataset usually have the same
	// attributes.
	distinct map[string]string
	bytes    int
}

func (n *attributeCache) add(id layout.ValueID, attributes string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.byID == nil || n.bytes >= maxAttributeBytes {
		n.byID = map[layout.ValueID]string{}
		n.distinct = map[string]string{}
		n.bytes = 0
	}
	if _, ok := n.distinct[attributes]; !ok {
		n.distinct[attributes] = attributes
		n.bytes += bytesPerEntry + len(attributes)
	}
	if _, ok := n.byID[id]; !ok {
		n.bytes += bytesPerEntry
	}
	n.byID[id] = n.distinct[attributes]
}

func (n *attributeCache) get(id layout.ValueID) (attributes string, ok bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	attributes, ok = n.byID[id]
	return attributes, ok
}

// rememberAttributes caches the attributes that came with a response from the origin, unless they
// are incomplete.
func (st *store) rememberAttributes(o origin.Object) {
	if !o.Partial {
		m := st.scope.Manifest([]byte(o.Key), o.Version, o.Size)
		st.seenAttributes.add(st.scope.AttributesID(m.ID, ModTime(o)), o.Attributes)
	}
}

// attributes returns the attributes (metadata) of one version of an object. It looks in the memory
// and disk caches, then among the attributes that came with earlier responses, and then asks the
// origin. If the query asks for verification, it always asks the origin.
func (st *store) attributes(ctx context.Context, key []byte, q *kvdv1.AttributesQuery) *kvdv1.DescribeResponse_Result {
	m := st.scope.Manifest(key, string(q.GetVersion()), q.GetSize())
	record := attributesRecord{st, string(key), st.scope.AttributesID(m.ID, q.GetModifiedUnixMs())}
	attributes, cached := record.load(ctx)
	known := cached
	if !cached {
		attributes, known = st.seenAttributes.get(record.id)
	}
	verified := false
	outdated := false
	if !known || q.GetVerify() {
		current, err := st.origin.stat(ctx, record.key)
		sameContent := layout.ContentVersion(current.Version) == layout.ContentVersion(m.OriginVersion)
		verified = err == nil && sameContent && current.Size == m.Size
		switch {
		case verified:
			outdated = attributes != current.Attributes
			attributes = current.Attributes
		case known:
		case err != nil && !errors.Is(err, origin.ErrNotFound):
			return &kvdv1.DescribeResponse_Result{Error: ItemError(err)}
		case q.GetVerify():
			// The requested version is no longer in the origin. A client sets Verify when it is
			// about to overwrite the key and needs the attributes of the object that it replaces,
			// so return those of the current version.
			return &kvdv1.DescribeResponse_Result{Attributes: []byte(current.Attributes)}
		default:
			attributes, err = st.noncurrentAttributes(ctx,
				origin.Object{Key: record.key, Size: m.Size, Version: m.OriginVersion})
			if err != nil {
				return &kvdv1.DescribeResponse_Result{Error: ItemError(err)}
			}
		}
	}
	if outdated {
		st.seenAttributes.add(record.id, attributes)
	}
	if !cached || outdated {
		record.store(attributes)
	}
	return &kvdv1.DescribeResponse_Result{Attributes: []byte(attributes), Verified: verified}
}

// An attributesRecord stores an object's attributes (metadata) in the memory and disk caches, as up
// to two chunks. Chunk 0 has a fixed size, and holds the length and the beginning of the
// attributes. If they do not fit there, chunk 1 holds all of them.
type attributesRecord struct {
	tiers *store
	key   string
	id    layout.ValueID
}

func (r attributesRecord) chunk(index int64, size int) *chunk {
	return &chunk{key: layout.MakeCacheKey(r.id, index), object: origin.Object{Key: r.key}, size: size, length: size}
}

func (r attributesRecord) load(ctx context.Context) (attributes string, ok bool) {
	head := r.chunk(0, layout.AttributesHeadSize)
	r.tiers.readLocal(ctx, []*chunk{head}, &reply{})
	if head.inline == nil {
		return "", false
	}
	start, length := layout.DecodeAttributesHead(*head.inline)
	if len(start) == length {
		return string(start), true
	}
	whole := r.chunk(1, length)
	r.tiers.readLocal(ctx, []*chunk{whole}, &reply{})
	if whole.inline == nil {
		return "", false
	}
	return string(*whole.inline), true
}

func (r attributesRecord) store(attributes string) {
	head := layout.EncodeAttributesHead([]byte(attributes))
	if start, length := layout.DecodeAttributesHead(head); len(start) < length {
		r.replace(1, []byte(attributes))
	}
	r.replace(0, head)
}

func (r attributesRecord) replace(index int64, data []byte) {
	c := r.chunk(index, len(data))
	r.tiers.drop(c)
	r.tiers.keep(c, data)
}

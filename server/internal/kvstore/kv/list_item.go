package kv

import (
	"cmp"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/kvstore/fsm"
	"github.com/kvd-io/kvd/storage/layout"
)

// An itemMaker allocates this many items, or bytes of keys and values, at a time.
const (
	listItemsPerBlock = 64
	listBytesPerBlock = 16 << 10
)

// An itemMaker makes the items of one page. They all become garbage together, so they share blocks of
// memory.
type itemMaker struct {
	maxValueSize int // see maxListedValueSize

	freeItems []kvdv1.ListResponse_Item
	freeBytes []byte
}

// newItem returns an item that has only a copy of key.
func (m *itemMaker) newItem(key []byte) *kvdv1.ListResponse_Item {
	if len(m.freeItems) == 0 {
		m.freeItems = make([]kvdv1.ListResponse_Item, listItemsPerBlock)
	}
	item := &m.freeItems[0]
	m.freeItems = m.freeItems[1:]
	item.Key = append(m.newBuffer(len(key)), key...)
	return item
}

// newBuffer returns an empty slice with the given capacity. It is never nil.
func (m *itemMaker) newBuffer(capacity int) []byte {
	if len(m.freeBytes) <= capacity {
		m.freeBytes = make([]byte, max(capacity, listBytesPerBlock))
	}
	b := m.freeBytes[:0:capacity]
	m.freeBytes = m.freeBytes[capacity:]
	return b
}

// keyItem describes the cursor's key.
func (m *itemMaker) keyItem(c *cursor) (*kvdv1.ListResponse_Item, error) {
	v, size := c.Stat()
	isManifest := v.Flags&layout.FlagManifest != 0
	if isManifest || (m.maxValueSize > 0 && size <= m.maxValueSize) {
		var err error
		if v.Data, err = c.AppendData(m.newBuffer(size)); err != nil {
			return nil, err
		}
	}
	item := m.newItem(c.Key())
	item.Version = v.Version
	item.ExpiresUnixMs = v.Expiry
	item.ModifiedUnixMs = v.ModTime
	// The attributes and any manifest were validated before they were stored, so decoding cannot fail.
	attributes, _ := layout.DecodeAttributes(v.Attributes)
	item.GatewayEtag = attributes.GatewayETag
	if isManifest {
		manifest, _ := layout.DecodeManifest(v.Data)
		item.Size = uint64(manifest.Size)
		item.Deleted = manifest.IsTombstone()
		item.Etag = cmp.Or(attributes.ETag, manifest.ETag())
	} else {
		item.Size = uint64(size)
		item.Etag = cmp.Or(attributes.ETag, layout.ETag(v.Digest))
		item.Value = v.Data
	}
	if !layout.IsWriteBackKey(item.Key) {
		return item, nil
	}
	record, err := c.replica.Queue(c.namespace).Record(item.Key)
	if err != nil {
		return nil, err
	}
	item.Dirty = record.Dirty
	if record.Version == item.Version {
		item.OriginVersion = []byte(record.OriginVersion)
	}
	item.Foreign = fsm.IsForeign(v)
	return item, nil
}

// prefixItem describes a common prefix, under which the cursor's key lies.
func (m *itemMaker) prefixItem(c *cursor, prefix []byte) (*kvdv1.ListResponse_Item, error) {
	first, err := m.keyItem(c)
	if err != nil {
		return nil, err
	}
	item := m.newItem(prefix)
	item.IsPrefix = true
	if first.GetDeleted() {
		item.Deleted, err = c.onlyTombstones(prefix)
		return item, err
	}
	item.Dirty = first.GetDirty()
	return item, nil
}

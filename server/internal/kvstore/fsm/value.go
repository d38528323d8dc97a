package fsm

import (
	"cmp"
	"maps"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/arena"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// newValue returns what op stores, given the index and time of its log entry.
func newValue(op *kvdv1.PutOp, index uint64, now int64) engine.Value {
	v := engine.Value{
		Data:       op.GetValue(),
		Version:    index,
		Expiry:     op.GetExpiresUnixMs(),
		ModTime:    cmp.Or(op.GetModifiedUnixMs(), now),
		Attributes: op.GetAttributes(),
	}
	if op.GetImmutable() && !op.GetEvictable() {
		v.Flags |= layout.FlagImmutable
	}
	if op.GetEvictable() {
		v.Flags |= layout.FlagEvictable
	}
	if op.GetManifest() {
		v.Flags |= layout.FlagManifest
	} else if !layout.IsChunkKey(op.GetKey()) {
		v.Digest = layout.Digest(v.Data)
	}
	return v
}

// arenaItem returns the form of a value that clients read directly from memory. It has no digest,
// because such a client has the data and can compute one.
func arenaItem(key []byte, v engine.Value) arena.Item {
	return arena.Item{
		Key:        key,
		Value:      v.Data,
		Version:    v.Version,
		Expiry:     v.Expiry,
		Flags:      v.Flags,
		ModTime:    v.ModTime,
		Attributes: v.Attributes,
	}
}

// sameAttributes reports whether two encoded sets of attributes agree in all fields but the entity
// tags, which depend on how the contents were written.
func sameAttributes(a, b []byte) bool {
	x, _ := layout.DecodeAttributes(a) // validated before they were proposed
	y, _ := layout.DecodeAttributes(b)
	return x.ContentType == y.ContentType && maps.Equal(x.Metadata, y.Metadata) && maps.Equal(x.Headers, y.Headers)
}

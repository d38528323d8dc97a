package fsm

import (
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// The uploaded prefix of a log
//
// A large log shares its chunks with its earlier versions, so it can depend on nodes that a job has
// left hours ago. Losing those must not lose bytes that the origin already has. Each change of a log
// therefore records how many bytes it shares with the version before it, its base. If the origin has
// the base, those bytes are the change's uploaded prefix, and the uploader can read them from there.

// setBase sets the base of c, the change of a log whose key is about to store the manifest m.
func setBase(b *engine.Batch, namespace uint32, c *kvdv1.Change, m layout.Manifest) error {
	old, _, _, err := statWithManifest(b, namespace, c.Key)
	if base, ok := manifestOf(old); ok && !base.Cached() {
		c.BaseVersion = old.Version
		c.BaseBytes = sharedPrefix(base, m)
	}
	return err
}

// sharedPrefix returns for how many bytes two values use the same chunks.
func sharedPrefix(a, b layout.Manifest) (shared int64) {
	first := a.Slice(0, a.Size)
	second := b.Slice(0, b.Size)
	for i := range min(len(first), len(second)) {
		if first[i].ID != second[i].ID || first[i].Offset != second[i].Offset {
			break
		}
		shared += min(first[i].Length, second[i].Length)
		if first[i].Length != second[i].Length {
			break
		}
	}
	return shared
}

// UploadedPrefix returns the part of a queued log that the origin is known to have, or nil.
func (q Queue) UploadedPrefix(c *kvdv1.Change) (*kvdv1.UploadedPrefix, error) {
	if c.GetBaseBytes() == 0 {
		return nil, nil
	}
	object, err := q.OriginState(c.Key)
	if err != nil || object.GetIndex() != c.BaseVersion || len(object.GetVersion()) == 0 {
		return nil, err
	}
	return &kvdv1.UploadedPrefix{Object: object, Bytes: c.BaseBytes}, nil
}

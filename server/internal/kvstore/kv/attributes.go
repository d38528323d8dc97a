package kv

import (
	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

type attributesRequest interface {
	GetAttributes() []byte
	GetModifiedUnixMs() int64
}

// checkAttributes validates the modification time and attributes of a write, and returns the
// decoded attributes.
func checkAttributes(req attributesRequest) (layout.Attributes, error) {
	if ms := req.GetModifiedUnixMs(); ms < -layout.MaxModTime || ms > layout.MaxModTime {
		return layout.Attributes{}, rpcerr.Invalid("modification time %d is out of range; it must be in Unix milliseconds",
			ms)
	}
	attributes, err := layout.DecodeAttributes(req.GetAttributes())
	if err != nil {
		return layout.Attributes{}, rpcerr.Invalid("%v", err)
	}
	return attributes, nil
}

// storedAttributes returns the encoded attributes to store for a put. They have the time of the commit if the
// writer has chosen the modification time, and never one that an older client has copied from another value.
func (s *Service) storedAttributes(req attributesRequest, attributes layout.Attributes) []byte {
	var committed int64
	if req.GetModifiedUnixMs() != 0 {
		committed = s.nowMs()
	}
	stored := attributes.WithCommitTime(committed)
	if stored.GatewayETag == attributes.GatewayETag {
		return req.GetAttributes()
	}
	return stored.Encode()
}

// describeInline answers a request with OmitValue set without reading the value's data. The caller
// must have passed the read barrier in the given term. It returns nil for a large value, whose
// manifest (its list of chunks) must be read to describe it.
func (s *Service) describeInline(r *replica.Replica, term uint64, req *kvdv1.GetRequest) (*kvdv1.GetResponse, error) {
	v, size, ok, err := r.Store.Stat(req.GetNamespaceId(), req.GetKey())
	if err != nil {
		return nil, readError(r, err)
	}
	if v.Flags&layout.FlagManifest != 0 {
		return nil, nil
	}
	if err := validateRead(r, term); err != nil {
		return nil, err
	}
	if !ok || s.expired(v.Expiry) {
		return &kvdv1.GetResponse{}, nil
	}
	return &kvdv1.GetResponse{
		Found:          true,
		Version:        v.Version,
		ExpiresUnixMs:  v.Expiry,
		ModifiedUnixMs: v.ModTime,
		Attributes:     v.Attributes,
		Size:           uint64(size),
		Digest:         v.Digest[:],
	}, nil
}

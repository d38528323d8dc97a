package kv

import (
	"context"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
	"github.com/kvd-io/kvd/storage/layout"
)

const (
	// multipartTTL is how long a multipart blob stays open after its last part. It is long
	// because no client renews a multipart blob: each part may come from a different, short-lived
	// process.
	multipartTTL = 7 * 24 * time.Hour
	// multipartsPerPage is the number of blobs that one ListMultiparts request examines.
	multipartsPerPage = 256
)

// CommitPart makes an open blob a part of a multipart blob.
func (s *Service) CommitPart(
	ctx context.Context, p auth.Principal, req *kvdv1.CommitPartRequest,
) (*kvdv1.BlobResponse, error) {
	ns, err := s.checkWritable(ctx, p, req)
	if err != nil {
		return nil, err
	}
	number := req.GetPart().GetNumber()
	m, err := layout.DecodeManifest(req.GetPart().GetManifest())
	switch {
	case err != nil || m.Cached() || m.Evictable():
		return nil, rpcerr.Invalid("part %d has an invalid manifest", number)
	case number < 1 || number > layout.MaxParts:
		return nil, rpcerr.Invalid("part number is %d; it must be 1 to %d", number, layout.MaxParts)
	case m.Size > layout.MaxPartSize:
		return nil, rpcerr.Invalid("part %d has %d bytes; the limit is %d", number, m.Size, int64(layout.MaxPartSize))
	}
	attributes := layout.Attributes{GatewayETag: req.GetPart().GetGatewayEtag()}
	if err := attributes.Validate(); err != nil {
		return nil, rpcerr.Invalid("part %d: %v", number, err)
	}
	if err := s.cfg.Quotas.Check(ns, m.OwnBytes()+int64(len(req.GetPart().GetManifest())), 0); err != nil {
		return nil, err
	}
	if err := s.checkCopies(&kvdv1.PutOp{Key: req.GetKey()}, m); err != nil {
		return nil, err
	}
	op := &kvdv1.BlobOp{
		Action: kvdv1.BlobOp_ACTION_COMMIT_PART, Id: m.ID[:], PartOf: req.GetPartOf(),
		Part: &kvdv1.Part{
			Number:         number,
			Manifest:       req.GetPart().GetManifest(),
			ModifiedUnixMs: s.nowMs(),
			GatewayEtag:    attributes.GatewayETag,
		},
	}
	return s.updateBlob(ctx, p, req, op, multipartTTL)
}

// ListParts returns one page of the parts of a multipart blob. It requires the right to write and
// not to read, because a writer needs the list to complete its blob and the list gives no access
// to the parts' data.
func (s *Service) ListParts(
	ctx context.Context, p auth.Principal, req *kvdv1.ListPartsRequest,
) (resp *kvdv1.ListPartsResponse, err error) {
	release, err := s.admit(p, listMaxBytes)
	if err != nil {
		return nil, err
	}
	defer release()
	if _, err := s.checkKey(ctx, p, meta.RightWrite, req); err != nil {
		return nil, err
	}
	if err := s.checkBlobID(req.GetId()); err != nil {
		return nil, err
	}
	r, err := s.replica(s.ShardOf(req.GetKey()))
	if err != nil {
		return nil, err
	}
	err = readLinearizable(ctx, r, func() (err error) {
		resp, err = r.Parts(req, listMaxBytes)
		return err
	})
	return resp, err
}

// ListMultiparts returns one page of a shard's open multipart blobs. Like List it reveals keys,
// so it requires the right to read.
func (s *Service) ListMultiparts(
	ctx context.Context, p auth.Principal, req *kvdv1.ListMultipartsRequest,
) (resp *kvdv1.ListMultipartsResponse, err error) {
	release, err := s.admit(p, listMaxBytes)
	if err != nil {
		return nil, err
	}
	defer release()
	if _, err := p.AuthorizeID(ctx, s.cfg.Namespaces, meta.RightRead, req.GetNamespaceId()); err != nil {
		return nil, err
	}
	r, err := s.replica(req.GetShard())
	if err != nil {
		return nil, err
	}
	err = readLinearizable(ctx, r, func() (err error) {
		resp, err = r.Multiparts(req, multipartsPerPage)
		return err
	})
	return resp, err
}

// AbortDropped aborts one page of the open multipart blobs of each dropped namespace, in the
// shards that this node leads. Their parts would otherwise use disk space until multipartTTL has
// passed.
func (s *Service) AbortDropped(ctx context.Context, dropped func(namespace uint32) bool) error {
	for _, r := range s.replicas.All() {
		for _, namespace := range r.NamespacesWithPieces() {
			if r.ServedTerm() == 0 || !dropped(namespace) {
				continue
			}
			open, err := r.Multiparts(&kvdv1.ListMultipartsRequest{NamespaceId: namespace}, multipartsPerPage)
			if err != nil {
				return rpcerr.FromEngine(err)
			}
			for _, u := range open.GetBlobs() {
				op := &kvdv1.BlobOp{Action: kvdv1.BlobOp_ACTION_ABORT, Id: u.GetId(), NamespaceId: namespace, Key: u.GetKey()}
				ctx, cancel := context.WithTimeout(ctx, expireTimeout)
				_, err := s.proposeBlob(ctx, r.Number, op, 0)
				cancel()
				if err != nil {
					return err
				}
			}
		}
	}
	return nil
}

package fsm

import (
	"bytes"
	"encoding/binary"
	"fmt"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/engine"
	"github.com/kvd-io/kvd/storage/layout"
)

// Multipart blobs
//
// S3 clients write a value in numbered parts, in any order and through any gateway. A multipart
// blob is a blob (see blobs.go) without chunks of its own. Each part is a separate blob
// for the same key, and so has its record in the same shard. A part never becomes a value:
// commitPart retires it, with a reference from the multipart blob that keeps its chunks.
//
// The client completes the multipart blob by committing a manifest that lists the parts' extents.
// Because all records are in one shard, that entry can check that no part has been replaced in the
// meantime (hasLocalReferences). The cluster has all the state and no client renews it, which suits
// a stateless gateway.

func multipartKey(namespace uint32, id []byte) []byte {
	return append(binary.BigEndian.AppendUint32(nil, namespace), id...)
}

func partKey(id []byte, number uint32) []byte {
	return binary.BigEndian.AppendUint32(bytes.Clone(id), number)
}

func decodePart(value []byte) (*kvdv1.Part, layout.Manifest, error) {
	part := &kvdv1.Part{}
	if err := proto.Unmarshal(value, part); err != nil {
		return nil, layout.Manifest{}, fmt.Errorf("%w: decode part record: %w", engine.ErrCorrupt, err)
	}
	m, err := decodeManifest(part.GetManifest())
	return part, m, err
}

// openMultipart returns the record of an open multipart blob for the given key, or nil.
func openMultipart(r stateReader, id []byte, namespace uint32, key []byte) (*kvdv1.BlobRecord, error) {
	rec, err := loadBlob(r, auxBlob, id)
	if rec.GetMultipart() == nil || !hasKey(rec, namespace, key) {
		return nil, err
	}
	return rec, nil
}

// commitPart makes the open blob op.Id a part of the multipart blob op.PartOf, replacing any
// part with the same number. It also extends the multipart blob's deadline.
func (s *Shard) commitPart(b *engine.Batch, op *kvdv1.BlobOp) (WriteResult, error) {
	parent, err := openMultipart(b, op.GetPartOf(), op.GetNamespaceId(), op.GetKey())
	if parent == nil {
		return blobNotFound, err
	}
	m, err := decodeManifest(op.GetPart().GetManifest())
	if err != nil {
		return WriteResult{}, err
	}
	key := partKey(op.GetPartOf(), op.GetPart().GetNumber())
	value, replaces, err := b.GetAux(auxPart, key)
	if err != nil {
		return WriteResult{}, err
	}
	var oldPart *kvdv1.Part
	var old layout.Manifest
	if replaces {
		if oldPart, old, err = decodePart(value); err != nil {
			return WriteResult{}, err
		}
		if old.ID == m.ID { // this is a retry, and the part is already committed
			return blobApplied, nil
		}
	}
	rec, err := openBlob(b, m.ID[:], op)
	if rec == nil || rec.Multipart != nil {
		return blobClosed, err
	}
	if c, err := coverage(b, m); err != nil || c != Covered {
		return blobIncomplete, err
	}
	if err := s.trimPieces(b, m.ID, m.OwnBytes()); err != nil {
		return WriteResult{}, err
	}
	if replaces {
		if err := s.dropReference(b, old.ID[:], op.GetPartOf()); err != nil {
			return WriteResult{}, err
		}
	}
	rec.State = stateRetired
	rec.OwnBytes = m.OwnBytes()
	if err := s.addReference(b, m.ID[:], rec, op.GetPartOf()); err != nil {
		return WriteResult{}, err
	}
	parent.Size += m.Size - old.Size
	if layout.IsWriteBackKey(op.GetKey()) {
		parent.ReservedBytes += m.OwnBytes() - old.OwnBytes()
	}
	parent.PartManifestBytes += int64(len(op.GetPart().GetManifest()) - len(oldPart.GetManifest()))
	parent.DeadlineUnixMs = max(parent.DeadlineUnixMs, op.GetDeadlineUnixMs())
	if err := s.saveBlob(b, op.GetPartOf(), parent); err != nil {
		return WriteResult{}, err
	}
	return blobApplied, putRecord(b, auxPart, key, op.GetPart())
}

// closeMultipart deletes a blob's list of parts and discards the parts that are not in keep. It
// does nothing unless the blob is an open multipart blob. The caller must save rec.
func (s *Shard) closeMultipart(b *engine.Batch, id []byte, rec *kvdv1.BlobRecord, keep []layout.ValueID) error {
	if rec.Multipart == nil {
		return nil
	}
	rec.Multipart = nil
	kept := map[layout.ValueID]bool{}
	for _, part := range keep {
		kept[part] = true
	}
	err := b.ScanAux(auxPart, id, nil, func(key, value []byte) (bool, error) {
		_, m, err := decodePart(value)
		if err != nil {
			return false, err
		}
		if !kept[m.ID] {
			if err := s.dropReference(b, m.ID[:], id); err != nil {
				return false, err
			}
		}
		return true, b.DeleteAux(auxPart, key)
	})
	if err != nil {
		return err
	}
	return b.DeleteAux(auxMultipart, multipartKey(rec.NamespaceId, id))
}

// Parts returns a page of about maxBytes of the parts of a multipart blob.
func (s *Shard) Parts(req *kvdv1.ListPartsRequest, maxBytes int) (*kvdv1.ListPartsResponse, error) {
	resp := &kvdv1.ListPartsResponse{}
	start := append(partKey(req.GetId(), req.GetAfter()), 0)
	err := s.Store.ScanAux(auxPart, req.GetId(), start, func(_, value []byte) (bool, error) {
		if maxBytes <= 0 {
			resp.More = true
			return false, nil
		}
		maxBytes -= len(value)
		part, _, err := decodePart(value)
		resp.Parts = append(resp.Parts, part)
		return true, err
	})
	if err != nil {
		return nil, err
	}
	// Closing a blob deletes its parts. The blob's record is therefore read after the scan of
	// the parts: if the blob is still open now, the scan was complete.
	rec, err := openMultipart(s.Store, req.GetId(), req.GetNamespaceId(), req.GetKey())
	if rec == nil {
		return &kvdv1.ListPartsResponse{}, err
	}
	resp.Multipart = rec.Multipart
	return resp, nil
}

// Multiparts examines up to limit of a namespace's open multipart blobs, and returns those whose
// keys have the requested prefix.
func (s *Shard) Multiparts(req *kvdv1.ListMultipartsRequest, limit int) (*kvdv1.ListMultipartsResponse, error) {
	resp := &kvdv1.ListMultipartsResponse{}
	prefix := multipartKey(req.GetNamespaceId(), nil)
	start := multipartKey(req.GetNamespaceId(), req.GetStart())
	err := s.Store.ScanAux(auxMultipart, prefix, start, func(key, _ []byte) (bool, error) {
		id := bytes.Clone(key[len(prefix):])
		if limit == 0 {
			resp.Next = id
			return false, nil
		}
		limit--
		rec, err := s.Blob(id)
		if rec.GetMultipart() != nil && bytes.HasPrefix(rec.Key, req.GetPrefix()) {
			resp.Blobs = append(resp.Blobs, &kvdv1.ListMultipartsResponse_Blob{
				Key: rec.Key, Id: id, CreatedUnixMs: rec.Multipart.GetCreatedUnixMs(),
			})
		}
		return true, err
	})
	return resp, err
}

package client

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"maps"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/client/internal/upload"
	"github.com/kvd-io/kvd/storage/layout"
)

// Put stores a value and returns its version. It returns [ErrConflict] if a precondition fails or
// an immutable key has a different value. After [ErrOutcomeUnknown] the write may have been
// applied; after [ErrUnavailable], [ErrExhausted] or [ErrInvalid] it was not.
//
// The value may have any size. To stream it, use [Client.Create].
func (c *Client) Put(ctx context.Context, key, value []byte, opts ...WriteOption) (version uint64, err error) {
	o, err := mergeWriteOptions(opts)
	if err == nil {
		err = c.checkWritable(key)
	}
	if err != nil {
		return 0, fmt.Errorf("put: %w", err)
	}
	if len(value) <= c.inlineLimit() {
		return c.put(ctx, key, value, false, o)
	}
	w := &Writer{c: c, ctx: ctx, key: bytes.Clone(key), opt: o}
	_, _ = w.Write(value) // Close returns any error
	err = w.Close()
	return w.info.Version, err
}

func (c *Client) newPut(key, value []byte, manifest bool, o WriteOption) *kvdv1.PutRequest {
	return &kvdv1.PutRequest{
		NamespaceId: c.cluster.Namespace().ID, Key: c.cluster.StoredKey(key), Value: value, Manifest: manifest,
		Precondition: o.precondition(), TtlMs: uint64((o.ttl + time.Millisecond - 1) / time.Millisecond),
		Attributes: o.attributes().Encode(), ModifiedUnixMs: unixMillis(o.modTime), ExpiresUnixMs: unixMillis(o.expires),
		Log: o.log != nil && *o.log,
	}
}

// put writes either an inline value or, if the manifest parameter is true, the manifest of a large
// value whose chunks have been uploaded.
func (c *Client) put(ctx context.Context, key, value []byte, manifest bool, o WriteOption) (uint64, error) {
	req := c.newPut(key, value, manifest, o)
	if c.WritesBack() && o.sourceKey != nil {
		req.SourceKey = c.cluster.StoredKey(o.sourceKey)
		req.Source = o.source
	}
	var err error
	req.Precondition, err = c.precondition(ctx, key, o)
	if err != nil {
		return 0, fmt.Errorf("put: %w", err)
	}
	resp, err := c.locks.Guard(ctx, o.lockLosses, func(lockedAt uint64) (*kvdv1.WriteResponse, error) {
		req.LockedAt = lockedAt
		return c.writes.Put(ctx, req, o.bulk)
	})
	if err != nil {
		return 0, err
	}
	return c.outcome("put", resp, o)
}

// Delete removes a key and returns the version of the deletion. It returns [ErrNotFound] if the key
// does not exist, and otherwise the same errors as [Client.Put].
func (c *Client) Delete(ctx context.Context, key []byte, opts ...WriteOption) (version uint64, err error) {
	o, err := mergeWriteOptions(opts)
	switch {
	case err != nil:
	case o.ifAbsent:
		err = fmt.Errorf("%w: IfAbsent cannot be used with Delete", ErrInvalid)
	case o.ttl != 0:
		err = fmt.Errorf("%w: TTL cannot be used with Delete", ErrInvalid)
	case o.setsAttributes() || !o.modTime.IsZero():
		err = fmt.Errorf("%w: ContentType, Metadata, Headers and ModTime cannot be used with Delete", ErrInvalid)
	default:
		err = c.checkDeletable(key)
	}
	if err != nil {
		return 0, fmt.Errorf("delete: %w", err)
	}
	req := &kvdv1.DeleteRequest{NamespaceId: c.cluster.Namespace().ID, Key: c.cluster.StoredKey(key)}
	req.Precondition, err = c.withUnwrittenVersion(ctx, key, o.precondition())
	if err != nil {
		return 0, fmt.Errorf("delete: %w", err)
	}
	resp, err := c.locks.Guard(ctx, nil, func(lockedAt uint64) (*kvdv1.WriteResponse, error) {
		req.LockedAt = lockedAt
		return c.writes.Delete(ctx, req)
	})
	if err != nil {
		return 0, err
	}
	return c.outcome("delete", resp, o)
}

func mergeWriteOptions(opts []WriteOption) (WriteOption, error) {
	var o WriteOption
	for _, p := range opts {
		o.ifAbsent = o.ifAbsent || p.ifAbsent
		o.ifVersion = max(o.ifVersion, p.ifVersion)
		o.explicit = o.explicit || p.explicit
		o.log = cmp.Or(p.log, o.log)
		o.bulk = o.bulk || p.bulk
		if p.ttl != 0 {
			o.ttl = p.ttl
		}
		if p.ttl != 0 || !p.expires.IsZero() {
			o.expires = p.expires
		}
		o.ifSourceVersion = max(o.ifSourceVersion, p.ifSourceVersion)
		if p.sourceKey != nil {
			o.sourceKey = p.sourceKey
		}
		o.contentType = cmp.Or(p.contentType, o.contentType)
		if p.metadata != nil {
			o.metadata = maps.Clone(p.metadata) // a Writer uses it after the call has returned
		}
		if p.headers != nil {
			o.headers = maps.Clone(p.headers)
		}
		if !p.modTime.IsZero() {
			o.modTime = p.modTime
		}
	}
	switch {
	case o.ifAbsent && o.ifVersion != 0:
		return o, fmt.Errorf("%w: IfAbsent and IfVersion are mutually exclusive", ErrInvalid)
	case o.ifSourceVersion != 0:
		return o, fmt.Errorf("%w: IfSourceVersion can be used only with Copy and Rename", ErrInvalid)
	case o.ttl < 0:
		return o, fmt.Errorf("%w: TTL %v must not be negative", ErrInvalid, o.ttl)
	}
	return o, o.checkAttributes()
}

func (o WriteOption) precondition() *kvdv1.Precondition {
	if !o.ifAbsent && o.ifVersion == 0 {
		return nil
	}
	return &kvdv1.Precondition{IfAbsent: o.ifAbsent, IfVersion: o.ifVersion, ClusterOnly: !o.explicit}
}

// inlineLimit returns the size in bytes of the largest value that is not split into chunks.
func (c *Client) inlineLimit() int {
	return cmp.Or(c.cluster.Namespace().MaxValue, layout.ChunkSize)
}

// outcome converts the leader's response to a write into the write's version or error.
func (c *Client) outcome(op string, resp *kvdv1.WriteResponse, o WriteOption) (uint64, error) {
	switch resp.GetOutcome() {
	case kvdv1.WriteOutcome_WRITE_OUTCOME_APPLIED:
		return resp.GetVersion(), nil
	case kvdv1.WriteOutcome_WRITE_OUTCOME_CONFLICT:
		return 0, fmt.Errorf("%s: %w", op, &ConflictError{
			Current: resp.GetVersion(), Immutable: c.cluster.Namespace().Immutable && o.precondition() == nil,
		})
	case kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_FOUND:
		return 0, fmt.Errorf("%s: %w", op, ErrNotFound)
	case kvdv1.WriteOutcome_WRITE_OUTCOME_UPLOAD_CLOSED:
		return 0, fmt.Errorf("%s: %w", op, upload.ErrExpired)
	case kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_SHARED:
		if o.source != nil {
			return 0, fmt.Errorf("%s: %w: the source was replaced", op, ErrChanged)
		}
		return 0, fmt.Errorf("%s: %w: it was replaced while the upload was being completed", op, upload.ErrInvalidPart)
	default:
		return 0, fmt.Errorf("%s: %w: unrecognized write outcome %v", op, ErrIncompatible, resp.GetOutcome())
	}
}

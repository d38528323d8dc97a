package object

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/blob"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/storage/layout"
)

// A clusterDraft keeps a small value in memory, to be stored in its key's record. It passes a large one to package
// blob, which decides where and how chunks are stored, and then commits their manifest.
type clusterDraft struct {
	ns  *Namespace
	ctx context.Context
	put *put
	// These are set if the draft is a part. Only the GatewayETag of put applies to a part.
	multipart *blob.Multipart
	part      int

	// The value shares its first baseBytes with the one that it replaces, which has baseETag.
	baseBytes int64
	baseETag  string

	inline []byte       // buffers the value until it is large enough to need chunks
	blob   *blob.Writer // nil until the value is large enough to need chunks
}

func (d *clusterDraft) Write(p []byte) (int, error) {
	if d.blob == nil && len(d.inline)+len(p) <= d.ns.inlineLimit() {
		if len(p) > cap(d.inline)-len(d.inline) { // append alone would allocate five times the final size
			d.inline = slices.Grow(d.inline, max(len(p), len(d.inline)))
		}
		d.inline = append(d.inline, p...)
		return len(p), nil
	}
	if err := d.prepare(int64(len(p))); err != nil {
		return 0, err
	}
	return d.blob.Write(p)
}

// prepare makes the draft ready to add n bytes to its blob. If there is no blob yet, it starts
// one and moves the buffered bytes into it.
func (d *clusterDraft) prepare(n int64) error {
	if d.multipart != nil && n > layout.MaxPartSize-d.blob.Size() {
		return fmt.Errorf("put part %d: %w: a part can have at most %d GiB; use more parts",
			d.part, kvd.ErrValueTooLarge, layout.MaxPartSize>>30)
	}
	if d.blob != nil {
		return nil
	}
	condition, err := d.ns.putCondition(d.ctx, d.put)
	if err != nil {
		return fmt.Errorf("put: %w", err)
	}
	d.blob, err = d.ns.layers.Blobs.Begin(d.ctx, d.ns.layers.Cluster.Namespace().StoredKey(d.put.key), condition)
	if errors.Is(err, kvd.ErrConflict) {
		return fmt.Errorf("put: %w", err)
	}
	if err != nil {
		return err
	}
	_, err = d.blob.Write(d.inline)
	d.inline = nil
	return err
}

func (d *clusterDraft) size() int64 {
	if d.blob != nil {
		return d.blob.Size()
	}
	return int64(len(d.inline))
}

func (d *clusterDraft) share(r *Reader, off, n int64) (bool, error) {
	m := r.manifest()
	if m == nil || n == 0 || r.ns.space() != d.ns.space() {
		return false, nil
	}
	if err := d.prepare(n); err != nil {
		return false, err
	}
	if d.size() == 0 && off == 0 && d.put.IfVersion != 0 && bytes.Equal(r.object.Key, d.put.key) {
		d.baseBytes = n
		d.baseETag = r.info.ETag
	}
	return true, d.blob.Share(*m, off, n)
}

func (d *clusterDraft) rewind() (*Reader, error) {
	if d.multipart != nil {
		return nil, fmt.Errorf("%w: cannot rewind a part; write it again", kvd.ErrInvalid)
	}
	o := Object{Key: d.put.key}
	d.baseBytes = 0
	o.Data = d.inline
	d.inline = nil
	if d.blob != nil && d.blob.Size() > 0 {
		m, err := d.blob.Rewind()
		if err != nil {
			return nil, err
		}
		o.Manifest = &m
	}
	return d.ns.newReader(d.ctx, o, Info{Size: o.Size()}), nil
}

func (d *clusterDraft) commit() (Info, error) {
	info, err := d.send()
	if err != nil {
		return Info{}, err
	}
	if d.blob != nil {
		d.blob.Close()
	}
	d.inline = nil
	info.Dirty = d.ns.hasQueue()
	return info, nil
}

// send waits until all chunks are stored, and then writes the record of the key or part.
func (d *clusterDraft) send() (info Info, err error) {
	if d.blob == nil {
		digest := layout.Digest(d.inline)
		info = Info{Size: int64(len(d.inline)), Digest: digest, ETag: layout.ETag(digest)}
		info.Version, err = d.ns.commit(d.ctx, d.put, d.inline, nil)
		return info, err
	}
	m, err := d.blob.Finish()
	if err != nil {
		return Info{}, err
	}
	info = Info{Size: m.Size, Digest: m.Digest, ETag: m.ETag()}
	if d.multipart != nil {
		return info, d.multipart.CommitPart(d.ctx, d.part, m, d.put.Attributes.GatewayETag)
	}
	info.Version, err = d.ns.commit(d.ctx, d.put, nil, &m)
	if d.baseBytes > 0 && errors.Is(err, kvd.ErrValueLost) && !errors.Is(err, kvd.ErrOutcomeUnknown) {
		return d.commitUnshared(m)
	}
	return info, err
}

// commitUnshared recovers from a refused append. The new value m refers to the chunks of the key's
// current value for its first d.baseBytes, and the cluster has lost some of those chunks. If the
// current value has been uploaded, its bytes can still be read from the origin. commitUnshared
// reads them, and writes the whole new value again without sharing any chunks.
func (d *clusterDraft) commitUnshared(m layout.Manifest) (Info, error) {
	unshared := &clusterDraft{ns: d.ns, ctx: d.ctx, put: d.put}
	full := &Writer{draft: unshared}
	defer full.Abort()
	if err := unshared.prepare(m.Size); err != nil {
		return Info{}, err
	}
	base, err := d.ns.Open(d.ctx, d.put.key, read.Linearizable)
	if err != nil {
		return Info{}, err
	}
	defer base.Close()
	if base.info.ETag != d.baseETag {
		return Info{}, &kvd.ConflictError{Current: base.info.Version}
	}
	uncommitted := Object{Key: d.put.key}
	uncommitted.Manifest = &m
	written := d.ns.newReader(d.ctx, uncommitted, Info{Size: m.Size})
	defer written.Close()
	// Close returns the errors of both calls.
	_ = full.moveRange(base, 0, d.baseBytes)
	_ = full.moveRange(written, d.baseBytes, m.Size-d.baseBytes)
	err = full.Close()
	return full.info, err
}

func (d *clusterDraft) abort() {
	d.inline = nil
	if d.blob != nil {
		d.blob.Abort()
	}
}

package client

import (
	"bytes"
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/client/internal/upload"
	"github.com/kvd-io/kvd/storage/layout"
)

// Limits on multipart uploads. They are the same as in S3, but there is no minimum size.
const (
	MaxParts    = layout.MaxParts    // parts are numbered from 1 to MaxParts
	MaxPartSize = layout.MaxPartSize // in bytes
)

// Multipart is a value that is written in parts, in any order and by any number of clients that may
// write to the namespace. The key is unchanged until [Multipart.Complete].
//
// The cluster has all of the upload's state, so a Multipart is only a name and is safe for
// concurrent use. Its methods return [ErrNoSuchUpload] once the upload has ended. An upload that
// gets no new part for seven days is aborted. Until then its parts count against the storage quota.
type Multipart struct {
	c      *Client
	key    []byte
	upload upload.Multipart
	err    error // set if the name is malformed
}

// Part describes one part of a multipart upload.
type Part struct {
	Number  int
	Size    int64     // in bytes
	ETag    string    // see Info.ETag
	ModTime time.Time // set only by Multipart.Parts
}

// MultipartInfo describes an open multipart upload.
type MultipartInfo struct {
	Key     []byte
	ID      string
	Created time.Time
}

// CreateMultipart starts a multipart upload for key. It accepts the options [ContentType] and
// [Metadata]; pass any others to [Multipart.Complete].
func (c *Client) CreateMultipart(ctx context.Context, key []byte, opts ...WriteOption) (*Multipart, error) {
	o, err := mergeWriteOptions(opts)
	err = cmp.Or(err, c.checkWritable(key))
	if err == nil && (o.precondition() != nil || o.ttl != 0 || !o.modTime.IsZero()) {
		err = fmt.Errorf("%w: conditions, TTL and ModTime apply when the upload completes; pass them to Complete", ErrInvalid)
	}
	m := c.newMultipart(key)
	if err == nil {
		err = m.upload.Create(ctx, o.attributes().Encode())
	}
	if err != nil {
		return nil, fmt.Errorf("create multipart upload: %w", err)
	}
	return m, nil
}

// Multipart returns the upload for key that has the given [Multipart.ID]. It sends no request.
func (c *Client) Multipart(key []byte, id string) *Multipart {
	m := c.newMultipart(key)
	m.err = c.checkWritable(key)
	if m.err != nil {
		return m
	}
	raw, err := hex.DecodeString(id)
	copy(m.upload.ID[:], raw)
	if err != nil || len(raw) != len(m.upload.ID) || m.upload.ID.Shard() != c.ShardOf(key) {
		m.err = ErrNoSuchUpload
	}
	return m
}

func (c *Client) newMultipart(key []byte) *Multipart {
	key = bytes.Clone(key)
	return &Multipart{c: c, key: key, upload: upload.Multipart{
		Cluster: c.uploads(), Namespace: c.cluster.Namespace().ID, Key: c.cluster.StoredKey(key),
	}}
}

// ListMultiparts returns the open multipart uploads whose keys start with prefix, in order of key
// and then age. It asks every shard.
func (c *Client) ListMultiparts(ctx context.Context, prefix []byte) ([]MultipartInfo, error) {
	ns := c.cluster.Namespace()
	uploads, err := upload.ListMultiparts(ctx, c.uploads(), ns.ID, ns.Shards, c.cluster.StoredKey(prefix))
	if err != nil {
		return nil, fmt.Errorf("list multipart uploads: %w", err)
	}
	infos := make([]MultipartInfo, len(uploads))
	for i, u := range uploads {
		infos[i] = MultipartInfo{Key: u.GetKey(), ID: hex.EncodeToString(u.GetId()), Created: time.UnixMilli(u.GetCreatedUnixMs())}
		if c.WritesBack() {
			infos[i].Key = layout.WrittenName(u.GetKey())
		}
	}
	return infos, nil
}

// ID returns the string by which other clients can name the upload. See [Client.Multipart].
func (m *Multipart) ID() string { return hex.EncodeToString(m.upload.ID[:]) }

// CreatePart returns a Writer for the part with the given number. Close commits the part and
// replaces any other with that number. [Writer.CopyRange] fills a part from an existing value. The
// Writer fails with [ErrPartTooLarge] beyond [MaxPartSize].
func (m *Multipart) CreatePart(ctx context.Context, number int) (*Writer, error) {
	err := m.err
	if err == nil && (number < 1 || number > MaxParts) {
		err = fmt.Errorf("%w: its number must be 1 to %d", ErrInvalidPart, MaxParts)
	}
	w := &Writer{c: m.c, ctx: ctx, multipart: &m.upload, part: number}
	if err == nil {
		w.upload, err = m.upload.BeginPart(ctx, m.c.inlineLimit())
	}
	if err != nil {
		return nil, fmt.Errorf("put part %d: %w", number, err)
	}
	return w, nil
}

// PutPart is like [Multipart.CreatePart] for data that is in memory.
func (m *Multipart) PutPart(ctx context.Context, number int, data []byte) (Part, error) {
	w, err := m.CreatePart(ctx, number)
	if err != nil {
		return Part{}, err
	}
	_, _ = w.Write(data) // Close returns any error
	if err := w.Close(); err != nil {
		return Part{}, err
	}
	return Part{Number: number, Size: w.Info().Size, ETag: w.Info().ETag}, nil
}

// Parts returns the committed parts in order of their numbers.
func (m *Multipart) Parts(ctx context.Context) ([]Part, error) {
	if m.err != nil {
		return nil, fmt.Errorf("list parts: %w", m.err)
	}
	stored, _, err := m.upload.Parts(ctx)
	if err != nil {
		return nil, fmt.Errorf("list parts: %w", err)
	}
	parts := make([]Part, len(stored))
	for i, p := range stored {
		parts[i] = Part{Number: p.Number, Size: p.Manifest.Size, ETag: p.Manifest.ETag(), ModTime: time.UnixMilli(p.ModTime)}
	}
	return parts, nil
}

// Complete atomically stores the concatenation of the given parts, in the given order, and discards
// all other parts. It moves no bytes. It describes the value as [Writer.Info] does, and can be
// repeated for as long as the key has that value.
//
// Each part needs a Number; its ETag and Size are checked unless they are zero. A part that is
// missing, listed twice or different gives [ErrInvalidPart]. After that error or [ErrConflict], the
// upload is still open and has all its parts.
func (m *Multipart) Complete(ctx context.Context, parts []Part, opts ...WriteOption) (Info, error) {
	info, err := m.complete(ctx, parts, opts)
	if m.err == nil && errors.Is(err, ErrNoSuchUpload) {
		info, err = m.completed(ctx)
	}
	if err != nil {
		return Info{}, fmt.Errorf("complete multipart upload: %w", err)
	}
	return info, nil
}

func (m *Multipart) complete(ctx context.Context, parts []Part, opts []WriteOption) (Info, error) {
	if m.err != nil {
		return Info{}, m.err
	}
	selected := make([]upload.Selection, len(parts))
	for i, p := range parts {
		selected[i] = upload.Selection{Number: p.Number, ETag: p.ETag, Size: p.Size}
	}
	manifest, encoded, err := m.upload.Assemble(ctx, selected)
	if err != nil {
		return Info{}, err
	}
	attributes, _ := layout.DecodeAttributes(encoded) // validated before they were stored
	created := WriteOption{contentType: attributes.ContentType, metadata: attributes.Metadata, headers: attributes.Headers}
	o, err := mergeWriteOptions(append([]WriteOption{created}, opts...))
	if err != nil {
		return Info{}, err
	}
	version, err := m.c.put(ctx, m.key, manifest.Encode(), true, o)
	if errors.Is(err, upload.ErrExpired) {
		return Info{}, ErrNoSuchUpload
	}
	return Info{Size: manifest.Size, Version: version, ETag: manifest.ETag(), Digest: manifest.Digest, Dirty: m.c.WritesBack()}, err
}

// completed describes the key's value if this upload wrote it, and returns ErrNoSuchUpload if not.
func (m *Multipart) completed(ctx context.Context) (Info, error) {
	r, err := m.c.Open(ctx, m.key, WithConsistency(Linearizable))
	if errors.Is(err, ErrNotFound) || errors.Is(err, ErrDenied) {
		return Info{}, ErrNoSuchUpload
	}
	if err != nil {
		return Info{}, err
	}
	defer func() { _ = r.Close() }()
	if manifest := r.manifest(); manifest == nil || manifest.ID != m.upload.ID {
		return Info{}, ErrNoSuchUpload
	}
	return r.Info(), nil
}

// Abort discards the upload and its parts. It does not undo a Complete that runs at the same time.
func (m *Multipart) Abort(ctx context.Context) error {
	err := m.err
	if err == nil {
		err = m.upload.Abort(ctx)
	}
	if err != nil {
		return fmt.Errorf("abort multipart upload: %w", err)
	}
	return nil
}

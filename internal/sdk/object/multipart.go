package object

import (
	"bytes"
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/internal/sdk/upload"
	"github.com/kvd-io/kvd/storage/layout"
)

// A Multipart names a multipart upload. It is safe for concurrent use.
type Multipart struct {
	ns     *Namespace
	key    []byte
	upload upload.Multipart
	err    error // set if the name is malformed
}

// CreateMultipart starts a multipart upload for key. opts may set only attributes.
func (ns *Namespace) CreateMultipart(ctx context.Context, key []byte, opts WriteOptions) (*Multipart, error) {
	err := cmp.Or(opts.check(), ns.checkMultipart(key))
	if err == nil && (opts.conditional() || opts.TTL != 0 || !opts.ModTime.IsZero()) {
		err = fmt.Errorf("%w: conditions, TTL and ModTime apply when the upload completes; pass them to Complete",
			kvd.ErrInvalid)
	}
	m := ns.newMultipart(key)
	if err == nil {
		err = m.upload.Create(ctx, opts.Attributes.Encode())
	}
	if err != nil {
		return nil, fmt.Errorf("create multipart upload: %w", err)
	}
	return m, nil
}

// Multipart returns the upload for key that has the given ID. It sends no request.
func (ns *Namespace) Multipart(key []byte, id string) *Multipart {
	m := ns.newMultipart(key)
	m.err = ns.checkMultipart(key)
	if m.err != nil {
		return m
	}
	raw, err := hex.DecodeString(id)
	copy(m.upload.ID[:], raw)
	_, shard := ns.Info().HashKey(m.upload.Key)
	if err != nil || len(raw) != len(m.upload.ID) || m.upload.ID.Shard() != shard.ID {
		m.err = kvd.ErrNoSuchUpload
	}
	return m
}

func (ns *Namespace) checkMultipart(key []byte) error {
	if ns.direct != nil {
		return ErrNeedsCluster
	}
	return ns.CheckPut(key)
}

func (ns *Namespace) newMultipart(key []byte) *Multipart {
	key = bytes.Clone(key)
	stored := upload.Multipart{Uploader: ns.layers.Uploads, Key: ns.Info().StoredKey(key)}
	return &Multipart{ns: ns, key: key, upload: stored}
}

// ListMultiparts returns the open multipart uploads whose keys start with prefix.
func (ns *Namespace) ListMultiparts(ctx context.Context, prefix []byte) ([]kvd.MultipartInfo, error) {
	if ns.direct != nil {
		return nil, fmt.Errorf("list multipart uploads: %w", ErrNeedsCluster)
	}
	cluster := ns.layers.Cluster
	uploads, err := ns.layers.Uploads.ListMultiparts(ctx, cluster.Namespace().Shards,
		cluster.Namespace().StoredKey(prefix))
	if err != nil {
		return nil, fmt.Errorf("list multipart uploads: %w", err)
	}
	infos := make([]kvd.MultipartInfo, len(uploads))
	for i, u := range uploads {
		infos[i] = kvd.MultipartInfo{
			Key:     u.GetKey(),
			ID:      hex.EncodeToString(u.GetId()),
			Created: time.UnixMilli(u.GetCreatedUnixMs()),
		}
		if cluster.Namespace().WritesBack {
			infos[i].Key = layout.WriteBackName(u.GetKey())
		}
	}
	return infos, nil
}

// ID returns the string by which other clients can name the upload.
func (m *Multipart) ID() string { return hex.EncodeToString(m.upload.ID[:]) }

// CreatePart returns a Writer for the part with the given number.
func (m *Multipart) CreatePart(ctx context.Context, number int) (*Writer, error) {
	err := m.err
	if err == nil && (number < 1 || number > layout.MaxParts) {
		err = fmt.Errorf("%w: its number must be 1 to %d", kvd.ErrInvalidPart, layout.MaxParts)
	}
	part := &clusterDraft{ns: m.ns, ctx: ctx, put: &put{}, multipart: &m.upload, part: number}
	if err == nil {
		part.upload, err = m.upload.BeginPart(ctx)
	}
	if err != nil {
		return nil, fmt.Errorf("put part %d: %w", number, err)
	}
	return &Writer{draft: part}, nil
}

// Parts returns the committed parts in order of their numbers.
func (m *Multipart) Parts(ctx context.Context) ([]kvd.Part, error) {
	if m.err != nil {
		return nil, fmt.Errorf("list parts: %w", m.err)
	}
	stored, _, err := m.upload.Parts(ctx)
	if err != nil {
		return nil, fmt.Errorf("list parts: %w", err)
	}
	parts := make([]kvd.Part, len(stored))
	for i, p := range stored {
		parts[i] = kvd.Part{
			Number:  p.Number,
			Size:    p.Manifest.Size,
			ETag:    p.Manifest.ETag(),
			ModTime: time.UnixMilli(p.ModTime),
		}
	}
	return parts, nil
}

// Complete stores the concatenation of the given parts. It can be repeated while the key has that value.
func (m *Multipart) Complete(ctx context.Context, parts []kvd.Part, opts WriteOptions) (Info, error) {
	info, err := m.complete(ctx, parts, opts)
	if m.err == nil && errors.Is(err, kvd.ErrNoSuchUpload) {
		info, err = m.completed(ctx)
	}
	if err != nil {
		return Info{}, fmt.Errorf("complete multipart upload: %w", err)
	}
	return info, nil
}

func (m *Multipart) complete(ctx context.Context, parts []kvd.Part, opts WriteOptions) (Info, error) {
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
	opts.inherit(attributes)
	if err := opts.check(); err != nil {
		return Info{}, err
	}
	info := Info{Size: manifest.Size, ETag: manifest.ETag(), Digest: manifest.Digest, Dirty: m.ns.WritesBack()}
	info.Version, err = m.ns.commit(ctx, &put{key: m.key, WriteOptions: opts}, nil, &manifest)
	if errors.Is(err, upload.ErrExpired) {
		return Info{}, kvd.ErrNoSuchUpload
	}
	return info, err
}

// completed describes the key's value if this upload wrote it, and returns kvd.ErrNoSuchUpload if not.
func (m *Multipart) completed(ctx context.Context) (Info, error) {
	r, err := m.ns.Open(ctx, m.key, read.Linearizable)
	if errors.Is(err, kvd.ErrNotFound) || errors.Is(err, kvd.ErrDenied) {
		return Info{}, kvd.ErrNoSuchUpload
	}
	if err != nil {
		return Info{}, err
	}
	defer r.Close()
	if manifest := r.manifest(); manifest == nil || manifest.ID != m.upload.ID {
		return Info{}, kvd.ErrNoSuchUpload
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

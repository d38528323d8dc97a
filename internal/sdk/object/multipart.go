package object

import (
	"bytes"
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/blob"
	"github.com/kvd-io/kvd/internal/sdk/read"
	"github.com/kvd-io/kvd/storage/layout"
)

// A Multipart names a multipart blob. It is safe for concurrent use.
type Multipart struct {
	ns   *Namespace
	key  []byte
	blob blob.Multipart
	err  error // set if the name is malformed
}

// CreateMultipart starts a multipart blob for key. opts may set only attributes.
func (ns *Namespace) CreateMultipart(ctx context.Context, key []byte, opts WriteOptions) (*Multipart, error) {
	err := cmp.Or(opts.check(), ns.checkMultipart(key))
	if err == nil && (opts.conditional() || opts.TTL != 0 || !opts.ModTime.IsZero()) {
		err = fmt.Errorf("%w: conditions, TTL and ModTime apply when the blob completes; pass them to Complete",
			kvd.ErrInvalid)
	}
	m := ns.newMultipart(key)
	if err == nil {
		err = m.blob.Create(ctx, opts.Attributes.Encode())
	}
	if err != nil {
		return nil, fmt.Errorf("create multipart blob: %w", err)
	}
	return m, nil
}

// Multipart returns the blob for key that has the given ID. It sends no request.
func (ns *Namespace) Multipart(key []byte, id string) *Multipart {
	m := ns.newMultipart(key)
	m.err = ns.checkMultipart(key)
	if m.err != nil {
		return m
	}
	raw, err := hex.DecodeString(id)
	copy(m.blob.ID[:], raw)
	_, shard := ns.Info().HashKey(m.blob.Key)
	if err != nil || len(raw) != len(m.blob.ID) || m.blob.ID.Shard() != shard.ID {
		m.err = kvd.ErrNoSuchMultipart
	}
	return m
}

func (ns *Namespace) checkMultipart(key []byte) error {
	if err := ns.destination.requireCluster(); err != nil {
		return err
	}
	return ns.CheckPut(key)
}

func (ns *Namespace) newMultipart(key []byte) *Multipart {
	key = bytes.Clone(key)
	stored := blob.Multipart{Client: ns.layers.Blobs, Key: ns.Info().StoredKey(key)}
	return &Multipart{ns: ns, key: key, blob: stored}
}

// ListMultiparts returns the open multipart blobs whose keys start with prefix.
func (ns *Namespace) ListMultiparts(ctx context.Context, prefix []byte) ([]kvd.MultipartInfo, error) {
	if err := ns.destination.requireCluster(); err != nil {
		return nil, fmt.Errorf("list multipart blobs: %w", err)
	}
	cluster := ns.layers.Cluster
	blobs, err := ns.layers.Blobs.ListMultiparts(ctx, cluster.Namespace().Shards,
		cluster.Namespace().StoredKey(prefix))
	if err != nil {
		return nil, fmt.Errorf("list multipart blobs: %w", err)
	}
	infos := make([]kvd.MultipartInfo, len(blobs))
	for i, u := range blobs {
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

// ID returns the string by which other clients can name the blob.
func (m *Multipart) ID() string { return hex.EncodeToString(m.blob.ID[:]) }

// CreatePart returns a Writer for the part with the given number.
func (m *Multipart) CreatePart(ctx context.Context, number int) (*Writer, error) {
	err := m.err
	if err == nil && (number < 1 || number > layout.MaxParts) {
		err = fmt.Errorf("%w: its number must be 1 to %d", kvd.ErrInvalidPart, layout.MaxParts)
	}
	w := &Writer{}
	part := &clusterDraft{ns: m.ns, ctx: ctx, put: &w.put, multipart: &m.blob, part: number}
	if err == nil {
		part.blob, err = m.blob.BeginPart(ctx)
	}
	if err != nil {
		return nil, fmt.Errorf("put part %d: %w", number, err)
	}
	w.draft = part
	return w, nil
}

// Parts returns the committed parts in order of their numbers.
func (m *Multipart) Parts(ctx context.Context) ([]kvd.Part, error) {
	if m.err != nil {
		return nil, fmt.Errorf("list parts: %w", m.err)
	}
	stored, _, err := m.blob.Parts(ctx)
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

			GatewayETag: p.GatewayETag,
		}
	}
	return parts, nil
}

// Complete stores the concatenation of the given parts. It can be repeated while the key has that value.
func (m *Multipart) Complete(ctx context.Context, parts []kvd.Part, opts WriteOptions) (Info, error) {
	info, err := m.complete(ctx, parts, opts)
	if m.err == nil && errors.Is(err, kvd.ErrNoSuchMultipart) {
		info, err = m.completed(ctx)
	}
	if err != nil {
		return Info{}, fmt.Errorf("complete multipart blob: %w", err)
	}
	return info, nil
}

func (m *Multipart) complete(ctx context.Context, parts []kvd.Part, opts WriteOptions) (Info, error) {
	if m.err != nil {
		return Info{}, m.err
	}
	selected := make([]blob.Selection, len(parts))
	for i, p := range parts {
		selected[i] = blob.Selection{Number: p.Number, ETag: p.ETag, Size: p.Size}
	}
	manifest, encoded, err := m.blob.Assemble(ctx, selected)
	if err != nil {
		return Info{}, err
	}
	attributes, _ := layout.DecodeAttributes(encoded) // validated before they were stored
	opts.inherit(attributes)
	if err := opts.check(); err != nil {
		return Info{}, err
	}
	info := Info{Size: manifest.Size, ETag: manifest.ETag(), Digest: manifest.Digest, Dirty: m.ns.WritesBack()}
	info.GatewayETag = opts.Attributes.GatewayETag
	info.Version, err = m.ns.commit(ctx, &put{key: m.key, WriteOptions: opts}, nil, &manifest)
	if errors.Is(err, blob.ErrExpired) {
		return Info{}, kvd.ErrNoSuchMultipart
	}
	return info, err
}

// completed describes the key's value if this blob wrote it, and returns kvd.ErrNoSuchMultipart if not.
func (m *Multipart) completed(ctx context.Context) (Info, error) {
	r, err := m.ns.Open(ctx, m.key, read.Linearizable)
	if errors.Is(err, kvd.ErrNotFound) || errors.Is(err, kvd.ErrDenied) {
		return Info{}, kvd.ErrNoSuchMultipart
	}
	if err != nil {
		return Info{}, err
	}
	defer r.Close()
	if manifest := r.manifest(); manifest == nil || manifest.ID != m.blob.ID {
		return Info{}, kvd.ErrNoSuchMultipart
	}
	return r.Info(), nil
}

// Abort discards the blob and its parts. It does not undo a Complete that runs at the same time.
func (m *Multipart) Abort(ctx context.Context) error {
	err := m.err
	if err == nil {
		err = m.blob.Abort(ctx)
	}
	if err != nil {
		return fmt.Errorf("abort multipart blob: %w", err)
	}
	return nil
}

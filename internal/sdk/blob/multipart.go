package blob

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"

	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/storage/layout"
)

// Multipart names a multipart blob. All of its state is in the cluster.
type Multipart struct {
	Client *Client
	Key    []byte
	ID     layout.ValueID
}

// Part is a committed part.
type Part struct {
	Number   int
	Manifest layout.Manifest
	ModTime  int64 // Unix milliseconds
	// GatewayETag is as in layout.Attributes.
	GatewayETag string
}

// Selection names a part to include in a value. A zero ETag or Size matches any. The ETag may be the
// part's GatewayETag.
type Selection struct {
	Number int
	ETag   string
	Size   int64
}

// Create starts the blob and sets m.ID. The encoded attributes are stored for Assemble.
func (m *Multipart) Create(ctx context.Context, attributes []byte) error {
	resp, err := m.Client.begin(ctx, &kvdv1.BeginBlobRequest{
		NamespaceId: m.Client.Namespace, Key: m.Key, Multipart: &kvdv1.Multipart{Attributes: attributes},
	})
	copy(m.ID[:], resp.GetId())
	return err
}

// BeginPart is like Begin for a part. The caller commits the part with CommitPart.
func (m *Multipart) BeginPart(ctx context.Context) (*Writer, error) {
	req := &kvdv1.BeginBlobRequest{NamespaceId: m.Client.Namespace, Key: m.Key, PartOf: m.ID[:]}
	return m.Client.open(ctx, req)
}

// CommitPart adds a finished blob as the part with the given number.
func (m *Multipart) CommitPart(ctx context.Context, number int, part layout.Manifest, gatewayETag string) error {
	resp, err := call(ctx, m.Client, m.shard(), kvdv1.BlobsClient.CommitPart, &kvdv1.CommitPartRequest{
		NamespaceId: m.Client.Namespace, Key: m.Key, PartOf: m.ID[:],
		Part: &kvdv1.Part{Number: uint32(number), Manifest: part.Encode(), GatewayEtag: gatewayETag},
	})
	switch resp.GetOutcome() {
	case kvdv1.WriteOutcome_WRITE_OUTCOME_NOT_FOUND:
		return kvd.ErrNoSuchMultipart
	case kvdv1.WriteOutcome_WRITE_OUTCOME_BLOB_CLOSED:
		return ErrExpired
	case kvdv1.WriteOutcome_WRITE_OUTCOME_INCOMPLETE:
		return ErrIncomplete
	}
	return err
}

func (m *Multipart) shard() uint32 { return m.Client.ShardOf(m.Key) }

// Parts returns the committed parts in order of their numbers, and the attributes given to Create.
func (m *Multipart) Parts(ctx context.Context) (parts []Part, attributes []byte, err error) {
	var after uint32
	for {
		req := &kvdv1.ListPartsRequest{NamespaceId: m.Client.Namespace, Key: m.Key, Id: m.ID[:], After: after}
		resp, err := call(ctx, m.Client, m.shard(), kvdv1.BlobsClient.ListParts, req)
		if err != nil {
			return nil, nil, err
		}
		if resp.GetMultipart() == nil {
			return nil, nil, kvd.ErrNoSuchMultipart
		}
		for _, p := range resp.GetParts() {
			manifest, err := layout.DecodeManifest(p.GetManifest())
			if err != nil {
				return nil, nil, fmt.Errorf("%w: part %d: %w", kvd.ErrIncompatible, p.GetNumber(), err)
			}
			parts = append(parts, Part{
				Number:      int(p.GetNumber()),
				Manifest:    manifest,
				ModTime:     p.GetModifiedUnixMs(),
				GatewayETag: p.GetGatewayEtag(),
			})
			after = p.GetNumber()
		}
		if !resp.GetMore() {
			return parts, resp.GetMultipart().GetAttributes(), nil
		}
	}
}

// Assemble returns the manifest that concatenates the selected parts, and the attributes given to
// Create. Committing the manifest completes the blob.
func (m *Multipart) Assemble(
	ctx context.Context, selected []Selection,
) (_ layout.Manifest, attributes []byte, _ error) {
	parts, attributes, err := m.Parts(ctx)
	if err != nil {
		return layout.Manifest{}, nil, err
	}
	manifest, err := assemble(m.ID, parts, selected)
	return manifest, attributes, err
}

func assemble(id layout.ValueID, parts []Part, selected []Selection) (layout.Manifest, error) {
	if len(selected) == 0 {
		return layout.Manifest{}, fmt.Errorf("%w: the list of parts is empty", kvd.ErrInvalidPart)
	}
	var extents []layout.Extent
	var largest layout.Manifest
	used := make([]bool, len(parts))
	for _, want := range selected {
		i, found := slices.BinarySearchFunc(parts, want.Number, func(p Part, n int) int { return cmp.Compare(p.Number, n) })
		if !found {
			return layout.Manifest{}, fmt.Errorf("%w: part %d has not been written", kvd.ErrInvalidPart, want.Number)
		}
		part := parts[i].Manifest
		switch {
		case used[i]:
			return layout.Manifest{}, fmt.Errorf("%w: part %d is listed twice", kvd.ErrInvalidPart, want.Number)
		case want.ETag != "" && want.ETag != part.ETag() && want.ETag != parts[i].GatewayETag:
			return layout.Manifest{}, fmt.Errorf("%w: part %d has ETag %s, not %s",
				kvd.ErrInvalidPart, want.Number, part.ETag(), want.ETag)
		case want.Size != 0 && want.Size != part.Size:
			return layout.Manifest{}, fmt.Errorf("%w: part %d has %d bytes, not %d",
				kvd.ErrInvalidPart, want.Number, part.Size, want.Size)
		}
		used[i] = true
		extents = append(extents, part.Slice(0, part.Size)...)
		if part.Size >= largest.Size {
			largest = part
		}
	}
	m, err := compose(id, extents)
	// The digests of several parts cannot be combined. The value has a digest only if one part
	// holds all of its bytes.
	if m.Size == largest.Size {
		m.Digest = largest.Digest
	}
	return m, err
}

// Abort discards the blob and its parts.
func (m *Multipart) Abort(ctx context.Context) error {
	// The blob's existence is checked first, because a retried Abort request cannot tell whether
	// its earlier attempt removed the blob or the blob never existed.
	list := &kvdv1.ListPartsRequest{NamespaceId: m.Client.Namespace, Key: m.Key, Id: m.ID[:], After: layout.MaxParts}
	resp, err := call(ctx, m.Client, m.shard(), kvdv1.BlobsClient.ListParts, list)
	if err != nil {
		return err
	}
	if resp.GetMultipart() == nil {
		return kvd.ErrNoSuchMultipart
	}
	req := &kvdv1.BlobRequest{NamespaceId: m.Client.Namespace, Key: m.Key, Id: m.ID[:]}
	_, err = call(ctx, m.Client, m.shard(), kvdv1.BlobsClient.Abort, req)
	return err
}

// ListMultiparts returns a namespace's open multipart blobs whose keys have the given prefix, in
// order of key and then age. shards is the number of shards in the cluster.
func (c *Client) ListMultiparts(
	ctx context.Context, shards uint32, prefix []byte,
) ([]*kvdv1.ListMultipartsResponse_Blob, error) {
	byShard := make([][]*kvdv1.ListMultipartsResponse_Blob, shards)
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(fanOut)
	for i := range shards {
		g.Go(func() error {
			var start []byte
			for {
				req := &kvdv1.ListMultipartsRequest{NamespaceId: c.Namespace, Shard: i + 1, Prefix: prefix, Start: start}
				resp, err := call(ctx, c, req.Shard, kvdv1.BlobsClient.ListMultiparts, req)
				byShard[i] = append(byShard[i], resp.GetBlobs()...)
				start = resp.GetNext()
				if len(start) == 0 {
					return err
				}
			}
		})
	}
	if err := g.Wait(); err != nil {
		return nil, err
	}
	blobs := slices.Concat(byShard...)
	slices.SortStableFunc(blobs, func(a, b *kvdv1.ListMultipartsResponse_Blob) int {
		return cmp.Or(bytes.Compare(a.GetKey(), b.GetKey()), cmp.Compare(a.GetCreatedUnixMs(), b.GetCreatedUnixMs()))
	})
	return blobs, nil
}

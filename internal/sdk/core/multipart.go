package core

import (
	"context"

	"github.com/kvd-io/kvd/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/object"
)

// Multipart is a value that is written in parts, in any order and by any number of clients that may write to the
// namespace.
type Multipart struct{ blob *object.Multipart }

// CreateMultipart starts a multipart blob for key.
func (c *Client) CreateMultipart(ctx context.Context, key []byte, opts ...WriteOption) (*Multipart, error) {
	o, err := writeOptions("create multipart blob", opts)
	if err != nil {
		return nil, err
	}
	blob, err := c.objects.CreateMultipart(ctx, c.fullKey(key), o)
	if err != nil {
		return nil, err
	}
	return &Multipart{blob: blob}, nil
}

// Multipart returns the blob for key that has the given [Multipart.ID].
func (c *Client) Multipart(key []byte, id string) *Multipart {
	return &Multipart{blob: c.objects.Multipart(c.fullKey(key), id)}
}

// ListMultiparts returns the open multipart blobs whose keys start with prefix, in order of key and then age.
func (c *Client) ListMultiparts(ctx context.Context, prefix []byte) ([]kvd.MultipartInfo, error) {
	blobs, err := c.objects.ListMultiparts(ctx, c.fullPrefix(prefix))
	return convert(blobs, func(u kvd.MultipartInfo) kvd.MultipartInfo {
		return kvd.MultipartInfo{Key: c.ownKey(u.Key), ID: u.ID, Created: u.Created}
	}), err
}

// ID returns the string by which other clients can name the blob.
func (m *Multipart) ID() string { return m.blob.ID() }

// CreatePart returns a Writer for the part with the given number.
func (m *Multipart) CreatePart(ctx context.Context, number int) (*Writer, error) {
	return m.blob.CreatePart(ctx, number)
}

// PutPart is like [Multipart.CreatePart] for data that is in memory.
func (m *Multipart) PutPart(ctx context.Context, number int, data []byte) (kvd.Part, error) {
	w, err := m.CreatePart(ctx, number)
	if err != nil {
		return kvd.Part{}, err
	}
	_, _ = w.Write(data) // Close returns any error
	if err := w.Close(); err != nil {
		return kvd.Part{}, err
	}
	return kvd.Part{Number: number, Size: w.Info().Size, ETag: w.Info().ETag}, nil
}

// Parts returns the committed parts in order of their numbers.
func (m *Multipart) Parts(ctx context.Context) ([]kvd.Part, error) {
	return m.blob.Parts(ctx)
}

// Complete atomically stores the concatenation of the given parts, in the given order, and discards all other parts.
func (m *Multipart) Complete(ctx context.Context, parts []kvd.Part, opts ...WriteOption) (kvd.Info, error) {
	o, err := writeOptions("complete multipart blob", opts)
	if err != nil {
		return kvd.Info{}, err
	}
	return m.blob.Complete(ctx, parts, o)
}

// Abort discards the blob and its parts.
func (m *Multipart) Abort(ctx context.Context) error { return m.blob.Abort(ctx) }

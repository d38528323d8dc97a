package core

import (
	"context"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/object"
)

// Multipart is a value that is written in parts, in any order and by any number of clients that may write to the
// namespace. The key is unchanged until [Multipart.Complete].
//
// The cluster has all of its state, so a Multipart is only a name. Its methods return [kvd.ErrNoSuchMultipart] once
// it has been completed or aborted. One that gets no new part for seven days is aborted. Until then its parts count
// against the storage quota.
type Multipart struct {
	*object.Multipart
	client *Client
}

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
	return &Multipart{Multipart: blob, client: c}, nil
}

// Multipart returns the blob for key that has the given [Multipart.ID].
func (c *Client) Multipart(key []byte, id string) *Multipart {
	return &Multipart{Multipart: c.objects.Multipart(c.fullKey(key), id), client: c}
}

// ListMultiparts returns the open multipart blobs whose keys start with prefix, in order of key and then age.
func (c *Client) ListMultiparts(ctx context.Context, prefix []byte) ([]kvd.MultipartInfo, error) {
	if err := checkSize("prefix", prefix); err != nil {
		return nil, err
	}
	blobs, err := c.objects.ListMultiparts(ctx, c.fullPrefix(prefix))
	for i := range blobs {
		blobs[i].Key = c.ownKey(blobs[i].Key)
	}
	return blobs, err
}

// CreatePart returns a Writer for the part with the given number. See [object.Multipart.CreatePart].
func (m *Multipart) CreatePart(ctx context.Context, number int) (*Writer, error) {
	return m.client.countWrites(m.Multipart.CreatePart(ctx, number))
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

// Complete atomically stores the concatenation of the given parts, in the given order, and discards all other parts.
//
// Each part needs a Number; its ETag and Size are checked unless they are zero. After [kvd.ErrInvalidPart] or
// [kvd.ErrConflict], the Multipart is still open and has all its parts.
func (m *Multipart) Complete(ctx context.Context, parts []kvd.Part, opts ...WriteOption) (kvd.Info, error) {
	o, err := writeOptions("complete multipart blob", opts)
	if err != nil {
		return kvd.Info{}, err
	}
	return m.Multipart.Complete(ctx, parts, o)
}

package client

import (
	"context"
	"time"

	"github.com/kvd-io/kvd/internal/sdk/object"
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
type Multipart struct{ upload *object.Multipart }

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
	o, err := writeOptions("create multipart upload", opts)
	if err != nil {
		return nil, err
	}
	upload, err := c.objects.CreateMultipart(ctx, c.fullKey(key), o)
	if err != nil {
		return nil, err
	}
	return &Multipart{upload: upload}, nil
}

// Multipart returns the upload for key that has the given [Multipart.ID]. It sends no request.
func (c *Client) Multipart(key []byte, id string) *Multipart {
	return &Multipart{upload: c.objects.Multipart(c.fullKey(key), id)}
}

// ListMultiparts returns the open multipart uploads whose keys start with prefix, in order of key
// and then age. It asks every shard.
func (c *Client) ListMultiparts(ctx context.Context, prefix []byte) ([]MultipartInfo, error) {
	uploads, err := c.objects.ListMultiparts(ctx, c.fullPrefix(prefix))
	return convert(uploads, func(u object.MultipartInfo) MultipartInfo {
		return MultipartInfo{Key: c.ownKey(u.Key), ID: u.ID, Created: u.Created}
	}), err
}

// ID returns the string by which other clients can name the upload. See [Client.Multipart].
func (m *Multipart) ID() string { return m.upload.ID() }

// CreatePart returns a Writer for the part with the given number. Close commits the part and
// replaces any other with that number. [Writer.CopyRange] fills a part from an existing value. The
// Writer fails with [ErrPartTooLarge] beyond [MaxPartSize].
func (m *Multipart) CreatePart(ctx context.Context, number int) (*Writer, error) {
	return newWriter(m.upload.CreatePart(ctx, number))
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
	parts, err := m.upload.Parts(ctx)
	return convert(parts, func(p object.Part) Part { return Part(p) }), err
}

// Complete atomically stores the concatenation of the given parts, in the given order, and discards
// all other parts. It moves no bytes. It describes the value as [Writer.Info] does, and can be
// repeated for as long as the key has that value.
//
// Each part needs a Number; its ETag and Size are checked unless they are zero. A part that is
// missing, listed twice or different gives [ErrInvalidPart]. After that error or [ErrConflict], the
// upload is still open and has all its parts.
func (m *Multipart) Complete(ctx context.Context, parts []Part, opts ...WriteOption) (Info, error) {
	o, err := writeOptions("complete multipart upload", opts)
	if err != nil {
		return Info{}, err
	}
	selected := convert(parts, func(p Part) object.Part { return object.Part(p) })
	info, err := m.upload.Complete(ctx, selected, o)
	return Info(info), err
}

// Abort discards the upload and its parts. It does not undo a Complete that runs at the same time.
func (m *Multipart) Abort(ctx context.Context) error { return m.upload.Abort(ctx) }

package client

import (
	"context"
)

// IfSourceVersion makes [Client.Copy] or [Client.Rename] fail with [ErrConflict] unless the source
// has the given version when it is read. Zero matches any version.
func IfSourceVersion(version uint64) WriteOption { return WriteOption{ifSourceVersion: version} }

// Copy stores the current value of src under dst, and describes the result as [Writer.Info] does.
// A large value is not moved: both keys share its chunks, which count once against the storage
// quota. Later writes to one key do not affect the other.
//
// The copy has the source's attributes unless opts set them. All options but
// [IfSourceVersion] apply to dst. Copying a key onto itself changes its attributes atomically and
// keeps its expiry time: if another write intervenes, Copy starts over instead of undoing that write.
//
// In a namespace that [Client.WritesBack], a value that only the origin has is copied inside the origin.
// If another program changes src there before that, the copy is lost: reading it gives [ErrChanged], and
// uploads stop until "kvctl resolve". A copy onto itself that sets no attribute changes only the
// modification time, and only in the cluster.
//
// Copy reads src and then writes dst, each atomically. It returns [ErrNotFound] if src does not
// exist, and otherwise the same errors as [Client.Put].
func (c *Client) Copy(ctx context.Context, src, dst []byte, opts ...WriteOption) (Info, error) {
	info, err := c.objects.Copy(ctx, c.fullKey(src), c.fullKey(dst), copyOptions(opts))
	return Info(info), err
}

// Rename is like [Client.Copy], but also keeps the modification and expiry times, and then deletes
// src unless it has been written to in the meantime, in the cluster or in its origin.
//
// It is atomic at dst but not across both keys: readers can find the value under both, and a client
// that dies between the steps leaves it under both. It is never under neither.
//
// Rename returns [ErrSameKey] if the keys are equal. If it wrote dst but failed to delete src, it
// describes dst and returns [ErrSourceRemains].
func (c *Client) Rename(ctx context.Context, src, dst []byte, opts ...WriteOption) (Info, error) {
	info, err := c.objects.Rename(ctx, c.fullKey(src), c.fullKey(dst), copyOptions(opts))
	return Info(info), err
}

// Append adds data to the end of a key's value, or creates the key, and describes the result as
// [Writer.Info] does. It is atomic: if another write intervenes, Append starts over, unless
// [IfVersion] or [IfAbsent] forbids that. See [Client.OpenAppend] for what is kept and moved.
func (c *Client) Append(ctx context.Context, key, data []byte, opts ...WriteOption) (Info, error) {
	o, err := writeOptions("append", opts)
	if err != nil {
		return Info{}, err
	}
	info, err := c.objects.Append(ctx, c.fullKey(key), data, o)
	return Info(info), err
}

// OpenAppend is like [Client.Create], but the Writer starts with the key's current value, if any.
// It fails with [ErrConflict], at the latest in Close, if the key is written to in the meantime. The
// value becomes a log; see [AsLog].
//
// The value keeps its attributes and expiry time unless opts set them. The bytes of a
// large value are not moved, except that a run of small appends is rewritten as one piece from time
// to time, which moves at most 64 MiB.
func (c *Client) OpenAppend(ctx context.Context, key []byte, opts ...WriteOption) (*Writer, error) {
	o, err := writeOptions("append", opts)
	if err != nil {
		return nil, err
	}
	return newWriter(c.objects.OpenAppend(ctx, c.fullKey(key), o))
}

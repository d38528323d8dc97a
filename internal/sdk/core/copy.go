package core

import (
	"context"
	"fmt"

	"github.com/kvd-io/kvd/internal/api/kvd"
)

// IfSourceVersion makes [Client.Copy] or [Client.Rename] fail with [kvd.ErrConflict] unless the source has the given
// version when it is read.
func IfSourceVersion(version uint64) WriteOption { return WriteOption{ifSourceVersion: version} }

// Copy stores the current value of src under dst, and describes the result as [Writer.Info] does.
func (c *Client) Copy(ctx context.Context, src, dst []byte, opts ...WriteOption) (kvd.Info, error) {
	return c.objects.Copy(ctx, c.fullKey(src), c.fullKey(dst), copyOptions(opts))
}

// Rename is like [Client.Copy], but also keeps the modification time, and then deletes src unless it has
// been written to in the meantime, in the cluster or in its origin.
func (c *Client) Rename(ctx context.Context, src, dst []byte, opts ...WriteOption) (kvd.Info, error) {
	if err := c.CheckBoundary(src); err != nil {
		return kvd.Info{}, fmt.Errorf("rename: %w", err)
	}
	return c.objects.Rename(ctx, c.fullKey(src), c.fullKey(dst), copyOptions(opts))
}

// Append adds data to the end of a key's value, or creates the key, and describes the result as [Writer.Info] does.
func (c *Client) Append(ctx context.Context, key, data []byte, opts ...WriteOption) (kvd.Info, error) {
	o, err := writeOptions("append", opts)
	if err != nil {
		return kvd.Info{}, err
	}
	return c.objects.Append(ctx, c.fullKey(key), data, o)
}

// OpenAppend is like [Client.Create], but the Writer starts with the key's current value, if any.
func (c *Client) OpenAppend(ctx context.Context, key []byte, opts ...WriteOption) (*Writer, error) {
	o, err := writeOptions("append", opts)
	if err != nil {
		return nil, err
	}
	return c.countWrites(c.objects.OpenAppend(ctx, c.fullKey(key), o))
}

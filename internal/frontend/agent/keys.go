//go:build linux

package agent

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// get reads the values of the requested keys into a shared buffer. The response body holds each
// value's start and end offset in that buffer. The optional argument is the number of bytes of the
// buffer that the request may use, which lets a caller bound the time between two responses.
func (c *conn) get(ctx context.Context) error {
	dst := c.destination()
	if len(c.req.args) > 0 {
		var limit uint
		if err := c.req.decodeArgs(&limit); err != nil {
			return err
		}
		dst = dst[:min(limit, uint(len(dst)))]
	}
	items := core.Items(c.req.fields...)
	c.resp.appendReads(c.client.GetMany(ctx, items, dst, core.WithConsistency(c.req.consistency)))
	return nil
}

// getMany reads items into the request's shared buffer.
func (c *conn) getMany(ctx context.Context, items []kvd.Item) []kvd.Result {
	return c.client.GetMany(ctx, items, c.destination(), core.WithConsistency(c.req.consistency))
}

// destination returns the request's shared buffer. It is never nil, because the SDK would then allocate
// the values where the peer cannot see them.
func (c *conn) destination() []byte {
	if mem := c.buffers[c.req.slot].mem; mem != nil {
		return mem
	}
	return []byte{}
}

// getListed is like get but reads the object versions that a listing returned. Each request field
// holds the length of a kvd.Item.Handle (16 bits, big-endian), the handle, and then the key.
func (c *conn) getListed(ctx context.Context) error {
	items := make([]kvd.Item, len(c.req.fields))
	for i, field := range c.req.fields {
		if len(field) < 2 || len(field)-2 < int(binary.BigEndian.Uint16(field)) {
			return errMalformed
		}
		end := 2 + int(binary.BigEndian.Uint16(field))
		c.req.fields[i] = field[end:]
		items[i] = kvd.Item{Handle: field[2:end], Key: field[end:]}
	}
	c.resp.appendReads(c.getVersions(ctx, items))
	return nil
}

// getAt is like getListed for positions in a listing. The request's fields are the listing's prefix
// and the positions, as 64-bit integers. After the offsets, the response body holds the keys, each
// followed by a zero byte.
func (c *conn) getAt(ctx context.Context) error {
	positions := make([]int64, len(c.req.field(1))/8)
	if len(positions) > maxFields {
		return errMalformed
	}
	for i := range positions {
		positions[i] = int64(binary.NativeEndian.Uint64(c.req.field(1)[8*i:]))
	}
	listing, err := c.openListing(ctx, c.req.field(0))
	if err != nil {
		return err
	}
	items, err := listing.Items(ctx, positions)
	if err != nil {
		return err
	}
	c.resp.appendReads(c.getVersions(ctx, items))
	for _, item := range items {
		c.resp.appendKey(item.Key)
	}
	return nil
}

// getVersions is getMany for a dataset.
func (c *conn) getVersions(ctx context.Context, items []kvd.Item) []kvd.Result {
	return withDatasetRemedy(c.getMany(ctx, items))
}

// withDatasetRemedy adds to the results what the user of a dataset can do if an object has changed.
func withDatasetRemedy(results []kvd.Result) []kvd.Result {
	for i := range results {
		if err := results[i].Err; errors.Is(err, kvd.ErrChanged) {
			results[i].Err = fmt.Errorf("%w; create the dataset again, at a new revision", err)
		}
	}
	return results
}

// appendKey appends a key of a cache namespace, which cannot contain the zero byte that ends it.
func (r *response) appendKey(key []byte) {
	r.buf = append(r.buf, key...)
	r.buf = append(r.buf, 0)
}

func (r *response) appendReads(results []kvd.Result) {
	for i, result := range results {
		r.append(uint64(result.Offset), uint64(result.Offset+len(result.Value.Data)))
		r.recordKey(i, result.Err)
	}
}

func (c *conn) writeOptions() ([]core.WriteOption, error) {
	var args struct {
		TTL             time.Duration
		IfVersion       *uint64 `json:"if_version"`
		OrderedByCommit bool    `json:"ordered_by_commit"`
		Group           string  // see writeGroups
		attributes
	}
	err := c.req.decodeArgs(&args)
	opts := []core.WriteOption{
		core.TTL(args.TTL), core.ContentType(args.ContentType), core.Metadata(args.Metadata),
	}
	if args.IfVersion != nil {
		opts = append(opts, core.IfVersion(*args.IfVersion))
	}
	if args.OrderedByCommit {
		opts = append(opts, core.OrderedByCommit())
	}
	if args.Group != "" {
		opts = append(opts, core.InGroup(c.backend.groups.get(args.Group)))
	}
	return opts, err
}

// put stores the request's entries. The response body holds the new versions.
func (c *conn) put(ctx context.Context) error {
	opts, err := c.writeOptions()
	if err != nil {
		return err
	}
	entries, err := c.putEntries()
	if err != nil {
		return err
	}
	results := c.backend.client.PutMany(ctx, entries, opts...)
	c.appendWrites(results)
	return nil
}

// putEntries returns the keys and values of a put. If the values are small, the request's fields alternate between
// keys and values. Otherwise the fields are the keys, the arguments list the sizes of the values, and the values
// follow each other in the request's buffer.
func (c *conn) putEntries() ([]kvd.Entry, error) {
	var args struct{ Sizes []int }
	if err := c.req.decodeArgs(&args); err != nil {
		return nil, err
	}
	fields := c.req.fields
	if args.Sizes == nil {
		entries := make([]kvd.Entry, len(fields)/2)
		for i := range entries {
			entries[i] = kvd.Entry{Key: fields[2*i], Value: fields[2*i+1]}
		}
		return entries, nil
	}

	if len(args.Sizes) != len(fields) {
		return nil, errMalformed
	}
	entries := make([]kvd.Entry, len(fields))
	start := 0
	for i, size := range args.Sizes {
		value, ok := c.buffers[c.req.slot].bytes(block{Start: start, Size: size})
		if !ok {
			return nil, errMalformed
		}
		entries[i] = kvd.Entry{Key: fields[i], Value: slices.Clip(value)}
		start += size
	}
	return entries, nil
}

// delete removes the requested keys. The response body holds one version per key.
func (c *conn) delete(ctx context.Context) error {
	opts, err := c.writeOptions()
	if err != nil {
		return err
	}
	results := c.backend.client.DeleteMany(ctx, c.req.fields, opts...)
	c.appendWrites(results)
	return nil
}

func (c *conn) appendWrites(results []kvd.WriteResult) {
	for i, result := range results {
		c.resp.append(result.Version)
		c.resp.recordKey(i, result.Err)
		c.noteChange(result.Version)
	}
}

// stat responds with the metadata of one key.
func (c *conn) stat(ctx context.Context) error {
	var args struct{ Attributes bool }
	if len(c.req.args) > 0 {
		if err := c.req.decodeArgs(&args); err != nil {
			return err
		}
	}
	opts := []core.ReadOption{core.WithConsistency(c.req.consistency)}
	if args.Attributes {
		opts = append(opts, core.WithAttributes())
	}
	info, err := c.client.Stat(ctx, c.req.field(0), opts...)
	if info.AttributesUnknown {
		err = fmt.Errorf("get the attributes: %w; kvctl cluster health shows why", kvd.ErrOrigin)
	}
	if err == nil {
		c.resp.appendInfo(c.req.field(0), info)
	}
	c.resp.recordKey(0, err)
	return nil
}

// attributes is the JSON form of a value's optional attributes.
type attributes struct {
	ContentType string            `json:"content_type,omitempty"`
	Metadata    map[string]string `json:"metadata,omitzero"`
}

func (r *response) appendInfo(key []byte, info kvd.Info) {
	var encoded []byte
	if info.ContentType != "" || info.Metadata != nil {
		encoded, _ = json.Marshal(attributes{info.ContentType, info.Metadata}) // strings always encode
	}
	r.appendItem(kvd.Item{
		Key:     key,
		Size:    info.Size,
		Version: info.Version,
		Expires: info.Expires,
		ModTime: info.ModTime,
		ETag:    info.ETag,
		Dirty:   info.Dirty,
	}, encoded)
}

// appendItem appends item to the response in the encoding of the Python class kvd.Info. Its
// attributes are JSON, or empty if there are none.
func (r *response) appendItem(item kvd.Item, attributes []byte) {
	const isPrefix, isDirty = 1, 2
	var flags uint64
	if item.IsPrefix {
		flags |= isPrefix
	}
	if item.Dirty {
		flags |= isDirty
	}
	r.append(uint64(len(item.Key)), uint64(len(item.Handle)), uint64(len(item.ETag)), uint64(len(attributes)))
	r.append(uint64(item.Size), item.Version, flags, unixMillis(item.Expires), unixMillis(item.ModTime))
	r.buf = append(r.buf, item.Key...)
	r.buf = append(r.buf, item.Handle...)
	r.buf = append(r.buf, item.ETag...)
	r.buf = append(r.buf, attributes...)
}

// unixMillis returns the bits of a signed number of milliseconds, which is 0 for the zero time.
func unixMillis(t time.Time) uint64 {
	if t.IsZero() {
		return 0
	}
	return uint64(t.UnixMilli())
}

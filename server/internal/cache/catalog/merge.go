package catalog

import (
	"context"
	"errors"
	"io"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/index"
)

// maxTagName is the length of the longest valid name of a tag.
const maxTagName = 64

// Merge adds the revisions and tags of another cluster's catalog for the same origin to a namespace.
// It reads the indexes from openIndex, and leaves out the revisions whose index is damaged. It is safe
// to repeat, but calls for one namespace must not overlap.
//
// Tags do not move. If the namespace has a tag of the same name for another revision, the added tag
// gets the ID of its revision as a suffix, as in run-42-8f3a0c5d12e4b6a7.
func (s *Store) Merge(
	ctx context.Context, namespace uint32, from Catalog, openIndex func(id uint64) index.File, now time.Time,
) error {
	var added []*kvdv1.Revision
	c, err := s.Update(ctx, namespace, func(c Catalog) error {
		added = nil
		c.IncomingIndexes = nil
		for _, r := range from.Revisions {
			if c.Revision(r.Id) == nil {
				added = append(added, r)
				c.IncomingIndexes = append(c.IncomingIndexes, r.Index)
			}
		}
		return nil
	})
	if err != nil {
		return err
	}
	for _, id := range slices.Compact(slices.Sorted(slices.Values(c.IncomingIndexes))) {
		err := s.copyIndex(ctx, namespace, id, openIndex(id))
		if errors.Is(err, index.ErrDamaged) {
			added = slices.DeleteFunc(added, func(r *kvdv1.Revision) bool { return r.Index == id })
		} else if err != nil {
			return err
		}
	}
	_, err = s.Update(ctx, namespace, func(c Catalog) error {
		c.IncomingIndexes = nil
		c.Sequence = max(c.Sequence, from.Sequence)
		c.merge(added, from.Tags)
		c.Collect(now)
		return nil
	})
	return err
}

// merge adds revisions and tags. It ignores the limits on tags, since exceeding them is better than losing one.
func (c Catalog) merge(revisions []*kvdv1.Revision, tags []*kvdv1.Tag) {
	var older []*kvdv1.Revision
	for _, r := range revisions {
		if c.Revision(r.Id) == nil {
			older = append(older, proto.CloneOf(r))
		}
	}
	c.Revisions = append(older, c.Revisions...)
	for _, tag := range tags {
		tag = proto.CloneOf(tag)
		if existing := c.Tag(tag.Url, tag.Name); existing != nil && existing.Revision != tag.Revision {
			suffix := "-" + tag.Revision
			tag.Name = tag.Name[:min(len(tag.Name), maxTagName-len(suffix))] + suffix
		}
		if c.Tag(tag.Url, tag.Name) == nil && c.Revision(tag.Revision) != nil {
			c.Tags = append(c.Tags, tag)
		}
	}
}

func (s *Store) copyIndex(ctx context.Context, namespace uint32, id uint64, file index.File) error {
	size, err := file.Size(ctx)
	if err != nil {
		return err
	}
	return s.PutIndex(ctx, namespace, id, io.NewSectionReader(indexReaderAt{ctx, file}, 0, size))
}

// indexReaderAt is an io.ReaderAt for reads that lie within an index.
type indexReaderAt struct {
	ctx  context.Context
	file index.File
}

func (r indexReaderAt) ReadAt(p []byte, offset int64) (int, error) {
	if err := r.file.Read(r.ctx, []index.Read{{Offset: offset, Dst: p}}); err != nil {
		return 0, err
	}
	return len(p), nil
}

package cloud

import (
	"context"
	"path"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/origin"
)

// A directory bucket of S3, as for S3 Express One Zone, lists out of order, cannot start after a key,
// and takes only prefixes that end in a slash. For a prefix such as "data/train-", the driver lists the
// directory "data/" and keeps the entries that match. It then lists each subdirectory that matches, so
// that the cost does not depend on what the others, such as "data/raw/", contain.

// A directoryAPI is an api whose bucket may be a directory bucket. Its list then treats any query whose
// prefix is not a directory as shallow.
type directoryAPI interface {
	isDirectoryBucket() bool
}

// isDirectoryBucket goes by the suffixes that AWS reserves for those buckets and their access points.
func (b *s3Bucket) isDirectoryBucket() bool {
	return strings.HasSuffix(b.name, "--x-s3") || strings.HasSuffix(b.name, "--xa-s3")
}

func (b *s3Bucket) unsorted() bool { return b.isDirectoryBucket() }

func isDirectory(prefix string) bool { return prefix == "" || strings.HasSuffix(prefix, "/") }

// listDirectory is list for a directory bucket. It leaves q.After to the caller.
func (b *s3Bucket) listDirectory(
	ctx context.Context, q origin.Query, token string, limit int,
) ([]origin.Object, string, error) {
	dir, _ := path.Split(q.Prefix)
	objects, next, err := b.listPage(ctx, origin.Query{Prefix: dir, Shallow: q.Shallow || dir != q.Prefix}, token, limit)
	isSibling := func(obj origin.Object) bool {
		return strings.HasPrefix(obj.Key, dir) && !strings.HasPrefix(obj.Key, q.Prefix)
	}
	return slices.DeleteFunc(objects, isSibling), next, err
}

// A pageFunc is like origin.Page.Next.
type pageFunc = func(context.Context) (origin.Page, error)

// listMatches begins a listing that is not shallow, of a prefix that is not a directory.
func (b *bucket) listMatches(ctx context.Context, q origin.Query) (origin.Page, error) {
	first := func(ctx context.Context) (origin.Page, error) {
		return b.listPage(ctx, origin.Query{Prefix: q.Prefix, Shallow: true}, cursor{})
	}
	return b.continueMatches(ctx, q.After, first, nil)
}

// continueMatches returns the objects of the next page. The subdirectories that earlier pages have named
// are pending until the current listing ends. A page can be requested again, so pending is never modified.
func (b *bucket) continueMatches(
	ctx context.Context, after string, next pageFunc, pending []string,
) (origin.Page, error) {
	listed, err := next(ctx)
	if err != nil {
		return origin.Page{}, err
	}
	page := origin.Page{Unsorted: true}
	var found []string
	for _, obj := range listed.Objects {
		if obj.IsDir {
			found = append(found, obj.Key)
		} else if obj.Key > after {
			page.Objects = append(page.Objects, obj)
		}
	}
	if len(found) > 0 {
		pending = slices.Concat(pending, found)
		slices.Sort(pending)
		pending = slices.Compact(pending) // several pages can name a subdirectory
	}
	following := listed.Next
	if following == nil && len(pending) > 0 {
		subdirectory := origin.Query{Prefix: pending[0]}
		pending = pending[1:]
		following = func(ctx context.Context) (origin.Page, error) { return b.listPage(ctx, subdirectory, cursor{}) }
	}
	if following != nil {
		page.Next = func(ctx context.Context) (origin.Page, error) {
			return b.continueMatches(ctx, after, following, pending)
		}
	}
	return page, nil
}

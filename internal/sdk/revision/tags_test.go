package revision_test

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/dirstore"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
)

// A sharedBucket is a bucket with versioning that several clusters can cache.
type sharedBucket struct {
	*versionedDir
	t *testing.T
}

const sharedURL = "s3://shared/"

func newSharedBucket(t *testing.T) sharedBucket {
	b := sharedBucket{newVersionedDir(t), t}
	for _, key := range []string{"data/train/a", "data/train/b", "data/val/a", "other/a"} {
		for _, dir := range []string{b.dir, b.oldDir} {
			require.NoError(t, os.MkdirAll(filepath.Dir(filepath.Join(dir, key)), 0o700))
		}
		b.write(t, key, 1)
	}
	return b
}

// cluster starts a cluster whose namespaces begin at the given directories. It returns a function that
// opens a directory by its URL.
func (b sharedBucket) cluster(dirs ...string) (open func(dir string) *core.Client) {
	drivers := func(dir string) (origin.Driver, error) {
		current, err := dirstore.New(filepath.Join(b.dir, dir)).Open("")
		if err != nil {
			return nil, err
		}
		old, err := dirstore.New(filepath.Join(b.oldDir, dir)).Open("")
		return &versionedDir{Driver: current, noncurrent: old}, err
	}
	store := origin.Store{URL: sharedURL, Open: drivers}
	c := servertest.StartCache(b.t, 1, func(cfg *server.Config) { cfg.Stores = append(cfg.Stores, store) })
	for i, dir := range dirs {
		_, err := c.Admin.CreateNamespace(c.Ctx, admin.NamespaceSpec{Name: fmt.Sprint("n", i), Origin: sharedURL + dir})
		require.NoError(b.t, err)
	}
	return func(dir string) *core.Client { return c.Dial(sharedURL + dir) }
}

func TestClustersAgreeOnRevisions(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		b := newSharedBucket(t)
		wide := b.cluster("")
		servertest.MustAt(t, wide(""), "")
		id := servertest.MustAt(t, wide("data/train"), "").Revision()

		narrow := b.cluster("data/")
		view := servertest.MustAt(t, narrow("data"), id, core.ForPrefix([]byte("train/")))
		servertest.RequireNames(t, view, "train/", "train/a train/b")

		b.write(t, "data/train/c", 1)
		servertest.RequireNames(t, narrow("data/train"), "", "a b c")
		newer := servertest.MustAt(t, narrow("data/train"), "").Revision()
		servertest.RequireNames(t, servertest.MustAt(t, wide("data/train"), newer), "", "a b c")
		servertest.RequireNames(t, servertest.MustAt(t, wide("data/train"), id), "", "a b")

		_, err := wide("other").At(t.Context(), newer)
		require.ErrorIs(t, err, kvd.ErrUnknownRevision)
		revisions, err := wide("other").Revisions(t.Context())
		require.NoError(t, err)
		require.Len(t, revisions, 1)
		require.EqualValues(t, 1, revisions[0].Objects)
	})
}

func TestTagBelongsToItsURL(t *testing.T) {
	for _, namespaces := range [][]string{{""}, {"data/train/"}} {
		servertest.Virtual(t, func(t *testing.T) {
			ctx := t.Context()
			b := newSharedBucket(t)
			open := b.cluster(namespaces...)
			data := open("data")
			train := open("data/train")
			_, err := data.Tag(ctx, "v1", "")
			require.NoError(t, err)
			listing, err := data.Listing(ctx, []byte("train/"))
			require.NoError(t, err)
			b.retire(t, "data/train/a")
			_, err = data.Listing(ctx, nil)
			require.NoError(t, err)

			view := servertest.MustAt(t, train, "v1")
			require.Equal(t, listing.Revision(), view.Revision())
			servertest.RequireNames(t, view, "", "a b")
			_, err = view.Get(ctx, []byte("a"))
			require.NoError(t, err, "the tag unlocks the deleted version")
			revisions, err := train.Revisions(ctx)
			require.NoError(t, err)
			tagged := slices.DeleteFunc(revisions, func(r kvd.RevisionInfo) bool { return len(r.Tags) == 0 })
			require.Len(t, tagged, 1)
			require.EqualValues(t, 2, tagged[0].Objects)
			require.ErrorIs(t, train.DeleteTag(ctx, "v1"), kvd.ErrUnknownRevision)

			_, err = open("other").At(ctx, "v1")
			require.ErrorIs(t, err, kvd.ErrUnknownRevision)
			for _, c := range []*core.Client{open("other"), train} {
				_, err = c.Tag(ctx, "v1", "")
				require.NoError(t, err)
			}
			_, err = train.At(ctx, "v1")
			require.ErrorIs(t, err, kvd.ErrInvalidTag)
			require.ErrorContains(t, err, sharedURL+"data/ and "+sharedURL+"data/train/")
			servertest.RequireNames(t, servertest.MustAt(t, data, "v1"), "", "train/a train/b val/a")

			require.NoError(t, data.DeleteTag(ctx, "v1"))
			servertest.RequireNames(t, servertest.MustAt(t, train, "v1"), "", "b")
			servertest.RequireNames(t, servertest.MustAt(t, data, "v1", core.ForPrefix([]byte("train/"))), "train/", "train/b")
		})
	}
}

func TestTagNeedsObjects(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		b := newSharedBucket(t)
		b.retire(t, "data/val/a")
		open := b.cluster("")
		old := servertest.MustAt(t, open("data"), "").Revision()
		b.write(t, "data/val/added", 1)
		val := open("data/val")
		_, err := val.Tag(t.Context(), "v1", old)
		require.ErrorIs(t, err, kvd.ErrNotListed)

		_, err = val.Tag(t.Context(), "v1", "")
		require.NoError(t, err)
		servertest.RequireNames(t, servertest.MustAt(t, val, "v1"), "", "added")
	})
}

func TestAmbiguousTags(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		open := newSharedBucket(t).cluster("data/val/")
		tag := func(dir, name string) (warnings []string) {
			c := open(dir)
			_, err := c.Tag(t.Context(), name, "")
			require.NoError(t, err)
			return c.AmbiguityWarnings(t.Context(), name)
		}
		require.Empty(t, tag("other", "v1"))
		require.Empty(t, tag("data/train", "v1"))
		require.Empty(t, tag("data", "v2"))
		require.Equal(t, []string{
			"s3://shared/data/train/ also has the tag v1, so reading that tag under s3://shared/data/train/ fails as " +
				"ambiguous; run kvctl tag s3://shared/data/ --delete v1, and choose another name",
		}, tag("data", "v1"))
		for _, outside := range []string{"", "val/a", "train", "train2/a"} {
			servertest.MustAt(t, open("data"), "v1", core.ForPrefix([]byte(outside)))
		}
		require.Len(t, tag("", "v1"), 3)
		require.Len(t, tag("data/val", "v1"), 2, "the tags above it are in another namespace")
	})
}

func TestRevisionFileConcernsOnlyItsReader(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		ctx := t.Context()
		b := newSharedBucket(t)
		listing, err := b.cluster("data/")("data").Listing(ctx, nil)
		require.NoError(t, err)
		var file bytes.Buffer
		require.NoError(t, listing.Save(ctx, &file))
		b.write(t, "data/train/added", 1)
		b.retire(t, "data/val/a")

		open := b.cluster("data/train/")
		data := open("data")
		view, err := data.AtFile(ctx, bytes.NewReader(file.Bytes()))
		require.NoError(t, err)
		require.Equal(t, listing.Revision(), view.Revision())
		servertest.RequireNames(t, view, "", "train/a train/b val/a")
		_, err = view.Get(ctx, []byte("train/a"))
		require.NoError(t, err)
		part, err := open("data/train").AtFile(ctx, bytes.NewReader(file.Bytes()))
		require.NoError(t, err)
		servertest.RequireNames(t, part, "", "a b")

		_, err = view.Get(ctx, []byte("val/a"))
		require.ErrorIs(t, err, kvd.ErrChanged, "a file unlocks no deleted version")
		_, err = view.Tag(ctx, "unlock", view.Revision())
		require.ErrorIs(t, err, kvd.ErrUnknownRevision)
		_, err = data.At(ctx, view.Revision())
		require.ErrorIs(t, err, kvd.ErrUnknownRevision, "a file answers no lookup of its ID")
		servertest.RequireNames(t, data, "", "train/a train/added train/b")

		_, err = open("other").AtFile(ctx, bytes.NewReader(file.Bytes()))
		require.ErrorIs(t, err, kvd.ErrInvalid)
		_, err = data.AtFile(ctx, bytes.NewReader(file.Bytes()[:file.Len()-1]))
		require.ErrorIs(t, err, kvd.ErrInvalid)
	})
}

package origin_test

import (
	"context"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/dirstore"
)

// tree returns an origin in a new directory that has one file.
func tree(t *testing.T, key string) (*origin.Origin, string) {
	dir := t.TempDir()
	name := filepath.Join(dir, key)
	require.NoError(t, os.MkdirAll(filepath.Dir(name), 0o700))
	require.NoError(t, os.WriteFile(name, []byte(key), 0o600))
	return origin.OpenForTest(t, dirstore.New(dir), ""), dir
}

func fixedID(string) string { return "id" }

func TestWritesRequireTheMark(t *testing.T) {
	ctx := t.Context()
	creator, dir := tree(t, "old")
	require.NoError(t, creator.Mark(ctx, "id"))
	for obj, err := range creator.ListDir(ctx, "", "") {
		require.NoError(t, err)
		require.Equal(t, "old", obj.Key)
	}
	require.ErrorIs(t, origin.CheckWriteKey(origin.MarkDir+"/id"), origin.ErrInvalidKey)

	wrong, _ := tree(t, origin.MarkDir+"/another")
	wrong.RequireMark(fixedID, nil)
	_, err := wrong.Put(ctx, origin.Write{Key: "shard", ID: "1"}, nil)
	require.ErrorIs(t, err, origin.ErrMisconfigured)
	require.ErrorContains(t, err, origin.MarkDir+"/id")
	_, _, err = wrong.Inspect(ctx, "old")
	require.ErrorIs(t, err, origin.ErrMisconfigured, "an absent key would pass for a finished delete")
	require.ErrorIs(t, wrong.Delete(ctx, origin.Write{Key: "old", Replaces: "version"}), origin.ErrMisconfigured)
	_, err = wrong.PutPart(ctx, origin.Upload{Key: "shard", ID: "1"}, origin.Part{Number: 1}, nil)
	require.ErrorIs(t, err, origin.ErrMisconfigured)
	require.ErrorIs(t, wrong.ProbeWrite(ctx), origin.ErrMisconfigured)

	right := origin.OpenForTest(t, dirstore.New(dir), "")
	right.RequireMark(fixedID, nil)
	require.NoError(t, right.ProbeWrite(ctx))
	name := filepath.Join(dir, origin.MarkDir, "id")
	require.NoError(t, os.Remove(name))
	right.ExpireMark()
	require.ErrorIs(t, right.ProbeWrite(ctx), origin.ErrMisconfigured)
	require.NoError(t, os.WriteFile(name, nil, 0o600))
	require.NoError(t, right.ProbeWrite(ctx))
}

type markSet map[string]bool

func (s markSet) MayRecreate(_ context.Context, location string) bool { return s[location] }
func (s markSet) Add(location string)                                 { s[location] = true }

func TestMarkIsRecreatedOnlyWhereItWasSeen(t *testing.T) {
	ctx := t.Context()
	creator, dir := tree(t, "old")
	require.NoError(t, creator.Mark(ctx, "id"))
	check := func(at origin.Location, seen origin.SeenMarks) error {
		store := dirstore.New(dir)
		store.Locate = func(string) origin.Location { return at }
		o := origin.OpenForTest(t, store, "")
		o.RequireMark(fixedID, seen)
		return o.CheckMark(ctx)
	}
	seen := markSet{}
	bucket := origin.Location{Bucket: "a", Prefix: "runs/"}
	require.NoError(t, check(bucket, seen))
	require.NoError(t, check(origin.Location{}, seen))
	name := filepath.Join(dir, origin.MarkDir, "id")
	require.NoError(t, os.Remove(name))

	for _, other := range []origin.Location{{}, {Bucket: "b", Prefix: "runs/"}, {Bucket: "a"}} {
		require.ErrorIs(t, check(other, seen), origin.ErrMisconfigured)
	}
	require.ErrorIs(t, check(bucket, markSet{}), origin.ErrMisconfigured)
	require.NoFileExists(t, name)
	require.NoError(t, check(bucket, seen))
	require.FileExists(t, name)
}

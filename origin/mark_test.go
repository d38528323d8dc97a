package origin

import (
	"context"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func fixedID(string) string { return "id" }

func TestWritesRequireTheMark(t *testing.T) {
	ctx := t.Context()
	creator, dir := tree(t, "old")
	require.NoError(t, creator.Mark(ctx, "id"))
	for obj, err := range creator.ListDir(ctx, "", "") {
		require.NoError(t, err)
		require.Equal(t, "old", obj.Key)
	}
	require.ErrorIs(t, CheckWriteKey(MarkDir+"/id"), ErrInvalidKey)

	wrong, _ := tree(t, MarkDir+"/another")
	wrong.RequireMark(fixedID, nil)
	_, err := wrong.Put(ctx, Write{Key: "shard", ID: "1"}, nil)
	require.ErrorIs(t, err, ErrMisconfigured)
	require.ErrorContains(t, err, MarkDir+"/id")
	_, _, err = wrong.Inspect(ctx, "old")
	require.ErrorIs(t, err, ErrMisconfigured, "an absent key would pass for a finished delete")
	require.ErrorIs(t, wrong.Delete(ctx, Write{Key: "old", Replaces: "version"}), ErrMisconfigured)
	_, err = wrong.PutPart(ctx, Upload{Key: "shard", ID: "1"}, Part{Number: 1}, nil)
	require.ErrorIs(t, err, ErrMisconfigured)
	require.ErrorIs(t, wrong.ProbeWrite(ctx), ErrMisconfigured)

	right := open(t, DirStore(dir), "")
	right.RequireMark(fixedID, nil)
	require.NoError(t, right.ProbeWrite(ctx))
	name := filepath.Join(dir, MarkDir, "id")
	require.NoError(t, os.Remove(name))
	right.mark.seen.Store("", time.Now().Add(-markInterval))
	require.ErrorIs(t, right.ProbeWrite(ctx), ErrMisconfigured)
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
	check := func(at Location, seen SeenMarks) error {
		store := DirStore(dir)
		store.Locate = func(string) Location { return at }
		o := open(t, store, "")
		o.RequireMark(fixedID, seen)
		return o.CheckMark(ctx)
	}
	seen := markSet{}
	bucket := Location{Bucket: "a", Prefix: "runs/"}
	require.NoError(t, check(bucket, seen))
	require.NoError(t, check(Location{}, seen))
	name := filepath.Join(dir, MarkDir, "id")
	require.NoError(t, os.Remove(name))

	for _, other := range []Location{{}, {Bucket: "b", Prefix: "runs/"}, {Bucket: "a"}} {
		require.ErrorIs(t, check(other, seen), ErrMisconfigured)
	}
	require.ErrorIs(t, check(bucket, markSet{}), ErrMisconfigured)
	require.NoFileExists(t, name)
	require.NoError(t, check(bucket, seen))
	require.FileExists(t, name)
}

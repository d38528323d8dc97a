package origin

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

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
	wrong.RequireMark("id")
	_, err := wrong.Put(ctx, Write{Key: "shard", ID: "1"}, nil)
	require.ErrorIs(t, err, ErrMisconfigured)
	require.ErrorContains(t, err, MarkDir+"/id")
	_, _, err = wrong.Inspect(ctx, "old")
	require.ErrorIs(t, err, ErrMisconfigured, "an absent key would pass for a finished delete")
	require.ErrorIs(t, wrong.Delete(ctx, Write{Key: "old", Replaces: "version"}), ErrMisconfigured)
	_, err = wrong.PutPart(ctx, Upload{Key: "shard", ID: "1"}, Part{Number: 1}, nil)
	require.ErrorIs(t, err, ErrMisconfigured)
	require.ErrorIs(t, wrong.ProbeWrite(ctx), ErrMisconfigured)

	right := open(t, DirStore("test", dir), "test")
	right.RequireMark("id")
	require.NoError(t, right.ProbeWrite(ctx))
	name := filepath.Join(dir, MarkDir, "id")
	require.NoError(t, os.Remove(name))
	right.mark.seen.Store(new(time.Now().Add(-markInterval)))
	require.ErrorIs(t, right.ProbeWrite(ctx), ErrMisconfigured)
	require.NoError(t, os.WriteFile(name, nil, 0o600))
	require.NoError(t, right.ProbeWrite(ctx))
}

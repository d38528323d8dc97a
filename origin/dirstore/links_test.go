package dirstore

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
)

func TestUnconfinedDir(t *testing.T) {
	_, dir := tree(t, "file", "../blobs/a", "../blobs/class/b")
	outside := filepath.Join(dir, "../blobs")
	for name, target := range map[string]string{
		"a": "../blobs/a", "class": outside + "/class", "broken": "../blobs/none", "../blobs/class/back": dir,
	} {
		require.NoError(t, os.Symlink(target, filepath.Join(dir, name)))
	}
	o := open(t, New(dir).Unconfined(), "")
	require.Equal(t, []string{"a", "!broken", "class/b", "!class/back", "file"}, listKeys(t, o, "", ""))
	require.Equal(t, []string{"class/b", "!class/back"}, listKeys(t, o, "class/", ""))

	confined := open(t, New(dir), "")
	anyVersion := func(origin.Object, string) error { return nil }
	for _, key := range []string{"class/b", "class/new", "class/new/"} {
		w := origin.Write{Key: key, ID: "1", Approve: anyVersion}
		_, err := o.Put(t.Context(), w, nil)
		require.ErrorIs(t, err, origin.ErrInvalidKey, key)
		require.ErrorIs(t, o.CheckLinks(t.Context(), key, origin.PutChange), origin.ErrInvalidKey, key)
		require.ErrorIs(t, confined.CheckLinks(t.Context(), key, origin.PutChange), origin.ErrInvalidKey, key)
	}
	require.ErrorIs(t, o.Delete(t.Context(), origin.Write{Key: "class/b", Approve: anyVersion}), origin.ErrInvalidKey)
	for _, key := range []string{"a", "a/", "a/new", "file/new", "new/new"} {
		require.NoError(t, o.CheckLinks(t.Context(), key, origin.PutChange), key)
	}
	_, _, err := o.Inspect(t.Context(), "class/b")
	require.NoError(t, err, "a copy inspects its source")
	_, err = o.Put(t.Context(), origin.Write{Key: "a", ID: "1", Approve: anyVersion}, []byte("new"))
	require.NoError(t, err)
	target := open(t, New(outside), "")
	require.Equal(t, []string{"a", "class/b", "!class/back"}, listKeys(t, target, "", ""))
	data, err := os.ReadFile(outside + "/a")
	require.NoError(t, err)
	require.Equal(t, "../blobs/a", string(data))
}

func TestNoDeleteThroughLink(t *testing.T) {
	_, dir := tree(t, "run/step10/model", "run/step10/shards/0")
	for name, target := range map[string]string{
		"run/latest": "step10", "absolute": dir + "/run/step10", "run/best": "step10/model",
	} {
		require.NoError(t, os.Symlink(target, filepath.Join(dir, name)))
	}
	ctx := t.Context()
	remove := func(o *origin.Origin, key string) error {
		return o.Delete(ctx, origin.Write{Key: key, Approve: func(origin.Object, string) error { return nil }})
	}
	confined := open(t, New(dir), "")
	require.NoError(t, os.Mkdir(dir+"/run/step10/empty", 0o755))
	for _, o := range []*origin.Origin{confined, open(t, New(dir).Unconfined(), "")} {
		for _, key := range []string{"run/latest/model", "run/latest/shards/0", "run/latest/empty/", "absolute/model"} {
			require.ErrorIs(t, o.CheckLinks(ctx, key, origin.DeleteChange), origin.ErrInvalidKey, key)
			require.ErrorIs(t, remove(o, key), errDeleteThroughLink, key)
			_, err := os.Stat(filepath.Join(dir, key))
			require.NoError(t, err)
		}
		require.ErrorIs(t, o.CheckLinks(ctx, "run/latest/", origin.DeleteChange), errDeleteThroughLink)
		require.NoError(t, o.CheckLinks(ctx, "run/latest/model", origin.PutChange))
		require.ErrorIs(t, o.CheckLinks(ctx, "absolute/", origin.PutChange), errWriteThroughLink)
		for _, key := range []string{"run/step10/model", "run/best", "run/best/new", "new/new"} {
			require.NoError(t, o.CheckLinks(ctx, key, origin.DeleteChange), key)
		}
	}
	require.NoError(t, remove(confined, "run/best"))
	require.FileExists(t, dir+"/run/step10/model")
	require.NoError(t, remove(confined, "run/step10/model"))
	require.NoFileExists(t, dir+"/run/step10/model")
}

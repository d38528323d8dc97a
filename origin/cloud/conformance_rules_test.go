package cloud

import (
	"bytes"
	"context"
	"errors"
	"net/url"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/origin/direct"
	"github.com/kvd-io/kvd/storage/layout"
)

// These parts of the conformance suite concern rules that only some services have.

// testStorageClass saves, copies and extends large objects that do not have the bucket's default class.
func testStorageClass(t *testing.T, f fixture) {
	ctx := t.Context()
	d := openDirect(t, f.url, time.Minute)
	write := func(key, class string) origin.Write {
		w := origin.Write{Key: f.absolute(key)}
		if class != "" {
			w.Headers = map[string]string{layout.StorageClass: class}
		}
		return w
	}
	check := func(key string, want []byte, hasOtherClass bool) origin.Object {
		obj, err := d.Stat(ctx, f.absolute(key))
		require.NoError(t, err)
		a, err := layout.DecodeAttributes([]byte(obj.Attributes))
		require.NoError(t, err)
		require.Equal(t, hasOtherClass, a.Headers[layout.StorageClass] == f.otherClass, key)
		require.True(t, bytes.Equal(want, readAll(t, f.open(), key)), key)
		return obj
	}
	data := threeParts()
	require.NoError(t, putDirect(ctx, d, write("saved", f.otherClass), data))
	saved := check("saved", data, true)

	for key, class := range map[string]string{"same class": f.otherClass, "default class": ""} {
		_, err := d.Copy(ctx, write(key, class), saved)
		require.NoError(t, err)
		check(key, data, class != "")
	}

	s := d.Create(ctx, write("saved", f.otherClass), direct.StreamOptions{})
	defer s.Abort()
	require.NoError(t, s.CopyRange(d.Open(saved), 0, saved.Size))
	_, err := s.Write([]byte(content))
	require.NoError(t, err)
	_, err = s.Commit()
	require.NoError(t, err)
	check("saved", slices.Concat(data, []byte(content)), true)
}

// testFolders checks that the number of folders does not grow with the uploads.
func testFolders(t *testing.T, f fixture) {
	o := f.openWritable()
	upload := func(key string) []string {
		w := origin.Write{Key: key, ID: "id"}
		u, parts, _ := putParts(t, o, w, 1)
		_, err := o.Complete(t.Context(), w, u, parts)
		require.NoError(t, err)
		folders, err := f.folders(f.dir + "/")
		require.NoError(t, err)
		return folders
	}
	require.ElementsMatch(t, upload("first"), upload("second"))
}

// gcsFolders returns the function subject.folders for a URL in GCS. It finds none in a bucket that has no
// hierarchical namespace, which refuses the request.
func gcsFolders(t *testing.T, rawURL string) func(dir string) ([]string, error) {
	return func(dir string) ([]string, error) {
		d, err := storeAt(t, rawURL).Open("")
		if err != nil {
			return nil, err
		}
		defer d.Close()
		b := d.(assemblingBucket).bucket
		gcs := b.api.(*gcsBucket)
		var page struct{ Items []gcsSource }
		err = gcs.getJSON(t.Context(), gcs.bucket+"/folders", url.Values{"prefix": {b.prefix + dir}}, &page)
		if isRefusal(err) || errors.Is(err, origin.ErrNotFound) {
			t.Log("the bucket lists no folders:", err)
			return nil, nil
		}
		var names []string
		for _, folder := range page.Items {
			names = append(names, folder.Name)
		}
		return names, err
	}
}

// testRegion sends each kind of request as the first of a driver, and without retries.
func testRegion(t *testing.T, f fixture) {
	f.put("key", []byte(content))
	for name, request := range map[string]func(context.Context, origin.Driver) error{
		"head": func(ctx context.Context, d origin.Driver) error {
			_, err := d.Stat(ctx, "key")
			return err
		},
		"get": func(ctx context.Context, d origin.Driver) error {
			_, body, err := d.Read(ctx, origin.Range{Key: "key", Length: 1})
			if err != nil {
				return err
			}
			return body.Close()
		},
		"list": func(ctx context.Context, d origin.Driver) error {
			_, err := d.List(ctx, origin.Query{})
			return err
		},
	} {
		d, err := storeAt(t, f.wrongRegionURL).Open(f.dir)
		require.NoError(t, err)
		require.NoError(t, request(t.Context(), d), name)
		require.NoError(t, d.Close())
	}
	o := openWritableAt(t, f.wrongRegionURL, f.dir)
	upload, err := o.CreateUpload(t.Context(), origin.Write{Key: "new", ID: "id"})
	require.NoError(t, err)
	require.NoError(t, o.Abort(t.Context(), upload))
	require.NoError(t, putDirect(t.Context(), openDirect(t, f.wrongRegionURL, time.Minute),
		origin.Write{Key: f.absolute("new")}, []byte(content)))
}

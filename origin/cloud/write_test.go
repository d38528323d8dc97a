package cloud

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

func openWritable(t *testing.T, url string) *origin.Origin {
	return openWritableAt(t, url, "runs")
}

func openWritableAt(t *testing.T, url, path string) *origin.Origin {
	store := storeAt(t, url)
	o, err := origin.OpenWritable([]origin.Store{store}, store.URL+path, origin.NewMemory(0))
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, o.Close()) })
	return o
}

func startWritableS3(t *testing.T) (*s3test.Server, *s3test.Memory) {
	isolate(t)
	bucket := &s3test.Memory{}
	s := s3test.Start(map[string]s3test.Bucket{"bucket": bucket})
	t.Cleanup(s.Close)
	return s, bucket
}

func readAll(t *testing.T, o *origin.Origin, key string) []byte {
	_, data, err := o.ReadFirst(t.Context(), key, 1<<30, allocate)
	require.NoError(t, err)
	return data
}

func TestWriteFaults(t *testing.T) {
	for name, c := range map[string]struct {
		faults  s3test.Faults
		want    error
		written bool // once the faults have ended
	}{
		"read-only":     {faults: s3test.Faults{ReadOnly: true}, want: origin.ErrDenied, written: false},
		"full":          {faults: s3test.Faults{Full: true}, want: origin.ErrFull, written: false},
		"lost response": {faults: s3test.Faults{Failure: s3test.LostResponse}, want: origin.ErrUncertain, written: true},
		"late":          {faults: s3test.Faults{Failure: s3test.Late}, want: origin.ErrUncertain, written: true},
		// The first request inspects the key, and the second writes it.
		"proxy's page": {
			faults:  s3test.Faults{Failure: s3test.Malformed, Every: 2},
			want:    origin.ErrUncertain,
			written: false,
		},
	} {
		t.Run(name, func(t *testing.T) {
			s, bucket := startWritableS3(t)
			o := openWritable(t, s.BucketURL("bucket"))
			w := origin.Write{Key: "key", ID: "id"}
			s.SetFaults(c.faults)
			_, err := o.Put(t.Context(), w, []byte(content))
			require.ErrorIs(t, err, c.want)
			assert.Equal(t, c.want == origin.ErrUncertain, errors.Is(err, origin.ErrUncertain))
			assert.Nil(t, o.Fault(), "reads are not affected")

			s.SetFaults(s3test.Faults{})
			_, written := bucket.Get("runs/key")
			assert.Equal(t, c.written, written)
			obj, err := o.Put(t.Context(), w, []byte(content))
			require.NoError(t, err)
			assert.Equal(t, content, string(readAll(t, o, "key")))

			if c.want != origin.ErrFull {
				s.SetFaults(c.faults)
				require.ErrorIs(t, o.Delete(t.Context(), origin.Write{Key: "key", Replaces: obj.Version}), c.want)
			}
		})
	}
}

// The store's own error ends a request, whether or not it took effect, so the next one need not wait.
func TestWriteIsRepeatedAfterAnInternalError(t *testing.T) {
	for _, applied := range []bool{false, true} {
		s, _ := startWritableS3(t)
		var failed atomic.Bool
		failing := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.Method != http.MethodPut || failed.Swap(true) {
				s.ServeHTTP(w, r)
				return
			}
			if applied {
				s.ServeHTTP(httptest.NewRecorder(), r)
			}
			w.WriteHeader(http.StatusInternalServerError)
		}))
		defer failing.Close()
		o := openWritable(t, "s3://bucket?anonymous=true&endpoint="+failing.URL)
		_, err := o.Put(t.Context(), origin.Write{Key: "key", ID: "id"}, []byte(content))
		require.NoError(t, err)
		assert.Equal(t, content, string(readAll(t, o, "key")))
		assert.EqualValues(t, 1, s.Counts().Puts)
	}
}

type noMarks struct{}

func (noMarks) MayRecreate(context.Context, string) bool { return false }
func (noMarks) Add(string)                               {}

func TestNewKeyIsInspectedUnlessTheStoreEnforcesConditions(t *testing.T) {
	for name, c := range map[string]struct {
		faults   s3test.Faults
		inspects int64
	}{
		"enforced": {},
		"ignored":  {faults: s3test.Faults{IgnoreConditions: true}, inspects: 1},
		"rejected": {faults: s3test.Faults{RejectConditions: true}, inspects: 1},
	} {
		t.Run(name, func(t *testing.T) {
			s, bucket := startWritableS3(t)
			s.SetFaults(c.faults)
			o := openWritable(t, s.BucketURL("bucket"))
			require.NoError(t, o.Mark(t.Context(), "id"))
			o.RequireMark(func(string) string { return "id" }, noMarks{})
			bucket.Put("runs/taken", []byte("theirs"))
			_, err := o.Put(t.Context(), origin.Write{Key: "taken", ID: "1", ProbablyNew: true}, []byte("ours"))
			require.ErrorIs(t, err, origin.ErrConflict)
			require.Equal(t, "theirs", string(readAll(t, o, "taken")))

			const keys = 10 // so that a periodic check of the mark does not count
			before := s.Counts().Heads
			for i := range keys {
				_, err = o.Put(t.Context(), origin.Write{Key: fmt.Sprint(i), ID: "2", ProbablyNew: true}, nil)
				require.NoError(t, err)
			}
			require.Equal(t, c.inspects, (s.Counts().Heads-before)/keys)
		})
	}
}

func TestMissingBucketIsNotADeletion(t *testing.T) {
	s, _ := startWritableS3(t)
	o := openWritable(t, s.BucketURL("missing"))
	require.ErrorIs(t, o.Delete(t.Context(), origin.Write{Key: "key", Replaces: "7"}), origin.ErrMisconfigured)
}

func TestCanceledWriteIsUncertain(t *testing.T) {
	s, _ := startWritableS3(t)
	o := openWritable(t, s.BucketURL("bucket"))
	s.SetFaults(s3test.Faults{Failure: s3test.Stall, Every: 2})
	ctx, cancel := context.WithCancel(t.Context())
	go func() {
		for s.Counts().Puts == 0 {
			time.Sleep(time.Millisecond)
		}
		cancel()
	}()
	_, err := o.Put(ctx, origin.Write{Key: "key", ID: "id"}, []byte(content))
	require.ErrorIs(t, err, origin.ErrUncertain)
	_, err = o.Put(ctx, origin.Write{Key: "key", ID: "id"}, []byte(content))
	require.ErrorIs(t, err, context.Canceled)
	assert.NotErrorIs(t, err, origin.ErrUncertain, "nothing was sent")
}

func TestDirectoryWrites(t *testing.T) {
	ctx := t.Context()
	dir := t.TempDir()
	runs := filepath.Join(dir, "runs")
	o := openWritable(t, "file://"+dir)
	require.NoError(t, os.Mkdir(runs, 0o777))
	_, err := o.Put(ctx, origin.Write{Key: "a/b", ID: "1"}, nil)
	require.ErrorIs(t, err, origin.ErrMisconfigured, "an empty directory may be a mount point")
	require.NoError(t, o.CheckWritable(ctx))

	w := origin.Write{Key: "a/b", ID: "1"}
	_, err = o.Put(ctx, w, []byte("ours"))
	require.NoError(t, err)
	outside := t.TempDir()
	require.NoError(t, os.Symlink(outside, filepath.Join(runs, "link")))
	for _, key := range []string{"a", "a/b/c", "link/x", origin.UploadDir + "/x", strings.Repeat("x", 300)} {
		_, err = o.Put(ctx, origin.Write{Key: key, ID: "2"}, nil)
		require.ErrorIs(t, err, origin.ErrInvalidKey, key)
	}
	assert.NoFileExists(t, filepath.Join(outside, "x"))

	require.NoError(t, os.WriteFile(filepath.Join(runs, "a/b"), []byte("theirs"), 0o666))
	_, err = o.Put(ctx, w, []byte("ours"))
	require.ErrorIs(t, err, origin.ErrConflict, "a file that was overwritten in place is no longer ours")
}

func TestProbeObjectIsFoundUnderAnotherNameOfItsBucket(t *testing.T) {
	bucket := &s3test.Memory{}
	server := s3test.Start(map[string]s3test.Bucket{"bucket": bucket, "alias": bucket, "other": &s3test.Memory{}})
	t.Cleanup(server.Close)
	at := func(name, path string) *origin.Origin { return openWritableAt(t, server.BucketURL(name), path) }
	err := at("bucket", "team/runs").WithProbeObject(t.Context(), func(probe origin.ProbeObject) error {
		for o, want := range map[*origin.Origin]bool{
			at("alias", ""): true, at("alias", "team"): true, at("alias", "team/runs"): true,
			at("alias", "team/runs/1"): false, at("alias", "runs"): false, at("other", "team/runs"): false,
		} {
			found, err := o.Contains(t.Context(), probe)
			require.NoError(t, err)
			require.Equal(t, want, found, o.URL())
		}
		return nil
	})
	require.NoError(t, err)
}

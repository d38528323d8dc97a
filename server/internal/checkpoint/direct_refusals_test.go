package checkpoint_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// openInterrupted returns a client without a cluster. The first request of a kind for "key" goes to answer
// instead of the bucket.
func openInterrupted(t *testing.T, bucket *s3test.Memory, kind string, answer func(http.ResponseWriter)) *core.Client {
	var interrupted atomic.Bool
	store := startS3(t, bucket, func(w http.ResponseWriter, r *http.Request) bool {
		if r.URL.Path != "/bucket/key" || requestKind(r) != kind || interrupted.Swap(true) {
			return false
		}
		_, _ = io.Copy(io.Discard, r.Body) // or the client may see a reset instead of the answer
		answer(w)
		return true
	})
	t.Cleanup(func() { require.True(t, interrupted.Load()) })
	direct := &core.DirectConfig{
		Store:     store,
		SpoolDir:  t.TempDir(),
		Changed:   func(string) {},
		DialCache: func(context.Context) (*core.Client, error) { return nil, errors.New("no local cache") },
	}
	return openWriter(t, core.Config{Direct: direct}, store.URL)
}

func TestOvertakenCreationConflictsOnlyIfTheKeyExists(t *testing.T) {
	for _, remains := range []bool{false, true} {
		bucket := &s3test.Memory{}
		c := openInterrupted(t, bucket, "complete", func(w http.ResponseWriter) {
			bucket.Put("key", []byte("theirs"))
			if !remains {
				bucket.Delete("key")
			}
			refusal{http.StatusConflict, "ConditionalRequestConflict"}.send(w)
		})
		w, err := c.Create(t.Context(), []byte("key"), core.IfAbsent())
		require.NoError(t, err)
		_, err = w.Write(make([]byte, contestedSize))
		require.NoError(t, err)
		err = w.Close()
		require.Equal(t, remains, errors.Is(err, kvd.ErrConflict), err)
		require.Equal(t, !remains, errors.Is(err, kvd.ErrOriginConflict), err)
	}
}

func TestDirectWriteFromMemoryBeginsAgain(t *testing.T) {
	value := servertest.RandomValue(int(contestedSize))
	for name, c := range map[string]struct {
		kind    string
		refusal refusal
	}{
		"overtaken":    {kind: "complete", refusal: refusal{http.StatusConflict, "ConditionalRequestConflict"}},
		"invalid part": {kind: "complete", refusal: refusal{http.StatusBadRequest, "InvalidPart"}},
		"bad digest":   {kind: "complete", refusal: refusal{http.StatusBadRequest, "BadDigest"}},
		"ended late":   {kind: "complete", refusal: refusal{http.StatusNotFound, "NoSuchUpload"}},
		"ended early":  {kind: "part", refusal: refusal{http.StatusNotFound, "NoSuchUpload"}},
	} {
		refuse := c.refusal.send
		t.Run(name+"/put", func(t *testing.T) {
			bucket := &s3test.Memory{}
			_, err := openInterrupted(t, bucket, c.kind, refuse).Put(t.Context(), []byte("key"), value, core.IfAbsent())
			require.NoError(t, err)
			require.True(t, bytes.Equal(value, bucket.Contents("key")))
		})
		t.Run(name+"/append", func(t *testing.T) {
			bucket := &s3test.Memory{}
			bucket.Put("key", value[:1])
			_, err := openInterrupted(t, bucket, c.kind, refuse).Append(t.Context(), []byte("key"), value[1:])
			require.NoError(t, err)
			require.True(t, bytes.Equal(value, bucket.Contents("key")))
		})
	}
}

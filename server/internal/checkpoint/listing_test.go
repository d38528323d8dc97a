package checkpoint_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

// While MinIO deletes an object, it lists a directory of that name, which turns out to be empty.
func TestUploadDoesNotAppearAsADirectory(t *testing.T) {
	withWaves(t, func(w *waveFixture) {
		keys := []string{"apparent", "real"}
		for _, key := range keys {
			_, err := w.job.Put(w.ctx, []byte(key), nil)
			require.NoError(w, err)
		}
		require.NoError(w, w.job.Flush(w.ctx, nil, nil))
		w.bucket.Put("apparent/file", nil)
		w.bucket.Put("real/file", nil)
		route := func(r s3test.Request) {
			switch {
			case r.Op == s3test.OpDelete:
				time.Sleep(time.Second)
			case r.Op == s3test.OpList && r.Key == "apparent/":
				w.bucket.Delete("apparent/file")
			}
		}
		w.route.Store(&route)
		for _, key := range keys {
			_, err := w.job.Delete(w.ctx, []byte(key))
			require.NoError(w, err)
		}

		var listed []string
		for item, err := range w.job.List(w.ctx, nil, core.Delimiter([]byte("/"))) {
			require.NoError(w, err)
			listed = append(listed, string(item.Key))
		}
		require.Equal(w, []string{"real/"}, listed)
	})
}

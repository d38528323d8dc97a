package filesystem

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin/cloud"
)

// Another host creates the file at the last moment before the mount's repetition arrives.
func TestDirectExclusiveCreateKeepsItsConditionAfterALostResponse(t *testing.T) {
	for _, name := range []string{"job.lock", "job"} {
		b := startBucket(t)
		var creations atomic.Int64
		front := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.Method == http.MethodPut && strings.HasSuffix(r.URL.Path, "/"+name) {
				if creations.Add(1) == 1 {
					b.server.ServeHTTP(httptest.NewRecorder(), r)
					b.Delete(name)
					panic(http.ErrAbortHandler)
				}
				b.Put(name, []byte("theirs"))
			}
			b.server.ServeHTTP(w, r)
		}))
		t.Cleanup(front.Close)
		var err error
		b.store, err = cloud.NewStore(strings.Replace(b.server.BucketURL("bucket"), b.server.URL, front.URL, 1),
			cloud.Messages{})
		require.NoError(t, err)

		require.ErrorIs(t, b.direct().mount().writeFile(name, exclusive, "ours"), syscall.EEXIST)
		require.Equal(t, "theirs", string(b.Contents(name)))
	}
}

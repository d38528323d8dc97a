//go:build servers

package cloud

import (
	"context"
	"crypto/rand"
	"errors"
	"net/http"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/framework/testenv"
)

// TestOwnBucket is the only test that uses the caller's credentials.
func TestOwnBucket(t *testing.T) {
	url := os.Getenv("KVD_TEST_BUCKET")
	require.Regexp(t, `^(s3|gs)://[^/?]`, url, "run make test-bucket URL=s3://BUCKET/PREFIX")
	t.Setenv("AWS_EC2_METADATA_DISABLED", "")
	for _, variable := range testenv.Original() {
		name, value, _ := strings.Cut(variable, "=")
		t.Setenv(name, value)
	}
	conformUnder(t, url)
}

// conformUnder runs the conformance suite in a new directory under a URL, and then empties that.
func conformUnder(t *testing.T, url string) {
	path, query, hasQuery := strings.Cut(url, "?")
	url = strings.TrimSuffix(path, "/") + "/kvd-test-" + rand.Text()
	t.Log("testing under", url)
	if hasQuery {
		url += "?" + query
	}
	defer deleteAll(t, url)

	o := openWritableAt(t, url, "")
	_, err := o.Put(t.Context(), origin.Write{Key: "first", ID: "id"}, []byte(content))
	require.NoError(t, err)
	s := subject{url: url, attributes: objectAttributes(nil)}
	if s.versioned, err = o.KeepsVersions(t.Context(), ""); err != nil {
		s.defects = map[string]string{"history": err.Error()}
	}
	conform(t, s)
}

// deleteAll uses the driver, because an Origin's listings omit hidden objects.
func deleteAll(t *testing.T, url string) {
	store, err := NewStore(url, Messages{})
	require.NoError(t, err)
	d, err := store.Open("")
	require.NoError(t, err)
	defer d.Close()
	next := func(ctx context.Context) (origin.Page, error) { return d.List(ctx, origin.Query{}) }
	for next != nil {
		page, err := next(t.Context())
		if errors.Is(err, origin.ErrEmpty) {
			return
		}
		require.NoError(t, err)
		var deletes errgroup.Group
		deletes.SetLimit(8)
		for _, obj := range page.Objects {
			deletes.Go(func() error { return d.Delete(t.Context(), origin.Write{Key: obj.Key, Replaces: obj.Version}) })
		}
		assert.NoError(t, deletes.Wait(), "delete the directory by hand")
		next = page.Next
	}
}

func TestS3SuiteStaysUnderItsPrefix(t *testing.T) {
	url, bucket := startBehind(t, func(_ http.ResponseWriter, r *http.Request) bool {
		if r.Method != http.MethodGet || !r.URL.Query().Has("versioning") {
			assert.Regexp(t, "^/bucket/?scratch/kvd-test-[A-Z0-9]+/", r.URL.Path+r.URL.Query().Get("prefix"))
		}
		return true
	})
	bucket.Put("scratch/theirs", nil)
	conformUnder(t, strings.Replace(url, "?", "/scratch?", 1))
	require.Equal(t, []string{"scratch/theirs"}, keysIn(bucket))
	require.Empty(t, bucket.Uploads())
}

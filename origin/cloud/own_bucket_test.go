//go:build servers

package cloud

import (
	"context"
	"crypto/rand"
	"errors"
	"iter"
	"net/http"
	neturl "net/url"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/framework/hubtest"
	"github.com/kvd-io/kvd/test/framework/testenv"
)

// TestOwnBucket is the only test that uses the caller's credentials.
func TestOwnBucket(t *testing.T) {
	url := os.Getenv("KVD_TEST_BUCKET")
	require.Regexp(t, `^(s3|gs|az|abfss?|hf)://[^/?]`, url, "run make test-bucket URL=s3://BUCKET/PREFIX")
	t.Setenv("AWS_EC2_METADATA_DISABLED", "")
	for _, variable := range testenv.Original() {
		name, value, _ := strings.Cut(variable, "=")
		t.Setenv(name, value)
	}
	if strings.HasPrefix(url, "s3:") || strings.HasPrefix(url, "gs:") {
		conformUnder(t, url)
	} else {
		checkExisting(t, url)
	}
}

// checkExisting tests a store that kvd cannot write, with the objects that a URL already has.
func checkExisting(t *testing.T, url string) {
	store := storeAt(t, url)
	var requests atomic.Int64
	openDriver := store.Open
	store.Open = func(path string) (origin.Driver, error) {
		d, err := openDriver(path)
		return countingDriver{d, &requests}, err
	}
	o, err := origin.Open([]origin.Store{store}, store.URL, origin.NewMemory(0))
	require.NoError(t, err)
	defer o.Close()
	require.NoError(t, o.Check(t.Context()))
	keys := func(listing iter.Seq2[origin.Object, error]) (keys []string) {
		requests.Store(0)
		for obj, err := range listing {
			require.NoError(t, err)
			keys = append(keys, obj.Key)
		}
		return keys
	}
	scanned := keys(o.Scan(t.Context(), "", false))
	pages := requests.Load()
	slices.Sort(scanned)
	require.Equal(t, scanned, keys(o.List(t.Context(), "", "")))
	const toLearnTheOrder = 2
	require.LessOrEqual(t, requests.Load(), pages+toLearnTheOrder, "sorting takes one scan")
}

// A countingDriver counts the pages of listings.
type countingDriver struct {
	origin.Driver
	pages *atomic.Int64
}

func (d countingDriver) List(ctx context.Context, q origin.Query) (origin.Page, error) {
	return d.count(d.Driver.List(ctx, q))
}

func (d countingDriver) count(page origin.Page, err error) (origin.Page, error) {
	d.pages.Add(1)
	if next := page.Next; next != nil {
		page.Next = func(ctx context.Context) (origin.Page, error) { return d.count(next(ctx)) }
	}
	return page, err
}

// addRules lets a subject have the tests for the rules of its provider. Other services than the
// providers' own need not have storage classes or regions.
func addRules(t *testing.T, s *subject) {
	a, err := resolve(s.url)
	require.NoError(t, err)
	base, rawQuery, _ := strings.Cut(s.url, "?")
	bucketName, _ := splitBucket(strings.TrimPrefix(base, "s3://"))
	switch {
	case a.Service() != "":
	case strings.HasPrefix(s.url, "gs:"):
		s.otherClass = "NEARLINE"
		s.folders = gcsFolders(t, s.url)
	case !(&s3Bucket{name: bucketName}).isDirectoryBucket(): // to which no redirect leads
		query, err := neturl.ParseQuery(rawQuery)
		require.NoError(t, err)
		query.Set("region", "us-east-1")
		if a.S3.Region == "us-east-1" {
			query.Set("region", "us-west-2")
		}
		s.wrongRegionURL = base + "?" + query.Encode()
	}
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
	addRules(t, &s)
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

func TestSuiteForExistingObjects(t *testing.T) {
	h := startHub(t, "org/name")
	h.SetOptions(hubtest.Options{PageSize: 1})
	h.Commit("main", map[string][]byte{"a/b": {1}, "a.txt": {2}, "z/b": {3}})
	checkExisting(t, "hf://org/name")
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

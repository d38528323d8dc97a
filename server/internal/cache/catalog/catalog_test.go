package catalog

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

var start = time.Unix(1_700_000_000, 0)

// list adds a revision whose index and ID are n.
func list(c Catalog, n uint64, prefix string, indexBytes int64) {
	c.Add(&kvdv1.Revision{Id: fmt.Sprint(n), Prefix: []byte(prefix), Index: n, IndexBytes: indexBytes}, start)
}

func revisionsOf(c Catalog) string {
	var ids []string
	for _, r := range c.Revisions {
		ids = append(ids, r.Id)
	}
	return strings.Join(ids, " ")
}

func TestCollectByAge(t *testing.T) {
	c := New()
	for n := range uint64(4) {
		list(c, n+1, "", 1)
	}
	require.NoError(t, c.AddTag(&kvdv1.Tag{Name: "kept", Revision: "1"}))
	c.Collect(start.Add(Retention))
	require.Equal(t, "1 2 3 4", revisionsOf(c))
	require.NoError(t, c.Lease("2", start.Add(Retention)))
	c.Collect(start.Add(Retention + LeaseDuration + time.Hour))
	require.Equal(t, "1 2", revisionsOf(c))
	require.False(t, c.uses(3))
	c.Collect(start.Add(3 * Retention))
	require.Equal(t, "1", revisionsOf(c))
	require.True(t, c.uses(1))

	c.Jobs = []*kvdv1.Job{{Attempt: 10}, {Attempt: 11, FinishedUnixMs: 1}}
	require.True(t, c.uses(10), "a running job's index is not garbage")
	require.False(t, c.uses(11))
}

func TestIndexesOfAChangingDatasetAreLimited(t *testing.T) {
	c := New()
	for n := range uint64(100) {
		list(c, n+1, "a/", minRetainedBytes)
	}
	require.NoError(t, c.Lease("1", start.Add(time.Hour)))
	c.Collect(start.Add(time.Hour))
	require.Len(t, c.Revisions, leasedFactor*retainedFactor)
	c.Collect(start.Add(LeaseDuration))
	require.Equal(t, "1 98 99 100", revisionsOf(c))
}

func TestUnchangedListingChangesNothingForReaders(t *testing.T) {
	c := New()
	list(c, 1, "a/", 1)
	list(c, 2, "a/", 1)
	list(c, 3, "b/", 1)
	list(c, 2, "a/", 1)
	require.Equal(t, "1 2 3", revisionsOf(c))
	list(c, 1, "a/", 1)
	require.Equal(t, "1", c.Latest([]byte("a/")).GetId())
}

func TestEachURLHasItsOwnLimits(t *testing.T) {
	c := New()
	list(c, 1, "quiet/", 1)
	list(c, 2, "quiet/", 1)
	for n := range uint64(maxRetained + 10) {
		list(c, n+3, "busy/", 1)
	}
	c.Collect(start.Add(LeaseDuration))
	require.Len(t, c.Revisions, 2+maxRetained)
	require.NotNil(t, c.Revision("1"))

	for i := range maxTags {
		require.NoError(t, c.AddTag(&kvdv1.Tag{Url: "busy/", Name: fmt.Sprint(i)}))
	}
	require.Error(t, c.AddTag(&kvdv1.Tag{Url: "busy/", Name: "more"}))
	require.NoError(t, c.AddTag(&kvdv1.Tag{Url: "quiet/", Name: "0", Revision: "1"}))
}

func TestManyRevisionsBlockNothing(t *testing.T) {
	const busyPrefixes, last = 10, 2000
	c := New()
	list(c, 1, "quiet/", 1)
	for n := uint64(2); n <= last; n++ {
		list(c, n, fmt.Sprintf("%1000d", n%busyPrefixes), 1)
	}
	require.NoError(t, c.AddTag(&kvdv1.Tag{Name: "kept", Revision: "2"}))
	require.NoError(t, c.CheckSize())
	c.Collect(start)
	require.Less(t, len(c.Revisions), maxUntaggedBytes/1000)
	for _, id := range []string{"1", "2", fmt.Sprint(last)} {
		require.NotNil(t, c.Revision(id), id)
	}
}

func TestInUse(t *testing.T) {
	now := time.Now()
	later := now.Add(LeaseDuration)
	c := New()
	c.Add(&kvdv1.Revision{Id: "a"}, now)
	require.True(t, c.InUse(now))
	require.False(t, c.InUse(later))
	c.Tags = []*kvdv1.Tag{{Name: "v1", Revision: "a"}}
	require.True(t, c.InUse(later))
}

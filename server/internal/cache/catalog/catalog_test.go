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

// list records a listing whose index, revision ID and order are all n.
func list(c Catalog, n uint64, prefix string, refresh bool, indexBytes int64) {
	part := &kvdv1.IndexPart{Prefix: []byte(prefix), Index: n, IndexBytes: indexBytes}
	update := c.Overlay(&kvdv1.Listing{Prefix: part.Prefix, Order: n}, part, refresh)
	c.Listings = update.Listings
	c.Head.Parts = update.Parts
	c.retire(part.Prefix, start)
	c.put(&kvdv1.Revision{Id: fmt.Sprint(n), Prefix: part.Prefix, Parts: []uint64{c.partNumber(part)}}, start)
	c.Collect(start)
}

func headOf(c Catalog) string {
	var parts []string
	for _, p := range c.Head.Parts {
		parts = append(parts, fmt.Sprintf("%s=%d", p.Prefix, p.Index))
	}
	return strings.Join(parts, " ")
}

func revisionsOf(c Catalog) string {
	var ids []string
	for _, r := range c.Revisions {
		ids = append(ids, r.Id)
	}
	return strings.Join(ids, " ")
}

func TestOverlay(t *testing.T) {
	c := New()
	for _, step := range []struct {
		name    string
		order   uint64
		prefix  string
		refresh bool
		want    string
	}{
		{name: "first listing", order: 1, prefix: "a/b/", refresh: false, want: "a/b/=1"},
		{name: "listing a parent keeps its child", order: 5, prefix: "a/", refresh: false, want: "a/=5 a/b/=1"},
		{name: "already listed by its parent", order: 6, prefix: "a/c/", refresh: false, want: "a/=5 a/b/=1"},
		{name: "refresh replaces what started earlier", order: 3, refresh: true, want: "=3 a/=5 a/b/=3"},
		{name: "outdated refresh", order: 2, prefix: "x/", refresh: true, want: "=3 a/=5 a/b/=3"},
		{name: "refresh of a parent", order: 7, prefix: "a/", refresh: true, want: "=3 a/=7"},
		{name: "refresh of everything", order: 8, refresh: true, want: "=8"},
	} {
		list(c, step.order, step.prefix, step.refresh, 1)
		require.Equal(t, step.want, headOf(c), step.name)
	}
	list(c, 9, "a/", true, 1)
	parts := c.Without([]byte("a/")).Parts
	require.Len(t, parts, 2, "the older entries of the parent must not reappear")
	require.Empty(t, c.Without(nil).Listings)
	require.Empty(t, c.Without(nil).Parts)
}

func TestCollectByAge(t *testing.T) {
	c := New()
	for n := range uint64(4) {
		list(c, n+1, "", true, 1)
	}
	require.NoError(t, c.AddTag(&kvdv1.Tag{Name: "kept", Revision: "1"}))
	c.Collect(start.Add(Retention))
	require.Equal(t, "1 2 3 4", revisionsOf(c))
	require.NoError(t, c.Lease("2", start.Add(Retention)))
	c.Collect(start.Add(Retention + time.Hour))
	require.Equal(t, "1 2 4", revisionsOf(c))
	require.False(t, c.uses(3))
	c.Collect(start.Add(Retention + LeaseDuration))
	require.Equal(t, "1 4", revisionsOf(c))
	require.True(t, c.uses(1))

	c.Jobs = []*kvdv1.Job{{Attempt: 10}, {Attempt: 11, FinishedUnixMs: 1}}
	require.True(t, c.uses(10), "a running job's index is not garbage")
	require.False(t, c.uses(11))
}

func TestFirstListingsDisplaceNothing(t *testing.T) {
	c := New()
	for n := range uint64(7) {
		list(c, n+1, "a/", true, minRetainedBytes)
	}
	require.Equal(t, "3 4 5 6 7", revisionsOf(c))
	for n := uint64(8); len(c.Head.Parts) < 50; n++ {
		list(c, n, fmt.Sprint(n, "/"), false, minRetainedBytes)
	}
	require.Len(t, c.Revisions, 5+49)
}

func TestEachURLHasItsOwnLimits(t *testing.T) {
	c := New()
	list(c, 1, "quiet/", true, 1)
	list(c, 2, "quiet/", true, 1)
	for n := range uint64(maxRetained + 10) {
		list(c, n+3, "busy/", true, 1)
	}
	require.Len(t, c.Revisions, 2+maxRetained+1)
	require.NotNil(t, c.Revision("1"))

	for i := range maxTags {
		require.NoError(t, c.AddTag(&kvdv1.Tag{Url: "busy/", Name: fmt.Sprint(i)}))
	}
	require.Error(t, c.AddTag(&kvdv1.Tag{Url: "busy/", Name: "more"}))
	require.NoError(t, c.AddTag(&kvdv1.Tag{Url: "quiet/", Name: "0", Revision: "1"}))
}

func TestOldRevisionsYieldToNewOnes(t *testing.T) {
	c := New()
	list(c, 1, "a/", true, 1)
	for n := 2; n < 200; n++ {
		c.Add(&kvdv1.Revision{Id: fmt.Sprint(n), Prefix: fmt.Appendf(nil, "%10000d", n)}, start)
	}
	require.Error(t, c.CheckSize())
	c.Collect(start)
	require.NoError(t, c.CheckSize())
	require.NotNil(t, c.Revision("1"))
	require.Nil(t, c.Revision("2"))
	require.NotNil(t, c.Revision("199"))
}

func TestWatermarksDoNotSurviveARestore(t *testing.T) {
	c := New()
	c.Jobs = []*kvdv1.Job{{Watermark: 7}}
	c.Listings = []*kvdv1.Listing{{Watermark: 7}}
	c.recordWatermarkCluster("old")
	c.dropForeignWatermarks("old")
	require.EqualValues(t, 7, c.Listings[0].Watermark)
	c.dropForeignWatermarks("new")
	require.Zero(t, c.Listings[0].Watermark)
	require.Zero(t, c.Jobs[0].Watermark)
}

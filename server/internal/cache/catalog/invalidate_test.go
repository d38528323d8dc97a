package catalog

import (
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/dirset"
)

func TestInvalidationsStaySmallAndComplete(t *testing.T) {
	const jobs = 400
	c := Catalog{&kvdv1.Catalog{Head: &kvdv1.Head{}}}
	dirOf := func(job uint64) string { return fmt.Sprintf("proj/runs/%d/", job) }
	for job := range uint64(jobs) {
		c.Invalidate(dirset.Set{dirOf(job)})
		c.Head.Version++
	}
	require.LessOrEqual(t, proto.Size(&kvdv1.Head{Invalidations: c.Head.Invalidations}), maxInvalidationBytes)

	invalidatedAfter := func(version uint64, dir string) bool {
		return slices.ContainsFunc(c.Head.Invalidations, func(i *kvdv1.Invalidation) bool {
			return i.Version > version && dirset.Set(i.Directories).Overlaps(dir)
		})
	}
	for job := range uint64(jobs) {
		require.True(t, invalidatedAfter(job, dirOf(job)), job)
	}
	require.False(t, invalidatedAfter(jobs-100, "proj/runs/running/"))
	require.False(t, invalidatedAfter(0, "proj/data/"))
}

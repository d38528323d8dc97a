//go:build e2e

package mount

import (
	"fmt"
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

func TestStoreThatListsOutOfOrder(t *testing.T) {
	const files, dirs = 3500, 20
	bucket := &s3test.Memory{}
	for i := range files {
		bucket.Put(fmt.Sprint("file", i), []byte("x"))
	}
	for i := range dirs {
		bucket.Put(fmt.Sprint("file", i, ".d/nested"), []byte("x"))
	}
	origin := s3test.Start(map[string]s3test.Bucket{"b": bucket})
	defer origin.Close()
	origin.SetFaults(s3test.Faults{Unordered: true})
	c := ownCluster(t, 1, "--store="+origin.BucketURL("b"))
	cache := c.namespace(t, admin.NamespaceSpec{Origin: "s3://b"})
	other := ownCluster(t, 1, "--store="+origin.BucketURL("b"))
	writable := other.namespace(t, admin.NamespaceSpec{Origin: "s3://b", Writable: true})
	writable.put("file1000", "replaced")
	for _, ns := range []*namespace{cache, writable} {
		entries, err := os.ReadDir(ns.mount().dir)
		require.NoError(t, err)
		require.Equal(t, files+dirs, len(entries))
		keys := ns.keys()
		require.Equal(t, files+dirs, len(keys))
		require.IsIncreasing(t, keys)
	}
}

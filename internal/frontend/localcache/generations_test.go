package localcache

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/compat"
)

func TestOtherGenerationsAreReadButNotServed(t *testing.T) {
	const service = "s3"
	root := t.TempDir()
	create := func(cache, data string) string {
		path := filepath.Join(root, cache+"-1"+hostSuffix(root), data)
		require.NoError(t, os.MkdirAll(path, 0o700))
		return path
	}
	own := create(servicePrefix(service)+generation, DataName)
	later := create(servicePrefix(service)+"99.99.5", DataName)
	first := create(CachePrefix+ShortName(service, "5", "26"), DataName)
	guest := create(CachePrefix+ShortName(service, "5", "29"), DataName+"-15")
	create(CachePrefix+ShortName("another service", "5", "29"), DataName)

	require.Equal(t, []string{guest, first}, OtherGenerations(root, service))
	require.NoError(t, CheckGeneration(filepath.Dir(own)))
	for _, data := range []string{later, first, guest} {
		require.ErrorIs(t, CheckGeneration(filepath.Dir(data)), compat.ErrIncompatible)
	}
}

package state

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/clustertest"
	"github.com/kvd-io/kvd/storage/index"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func (c *cluster) openArchive() *Archive {
	a := NewArchive(c.third.client.storesAt(stateURL), func() string { return stateURL })
	c.t.Cleanup(a.Close)
	return a
}

func TestArchiveTellsDamageFromOutages(t *testing.T) {
	type test struct {
		namespace uint32
		index     uint64
		fault     fault
		wantErr   error
	}
	clustertest.RunCases(t, map[string]test{
		"saved":                {namespace: dataset, index: firstIndex, fault: healthy},
		"never saved":          {namespace: dataset, index: secondIndex, fault: healthy, wantErr: index.ErrDamaged},
		"of another namespace": {namespace: runs, index: firstIndex, fault: healthy, wantErr: index.ErrDamaged},
		"outage":               {namespace: dataset, index: firstIndex, fault: unavailable, wantErr: origin.ErrUnavailable},
	}, func(t *testing.T, test test) {
		c := startCluster(t)
		c.kill()
		c.inject(test.fault)
		_, err := readIndex(t.Context(), c.openArchive().OpenIndex(test.namespace, test.index))
		require.ErrorIs(t, err, test.wantErr)
	})
}

func TestArchiveFindsAnIndexThatWasWrittenAgain(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		c := startCluster(t)
		file := c.openArchive().OpenIndex(dataset, firstIndex)
		c.bucket.Delete(c.indexKey())
		_, err := readIndex(t.Context(), file)
		require.ErrorIs(t, err, index.ErrDamaged)

		elapse(collectionPeriod)
		got, err := readIndex(t.Context(), file)
		require.NoError(t, err)
		require.Equal(t, indexContents(firstIndex), got)
	})
}

package cloud

import (
	"bytes"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// Google's uploads are objects that kvd composes, so writers of one key could mix up their parts. Package
// checkpoint has the same test for S3, with and without a cluster.
func TestCompetingWritersInGCS(t *testing.T) {
	testutil.Slow(t)
	const (
		url     = "gs://bucket"
		writers = 3
		rounds  = 2
	)
	bucket := startGCS(t)
	// Writer n saves the bytes from offset n on, so the size of an object tells whose it should be.
	data := threeParts()
	seed := testutil.Seed(t)
	reader := openWritableAt(t, url, "")
	for round := range rounds {
		var saves errgroup.Group
		for n := range writers {
			d := openDirect(t, url, time.Minute)
			deletesFirst := rand.New(rand.NewPCG(seed, uint64(round*writers+n))).IntN(2) == 0
			saves.Go(func() error {
				if deletesFirst {
					if _, err := d.Delete(t.Context(), origin.Write{Key: "key"}); err != nil {
						return err
					}
				}
				return putDirect(t.Context(), d, origin.Write{Key: "key"}, data[n:])
			})
		}
		require.NoError(t, saves.Wait())
		stored := readAll(t, reader, "key")
		n := len(data) - len(stored)
		require.True(t, n >= 0 && n < writers && bytes.Equal(data[n:], stored), "the object is no writer's file")
		require.Len(t, bucket.objects, 1)
	}
}

package checkpoint_test

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// writeOrder returns a new client's keys in the order of their writes, and those that have a record.
func writeOrder(s *servertest.BucketFixture, cfg core.Config) (keys, recorded []string) {
	c := s.Open(cfg)
	defer c.Close()
	items, _, err := c.ListInWriteOrder(s.Ctx, nil)
	require.NoError(s.T, err)
	for _, item := range items {
		keys = append(keys, string(item.Key))
	}
	assert.EqualValues(s.T, len(items), items[len(items)-1].WriteOrder, "some items have the same rank")
	for item, err := range c.List(s.Ctx, nil) {
		require.NoError(s.T, err)
		if item.WriteOrder != 0 {
			recorded = append(recorded, string(item.Key))
		}
	}
	return keys, recorded
}

// A rename or a delete of a checkpoint must find its marker however many records the cluster has removed.
func TestOrderOfWritesOutlastsTheirRecords(t *testing.T) {
	servertest.WithBucket(t, 1, func(t *testing.T, s *servertest.BucketFixture) {
		s.WholeSeconds.Store(true)
		cfg, _ := s.Grant("runs/")
		cfg.Namespace = servertest.BucketURL + "runs/job/"
		job := s.Open(cfg)
		random := rand.New(rand.NewPCG(testutil.Seed(t), 0))
		var written []string
		for _, number := range random.Perm(30) {
			key := fmt.Sprintf("%s/%d", []string{"read", "idle"}[number%2], number)
			s.Save(job, key, "data")
			written = append(written, key)
			if random.IntN(5) == 0 {
				time.Sleep(time.Second)
			}
		}
		require.NoError(t, job.Flush(s.Ctx, nil, nil))
		require.NoError(t, job.Close())

		readerCfg := cfg
		readerCfg.Writable = false
		readerCfg.MaxAge = time.Second
		reader := s.Open(readerCfg)
		defer reader.Close()
		for range 3 * servertest.IdleTime / time.Second {
			s.RequireFile(reader, "read/0", "data")
			time.Sleep(time.Second)
		}
		keys, recorded := writeOrder(s, cfg)
		require.Len(t, recorded, len(written)/2)
		require.NotContains(t, strings.Join(recorded, " "), "idle/")
		assert.Equal(t, written, keys, "with the records of one directory")

		awaitCleanup(s)
		keys, recorded = writeOrder(s, cfg)
		require.Empty(t, recorded)
		assert.Equal(t, written, keys, "without records")

		// The marker waits for an upload that fails, so the bucket has neither file.
		s.Refused.Store(true)
		job = s.Open(cfg)
		defer job.Close()
		for _, key := range []string{"idle/stuck", "done"} {
			s.Save(job, key, "data")
			written = append(written, key)
		}
		keys, _ = writeOrder(s, cfg)
		assert.Equal(t, written, keys, "with dirty files")
		s.Refused.Store(false)
	})
}

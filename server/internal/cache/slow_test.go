package cache_test

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/base/logutil"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/s3test"
)

func TestSlowFetchesAreLogged(t *testing.T) {
	const slowKeys = logutil.Burst + 2
	servertest.Virtual(t, func(t *testing.T) {
		bucket := &s3test.Memory{}
		bucket.Put("fast", []byte("value"))
		for i := range slowKeys {
			bucket.Put(fmt.Sprint("slow", i), []byte("value"))
		}
		store := bucket.Store("far", func(_ context.Context, r s3test.Request, serve func() error) error {
			if strings.Contains(r.Key, "slow") {
				time.Sleep(logutil.SlowFetch)
			}
			return serve()
		})
		var log servertest.LogBuffer
		c := servertest.StartCache(t, 1, func(cfg *server.Config) {
			cfg.Stores = append(cfg.Stores, store)
			cfg.Logger = slog.New(slog.NewTextHandler(&log, nil))
		})
		view := servertest.MustAt(t, c.Dial(store.URL), "")
		get := func(key string) {
			_, err := view.Get(c.Ctx, []byte(key))
			assert.NoError(t, err)
		}
		get("fast")
		require.Zero(t, log.Count(`msg="slow`))

		var readers sync.WaitGroup
		for i := range slowKeys {
			readers.Go(func() { get(fmt.Sprint("slow", i)) })
		}
		readers.Wait()
		time.Sleep(time.Second) // The node logs after it has responded.
		require.Regexp(t, `slow fetch.*phases.cache=0s phases.load=3s phases.send=0s`, log.String())
		require.Regexp(t, `key=slow.*phases.memory=0s phases.response=3s phases.transfer=0s phases.cache=0s`, log.String())
		require.Equal(t, logutil.Burst, log.Count("slow fetch"))
		require.Equal(t, logutil.Burst, log.Count("slow read from the origin"))
	})
}

package cache_test

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/servertest"
)

// unsortedDriver lists a number of empty objects in reverse order, and takes a while for each page.
type unsortedDriver struct {
	origin.Driver
	objects, pages atomic.Int64
}

func (d *unsortedDriver) List(context.Context, origin.Query) (origin.Page, error) {
	return d.page(d.objects.Load()), nil
}

func (d *unsortedDriver) page(end int64) origin.Page {
	const pageSize = 1000
	time.Sleep(20 * time.Millisecond)
	d.pages.Add(1)
	page := origin.Page{Unsorted: true}
	for i := max(end-pageSize, 0); i < end; i++ {
		page.Objects = append(page.Objects, origin.Object{Key: fmt.Sprintf("%06d", i), Version: "1"})
	}
	if end > pageSize {
		page.Next = func(context.Context) (origin.Page, error) { return d.page(end - pageSize), nil }
	}
	return page
}

// countKeys returns the number of keys in a listing, which must be in order.
func countKeys(t *testing.T, c *core.Client, opts ...core.ListOption) (n int) {
	last := ""
	for item, err := range c.List(t.Context(), nil, append(opts, core.KeysOnly())...) {
		if err != nil || string(item.Key) <= last {
			t.Errorf("%q follows %q: %v", item.Key, last, err)
			break
		}
		last = string(item.Key)
		n++
	}
	return n
}

// withUnsortedOrigin runs a test on a node that has learned that its origin does not list in order.
func withUnsortedOrigin(t *testing.T, test func(*testing.T, *core.Client, *unsortedDriver)) {
	servertest.WithCache(t, 1, func(t *testing.T, c *servertest.CacheFixture) {
		d := &unsortedDriver{Driver: c.Driver.Driver}
		c.Driver.Driver = d
		d.objects.Store(1)
		require.Equal(t, 1, countKeys(t, c.Client))
		d.pages.Store(0)
		test(t, c.Client, d)
	})
}

func TestClientsShareScansOfAnUnsortedOrigin(t *testing.T) {
	withUnsortedOrigin(t, func(t *testing.T, c *core.Client, d *unsortedDriver) {
		const objects = 60_000 // more than the node sorts in memory
		d.objects.Store(objects)
		require.Equal(t, objects, countKeys(t, c))
		// A client asks for the first page separately, and the node may find its scan too old for the rest.
		require.LessOrEqual(t, d.pages.Swap(0), int64(2*60))

		d.objects.Store(6000)
		var clients sync.WaitGroup
		for range 8 {
			clients.Go(func() { assert.Equal(t, 6000, countKeys(t, c), "a new listing does not use the old scan") })
		}
		clients.Wait()
		require.LessOrEqual(t, d.pages.Load(), int64(3*6), "those who miss the start of a scan share the next")
	})
}

func TestPagesOfAListingShareScans(t *testing.T) {
	withUnsortedOrigin(t, func(t *testing.T, c *core.Client, d *unsortedDriver) {
		const pages, pageSize = 10, 1000
		d.objects.Store(pages * pageSize)
		began := time.Now()
		var after []byte
		for page := range pages {
			time.Sleep(time.Second)
			require.Equal(t, pageSize, countKeys(t, c, core.StartAfter(after), core.Limit(pageSize), core.Continues(began)))
			after = fmt.Appendf(nil, "%06d", (page+1)*pageSize-1)
		}
		require.LessOrEqual(t, d.pages.Load(), int64(2*pages))
	})
}

package filesystem

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/test/framework/s3test"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// An unsortedDriver lists in reverse order, in pages that each take a while.
type unsortedDriver struct {
	origin.Driver
	pages, delay *atomic.Int64
}

func (unsortedDriver) IsUnsorted() bool { return true }

func (d unsortedDriver) List(ctx context.Context, q origin.Query) (origin.Page, error) {
	all, err := d.Driver.List(ctx, q)
	return d.page(all.Objects), err
}

func (d unsortedDriver) page(left []origin.Object) origin.Page {
	d.pages.Add(1)
	time.Sleep(time.Duration(d.delay.Load()))
	start := max(len(left)-pageSize, 0)
	page := origin.Page{Objects: left[start:], Unsorted: true}
	if start > 0 {
		page.Next = func(context.Context) (origin.Page, error) { return d.page(left[:start]), nil }
	}
	return page
}

func TestDirectoryOfAnUnsortedStore(t *testing.T) {
	const pages = 6
	var listed, delay atomic.Int64
	b := &bucket{Memory: &s3test.Memory{}, t: t}
	b.store = b.Store("bucket", nil)
	open := b.store.Open
	b.store.Open = func(path string) (origin.Driver, error) {
		driver, err := open(path)
		return unsortedDriver{Driver: driver, pages: &listed, delay: &delay}, err
	}
	var want []string
	for i := range pages * pageSize {
		want = append(want, fmt.Sprintf("%05d", i))
		b.Put(want[len(want)-1], nil)
	}
	const timeout = time.Second
	m := b.direct().mount(withTimeout(timeout), withMaxAge(time.Hour))
	names := func(t *testing.T) []string {
		entries, err := m.list(".")
		require.NoError(t, err)
		return namesOf(entries)
	}

	t.Run("is scanned once", func(t *testing.T) {
		listed.Store(0)
		require.True(t, slices.Equal(want, names(t)))
		require.EqualValues(t, pages, listed.Load())

		b.Put("new", nil)
		require.Contains(t, names(t), "new", "another listing has its own scan")
	})

	t.Run("does not bring back a removed file", func(t *testing.T) {
		d, err := m.openDir(".")
		require.NoError(t, err)
		_, err = d.take(10)
		require.NoError(t, err)
		removed := want[len(want)-1]
		require.NoError(t, m.remove(removed))
		for {
			entries, attrs, err := d.next()
			require.NoError(t, err)
			if len(entries) == 0 {
				break
			}
			if i := slices.Index(namesOf(entries), removed); i >= 0 {
				require.Zero(t, attrs[i].NodeId)
			}
		}
	})

	t.Run("may take longer than the timeout", func(t *testing.T) {
		testutil.Slow(t)
		delay.Store(int64(timeout / 4))
		require.Contains(t, names(t), "new")
	})
}

package origin

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/testutil"
)

// fixedOrder is a store that lists its keys in the order of a slice.
type fixedOrder struct {
	Driver
	keys     []string
	pageSize int
	requests int
}

func (f *fixedOrder) Close() error { return nil }

func (f *fixedOrder) List(_ context.Context, q Query) (Page, error) {
	if q.After != "" && !slices.IsSorted(f.keys) {
		return Page{}, errors.New("an unsorted store cannot start after a key")
	}
	return f.page(slices.DeleteFunc(slices.Clone(f.keys), func(key string) bool { return key <= q.After })), nil
}

func (f *fixedOrder) page(keys []string) (page Page) {
	f.requests++
	n := min(len(keys), f.pageSize)
	for _, key := range keys[:n] {
		page.Objects = append(page.Objects, Object{Key: key})
	}
	if n < len(keys) {
		page.Next = func(context.Context) (Page, error) { return f.page(keys[n:]), nil }
	}
	return page
}

func (f *fixedOrder) open(t *testing.T) *Origin {
	store := Store{URL: "s3://b/", Open: func(string) (Driver, error) { return f, nil }}
	o, err := Open([]Store{store}, store.URL, NewMemory(1<<20))
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, o.Close()) })
	return o
}

func numberedKeys(n int) []string {
	keys := make([]string, n)
	for i := range keys {
		keys[i] = fmt.Sprintf("%04d", i)
	}
	return keys
}

// firstKeys returns up to limit keys of a listing.
func firstKeys(listing iter.Seq2[Object, error], limit int) (keys []string, err error) {
	for obj, err := range listing {
		if err != nil {
			return keys, err
		}
		keys = append(keys, obj.Key)
		if len(keys) == limit {
			break
		}
	}
	return keys, nil
}

// A caller that resumes after its last key gets every key once, even if each call reaches a node
// that has not listed the origin before.
func TestListSortsAnyOrder(t *testing.T) {
	rng := rand.New(rand.NewPCG(testutil.Seed(t), 0))
	for round := range 100 {
		want := numberedKeys(1 + rng.IntN(200))
		store := &fixedOrder{keys: slices.Clone(want), pageSize: 1 + rng.IntN(60)}
		if round%4 > 0 {
			rng.Shuffle(len(want), func(i, j int) { store.keys[i], store.keys[j] = store.keys[j], store.keys[i] })
		}
		o := store.open(t)
		var got []string
		for after := ""; ; after = got[len(got)-1] {
			if rng.IntN(2) == 0 {
				o = store.open(t)
			}
			keys, err := firstKeys(o.List(t.Context(), "", after), 1+rng.IntN(80))
			require.NoError(t, err)
			if len(keys) == 0 {
				break
			}
			got = append(got, keys...)
		}
		require.Equal(t, want, got)
	}
}

func TestListOfSortedStoreStaysLazy(t *testing.T) {
	store := &fixedOrder{keys: numberedKeys(1000), pageSize: 100}
	o := store.open(t)
	for _, requests := range []int{3, 1} {
		store.requests = 0
		keys, err := firstKeys(o.List(t.Context(), "", "0500"), 1)
		require.NoError(t, err)
		require.Equal(t, []string{"0501"}, keys)
		require.Equal(t, requests, store.requests)
	}
}

func TestListFailsIfOrderBreaksLate(t *testing.T) {
	want := numberedKeys(500)
	o := (&fixedOrder{keys: slices.Concat(want[1:], want[:1]), pageSize: 100}).open(t)
	_, err := firstKeys(o.List(t.Context(), "", ""), -1)
	require.ErrorIs(t, err, ErrChanged)
	got, err := firstKeys(o.List(t.Context(), "", ""), -1)
	require.NoError(t, err)
	require.Equal(t, want, got)
}

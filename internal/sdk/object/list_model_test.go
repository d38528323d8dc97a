package object_test

import (
	"cmp"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/storage/layout"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

// modelInlineBytes is the size above which a value of TestListModel has chunks.
const modelInlineBytes = 4000

// A modelItem has what TestListModel compares of a listed item.
type modelItem struct {
	Key, Value, ETag  string
	Version           uint64
	Size              int64
	IsPrefix, Expires bool
}

type modelQuery struct {
	Prefix, StartAfter, StartAt, EndBefore, Delimiter string
	Limit                                             int
	KeysOnly                                          bool
	Consistency                                       kvd.Consistency
}

// A listModel is a map that receives the same writes as a cluster.
type listModel struct {
	*servertest.LargeValueFixture
	rng   *rand.Rand
	items map[string]modelItem
}

// text has few different bytes, so that keys, bounds and delimiters often overlap.
func (m *listModel) text(minLength, maxLength int) string {
	const alphabet = "ab/:\x00\xfe"
	b := make([]byte, minLength+m.rng.IntN(maxLength-minLength+1))
	for i := range b {
		b[i] = alphabet[m.rng.IntN(len(alphabet))]
	}
	return string(b)
}

func (m *listModel) put(t *testing.T, count int, ttl time.Duration) (keys []string) {
	entries := make([]kvd.Entry, count)
	for i := range entries {
		size := m.rng.IntN(20)
		if m.rng.IntN(100) == 0 { // on both sides of the limits for values in pages and in records
			size = []int{1024, 1025, modelInlineBytes, modelInlineBytes + 1}[m.rng.IntN(4)]
		}
		entries[i] = kvd.Entry{Key: []byte(m.text(1, 14)), Value: []byte(m.text(size, size))}
	}
	var opts []core.WriteOption
	if ttl > 0 {
		opts = append(opts, core.TTL(ttl))
	}
	for i, result := range m.Client.PutMany(t.Context(), entries, opts...) {
		require.NoError(t, result.Err)
		key := string(entries[i].Key)
		keys = append(keys, key)
		m.items[key] = modelItem{
			Key:     key,
			Value:   string(entries[i].Value),
			ETag:    layout.ETag(layout.Digest(entries[i].Value)),
			Version: result.Version,
			Size:    int64(len(entries[i].Value)),
			Expires: ttl > 0,
		}
	}
	return keys
}

func (m *listModel) randomQuery() modelQuery {
	sometimes := func(s string) string { return []string{s, "", ""}[m.rng.IntN(3)] }
	q := modelQuery{
		Prefix:      m.text(0, 3),
		Delimiter:   sometimes(m.text(1, 2)),
		Limit:       []int{0, 0, 1 + m.rng.IntN(10), 1 + m.rng.IntN(2000)}[m.rng.IntN(4)],
		KeysOnly:    m.rng.IntN(4) == 0,
		Consistency: []kvd.Consistency{kvd.DefaultConsistency, kvd.Stale}[m.rng.IntN(2)],
	}
	q.StartAfter = sometimes(q.Prefix + m.text(0, 3))
	q.StartAt = sometimes(q.Prefix + m.text(0, 3))
	q.EndBefore = sometimes(q.Prefix + m.text(0, 3))
	return q
}

func (m *listModel) want(q modelQuery, sortedKeys []string) (items []modelItem) {
	for _, key := range sortedKeys {
		rest, ok := strings.CutPrefix(key, q.Prefix)
		if !ok {
			continue
		}
		item := m.items[key]
		if directory, _, found := strings.Cut(rest, q.Delimiter); found && q.Delimiter != "" {
			item = modelItem{Key: q.Prefix + directory + q.Delimiter, IsPrefix: true}
		}
		if q.KeysOnly {
			item.Value = ""
		}
		isWithin := item.Key > q.StartAfter && item.Key >= q.StartAt && (q.EndBefore == "" || item.Key < q.EndBefore)
		if isWithin && (len(items) == 0 || items[len(items)-1] != item) {
			items = append(items, item)
		}
	}
	return items[:min(len(items), cmp.Or(q.Limit, len(items)))]
}

// got lists the cluster, and calls interrupt before the item at the given position.
func (m *listModel) got(t *testing.T, q modelQuery, position int, interrupt func()) (items []modelItem) {
	opts := []core.ListOption{
		core.StartAfter([]byte(q.StartAfter)), core.StartAt([]byte(q.StartAt)), core.EndBefore([]byte(q.EndBefore)),
		core.Delimiter([]byte(q.Delimiter)), core.Limit(q.Limit), core.ListConsistency(q.Consistency),
	}
	if q.KeysOnly {
		opts = append(opts, core.KeysOnly())
	}
	for it, err := range m.Client.List(t.Context(), []byte(q.Prefix), opts...) {
		require.NoError(t, err)
		if len(items) == position {
			interrupt()
		}
		items = append(items, modelItem{
			Key:      string(it.Key),
			Value:    string(it.Value),
			ETag:     it.ETag,
			Version:  it.Version,
			Size:     it.Size,
			IsPrefix: it.IsPrefix,
			Expires:  !it.Expires.IsZero(),
		})
		// The caller owns these, so overwriting them must not affect other items or pages.
		clear(it.Key[:cap(it.Key)])
		clear(it.Value[:cap(it.Value)])
	}
	return items
}

func startListModel(t *testing.T, seed uint64, shards uint32) *listModel {
	cluster := servertest.Start(t, 3, shards, func(cfg *server.Config) { cfg.MaxInlineBytes = modelInlineBytes })
	c := &servertest.LargeValueFixture{Cluster: cluster}
	c.ClientConfig = core.Config{Config: kvd.Config{
		Endpoints: []string{c.Nodes[0].Address()},
		Dialer:    servertest.Dial,
		Transport: kvd.TransportGRPC,
	}}
	c.Client = c.Dial()
	return &listModel{LargeValueFixture: c, rng: rand.New(rand.NewPCG(seed, 0)), items: map[string]modelItem{}}
}

// TestListModel compares random listings with the contents of a map. In a namespace that evicts, pages
// have no values, just like the pages of an older node.
func TestListModel(t *testing.T) {
	const shards = 5 // so that the nodes lead different numbers of shards
	seed := testutil.Seed(t)
	rounds := 10
	if testutil.Brief() {
		rounds = 2
	}
	for _, test := range []struct {
		namespace admin.NamespaceSpec
		keys      int
	}{
		{namespace: admin.NamespaceSpec{Name: "durable"}, keys: 16_000}, // enough for a page that is read ahead
		{namespace: admin.NamespaceSpec{Name: "evicting", Evict: true, StorageQuota: 1 << 30}, keys: 2000},
	} {
		t.Run(test.namespace.Name, func(t *testing.T) {
			servertest.Virtual(t, func(t *testing.T) {
				m := startListModel(t, seed, shards)
				m.UseNamespace(test.namespace)
				m.put(t, test.keys, 0)
				for round := range rounds {
					m.put(t, 300, time.Hour)
					for _, key := range m.put(t, 300, time.Second) {
						delete(m.items, key)
					}
					time.Sleep(time.Second + time.Millisecond) // the followers also catch up
					keys := slices.Sorted(maps.Keys(m.items))
					moveLeaders := func() { m.RotateLeaders(shards, round) }
					all := m.got(t, modelQuery{}, m.rng.IntN(len(keys)), moveLeaders)
					require.Equal(t, m.want(modelQuery{}, keys), all)
					for range 100 {
						q := m.randomQuery()
						require.Equal(t, m.want(q, keys), m.got(t, q, -1, nil), "%#v", q)
					}
				}
			})
		})
	}
}

func TestListSmallValues(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		const keys = 600
		m := startListModel(t, 0, 3)
		var entries []kvd.Entry
		for i := range keys {
			entries = append(entries, kvd.Entry{Key: fmt.Appendf(nil, "%03d", i), Value: make([]byte, i)})
		}
		for _, result := range m.Client.PutMany(t.Context(), entries, core.TTL(time.Minute)) {
			require.NoError(t, result.Err)
		}
		gets := m.CountCalls(kvdv1.KV_GetMany_FullMethodName, func() {
			require.Len(t, m.got(t, modelQuery{}, -1, nil), keys)
		})
		require.Zero(t, gets, "the values come with the keys")

		slow := m.got(t, modelQuery{}, 0, func() { time.Sleep(time.Minute) })
		require.Less(t, len(slow), keys/2, "values that expire during the iteration are omitted")
	})
}

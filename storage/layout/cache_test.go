package layout

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCacheNamesCoverEveryInput(t *testing.T) {
	scope := CacheScope{Seed: 1, Namespace: 1}
	m := scope.Manifest([]byte("key"), "v", 1)
	seen := map[ValueID]bool{}
	for i, id := range []ValueID{
		m.ID,
		CacheScope{Seed: 2, Namespace: 1}.Manifest([]byte("key"), "v", 1).ID,
		CacheScope{Seed: 1, Namespace: 2}.Manifest([]byte("key"), "v", 1).ID,
		scope.Manifest([]byte("other"), "v", 1).ID,
		scope.Manifest([]byte("key"), "w", 1).ID,
		scope.Manifest([]byte("ke"), "yv", 1).ID,
		scope.Manifest([]byte("key"), "v", 2).ID,
		scope.Manifest([]byte("key"), "", 1).ID,
		scope.QueryID("key", ""),
		scope.QueryID("other", ""),
	} {
		require.False(t, seen[id], "name %d", i)
		seen[id] = true
	}
	decoded, err := DecodeManifest(m.Encode())
	require.NoError(t, err)
	require.Equal(t, m, decoded)
}

func TestPlaceOfVersionNamesNothing(t *testing.T) {
	scope := CacheScope{Seed: 1, Namespace: 1}
	manifest := func(content, place string) Manifest {
		return scope.Manifest([]byte("key"), JoinVersion(content, place), 1)
	}
	first := manifest("hash", "first")
	require.Equal(t, first.ID, manifest("hash", "second").ID)
	require.Equal(t, first.ETag(), manifest("hash", "second").ETag())
	require.NotEqual(t, first.ID, manifest("other", "first").ID)

	content, place := SplitVersion(first.OriginVersion)
	require.Equal(t, "hash", content)
	require.Equal(t, "first", place)
}

func TestNamespacesHaveTheirOwnCatalogShards(t *testing.T) {
	shardOf := func(key []byte) uint32 { return HashKey(1, key).Shard(128) }
	used := map[uint32]bool{}
	for namespace := range uint32(32) {
		shard := shardOf(CatalogKey(namespace))
		used[shard] = true
		require.Equal(t, shard, shardOf(WriteBackKey(namespace, []byte("key"))))
		require.Equal(t, shard, shardOf(HeadKey(namespace)))
		require.Equal(t, shard, shardOf(WriteBackKey(namespace, []byte("name"))))
		require.Equal(t, shard, shardOf(IndexKey(namespace, 7)))

		id, ok := ParseIndexKey(namespace+1, RenumberKey(IndexKey(namespace, 7), namespace+1))
		require.True(t, ok)
		require.EqualValues(t, 7, id)
	}
	require.Greater(t, len(used), 20)
}

package meta

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

func TestDropsOfWritableNamesAreRecorded(t *testing.T) {
	f := newFixture(t)
	createAndDrop := func(ns *kvdv1.NamespaceInfo) uint32 {
		id := f.changeNamespace(&kvdv1.NamespaceOp{Create: ns}).Info.GetId()
		require.True(t, f.changeNamespace(&kvdv1.NamespaceOp{Drop: id}).Existed)
		return id
	}
	const url = "s3://data/runs/"
	createAndDrop(&kvdv1.NamespaceInfo{Name: "replicated"})
	createAndDrop(&kvdv1.NamespaceInfo{Name: "read-only", Origin: url})
	createAndDrop(&kvdv1.NamespaceInfo{Name: url, Origin: url, Writable: true})
	require.Zero(t, f.Namespaces.LastDrop())

	createAndDrop(&kvdv1.NamespaceInfo{Name: "runs", Origin: url, Writable: true})
	// This time, the name becomes the alias of an existing namespace.
	f.changeNamespace(&kvdv1.NamespaceOp{Create: &kvdv1.NamespaceInfo{Name: url, Origin: url}})
	want := createAndDrop(&kvdv1.NamespaceInfo{Name: "runs", Origin: url, Writable: true})
	for range 2 {
		require.EqualValues(t, 2, f.Namespaces.LastDrop())
		id, _ := f.Namespaces.DroppedSince("runs", 1)
		require.Equal(t, want, id)
		_, dropped := f.Namespaces.DroppedSince("runs", 2)
		require.False(t, dropped)
		_, dropped = f.Namespaces.DroppedSince("other", 0)
		require.False(t, dropped)
		f.reopen()
	}
}

func TestForgottenDropsMatchAnyName(t *testing.T) {
	var drops *kvdv1.NamespaceDrops
	for i := range uint32(maxDrops + 2) {
		drops = withDrop(drops, &kvdv1.NamespaceInfo{Id: i + 1, Name: fmt.Sprint("name-", i+1)})
	}
	require.Len(t, drops.GetLatest(), maxDrops)
	n := NewNamespaces(nil)
	n.set(nil, 0, drops)
	_, dropped := n.DroppedSince("name-1", 0)
	require.True(t, dropped)
	_, dropped = n.DroppedSince("name-1", 3)
	require.False(t, dropped)
}

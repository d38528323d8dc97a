package meta

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
)

// Allocations stand for work here: sorting and indexing all namespaces again would grow slices and maps step by step.
func TestChangeOfOneNamespaceDoesNotRebuildTheOthers(t *testing.T) {
	allocsWith := func(count int) float64 {
		f := newFixture(t)
		apply := func(op *kvdv1.NamespaceOp) *kvdv1.NamespaceInfo {
			return f.apply(&kvdv1.Command{Op: &kvdv1.Command_Namespace{Namespace: op}})[0].(NamespaceResult).Info
		}
		for i := range count {
			apply(&kvdv1.NamespaceOp{Create: &kvdv1.NamespaceInfo{Name: fmt.Sprint("n", i)}})
		}
		return testing.AllocsPerRun(20, func() {
			ns := apply(&kvdv1.NamespaceOp{Create: &kvdv1.NamespaceInfo{Name: "extra"}})
			apply(&kvdv1.NamespaceOp{Drop: ns.GetId()})
		})
	}
	require.Less(t, allocsWith(MaxNamespaces-2), 1.25*allocsWith(MaxNamespaces/10))
}

func TestWithoutLeavesThePublishedSetUnchanged(t *testing.T) {
	first := &kvdv1.NamespaceInfo{Id: 1, Name: "first", Origin: "s3://b/c/"}
	second := &kvdv1.NamespaceInfo{Id: 2, Name: "second", Alias: "alias", Origin: "s3://b/b/"}
	third := &kvdv1.NamespaceInfo{Id: 3, Name: "third", Origin: "s3://b/a/"}
	setOf := func(all ...*kvdv1.NamespaceInfo) *namespaceSet {
		s := newNamespaceSet(0, nil)
		for _, ns := range all {
			s.add(ns)
		}
		return s
	}
	published := setOf(third, first, second)
	require.Equal(t, setOf(first, third), published.without(second.GetId()))
	require.Equal(t, setOf(first, second, third), published)
	require.Equal(t, []*kvdv1.NamespaceInfo{third, second, first}, published.byOrigin)
}

package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

func TestSetWhereNoNamespaceBegins(t *testing.T) {
	n := newFakeNode(t)
	n.namespaces = []*kvdv1.NamespaceInfo{{Id: 2, Origin: "s3://bucket/proj/"}, {Id: 3, Origin: "s3://bucket/"}}
	for url, remedy := range map[string]string{
		"s3://bucket/proj/runs": "kvctl namespace set s3://bucket/proj/ ",
		"s3://bucket/project":   "kvctl namespace set s3://bucket/ ",
		"s3://other/runs":       "kvctl namespace create s3://other/runs/ ",
	} {
		_, _, err := n.run(t, nil, "namespace", "set", url, "--dirty-limit", "1GiB")
		require.ErrorContains(t, err, remedy)
		require.Equal(t, exitNotFound, exitCode(err))
	}
}

func TestNamespaceThatEvictsShowsHitRate(t *testing.T) {
	usage := admin.Usage{ReadFromMemory: 1 << 20, Hits: 110, Misses: 890, Evictions: 765}
	evicting := admin.Namespace{}
	evicting.Evict = true
	require.Equal(t, "hits 11% of 1,000 gets\n765 evictions", readsText(evicting, usage).String())
	require.Empty(t, readsText(evicting, admin.Usage{ReadFromMemory: 1}))
	require.Equal(t, "memory 100%", readsText(admin.Namespace{}, usage).String())
}

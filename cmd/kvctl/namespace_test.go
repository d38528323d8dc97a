package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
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

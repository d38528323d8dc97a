package locate

import (
	"context"
	"errors"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/shared/rpcerr"
)

var tenant = &kvdv1.TokenInfo{Grants: []*kvdv1.Grant{
	{Namespace: "s3://b/team/data/", Read: true},
	{Namespace: "s3://whole/", Read: true},
	{Namespace: "s3://ops/", Read: true},
	{Namespace: "gs://", Read: true},
}}

// racedCluster is a cluster in which another client always creates a namespace first.
type racedCluster struct {
	namespaces []*kvdv1.NamespaceInfo
}

func (c *racedCluster) LatestBoundaries(context.Context) (meta.Boundaries, bool) {
	return meta.NewBoundaries(c.namespaces, []*kvdv1.TokenInfo{tenant}), true
}

func (*racedCluster) CheckOrigin(ns *kvdv1.NamespaceInfo) error {
	if objecturl.Overlap(ns.GetOrigin(), "s3://ops/kvd/state/") {
		return errors.New("overlaps the state")
	}
	return nil
}

func (c *racedCluster) CreateNamespace(_ context.Context, root Root, _ string, _ bool) error {
	ns := &kvdv1.NamespaceInfo{Name: root.URL, Origin: root.URL, BucketDefault: root.IsDefault}
	c.namespaces = append(c.namespaces, ns)
	return errors.New("exists")
}

func newFinder(c *racedCluster) *Finder {
	return &Finder{Stores: []origin.Store{{URL: "s3://"}, {URL: "gs://"}}, Meta: c, State: c, Creator: c}
}

func asTenant(ctx context.Context) context.Context {
	return auth.NewContext(ctx, auth.Principal{Token: &meta.Token{Record: &kvdv1.TokenRecord{Info: tenant}}})
}

func TestRootDependsOnlyOnTheURL(t *testing.T) {
	cases := []struct {
		root, prefix string
		granted      bool
	}{
		{root: "s3://b/", prefix: "runs/1/"},
		{root: "s3://b/", prefix: "team/"},
		{root: "s3://b/team/data/", prefix: "train/", granted: true},
		{root: "s3://whole/", prefix: "data/", granted: true},
		{root: "gs://b/", prefix: "team/data/", granted: true},
		{root: "s3://ops/data/", prefix: "train/", granted: true},
		{root: "s3://ops/kvd/logs/", prefix: "1/", granted: true},
	}
	operator := auth.NewContext(t.Context(), auth.Principal{Unrestricted: true})
	for first := range cases {
		f := newFinder(&racedCluster{})
		for _, c := range slices.Concat(cases[first:], cases) {
			want := Location{Namespace: c.root, Prefix: c.prefix}
			location, err := f.Find(asTenant(t.Context()), c.root+c.prefix, false)
			if c.granted {
				require.NoError(t, err)
				require.Equal(t, want, location)
			} else {
				require.Equal(t, kvdv1.ErrorDetail_REASON_DENIED, rpcerr.ReasonOf(err))
			}
			location, err = f.Find(operator, c.root+c.prefix, false)
			require.NoError(t, err)
			require.Equal(t, want, location)
		}
	}
}

func TestDenialAdvisesNoNestedGrant(t *testing.T) {
	f := newFinder(&racedCluster{})
	_, err := f.Find(asTenant(t.Context()), "s3://b/team/data/train", true)
	require.ErrorContains(t, err, "--grant s3://b/team/data/:read,write")
	_, err = f.Find(asTenant(t.Context()), "s3://b/team", false)
	require.ErrorContains(t, err, "such as s3://b/team/data/")
}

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
)

// racedCluster is a cluster in which another client always creates a namespace first.
type racedCluster struct {
	namespaces []*kvdv1.NamespaceInfo
}

func (c *racedCluster) ConfirmedList(context.Context) ([]*kvdv1.NamespaceInfo, bool) {
	return c.namespaces, true
}

func (*racedCluster) GrantedURLs(meta.Right) []string {
	return []string{"s3://b/team/", "s3://b/team/guest/"}
}

func (*racedCluster) CheckOrigin(ns *kvdv1.NamespaceInfo) error {
	if objecturl.Overlap(ns.GetOrigin(), "s3://ops/kvd/state/") {
		return errors.New("overlaps the state")
	}
	return nil
}

func (c *racedCluster) CreateNamespace(_ context.Context, root, _ string, _ bool) error {
	c.namespaces = append(c.namespaces, &kvdv1.NamespaceInfo{Name: root, Origin: root, OneSided: true})
	return errors.New("exists")
}

func TestRootDoesNotDependOnWhoCameFirst(t *testing.T) {
	operator := auth.Principal{Unrestricted: true}
	tenant := func(url string) auth.Principal {
		info := &kvdv1.TokenInfo{Grants: []*kvdv1.Grant{{Namespace: url, Read: true}}}
		return auth.Principal{Token: &meta.Token{Record: &kvdv1.TokenRecord{Info: info}}}
	}
	cases := []struct {
		caller       auth.Principal
		root, prefix string
	}{
		{caller: operator, root: "s3://b/", prefix: "runs/1/"},
		{caller: operator, root: "s3://b/team/", prefix: "data/"},
		{caller: operator, root: "s3://b/team/guest/", prefix: "data/"},
		{caller: tenant("s3://b/team/"), root: "s3://b/team/", prefix: "guest/data/"},
		{caller: tenant("s3://b/team/guest/"), root: "s3://b/team/guest/", prefix: "data/"},
		{caller: tenant("s3://"), root: "s3://b/", prefix: "team/data/"},
		{caller: operator, root: "s3://ops/data/", prefix: "train/"},
		{caller: tenant("s3://ops/"), root: "s3://ops/kvd/logs/", prefix: "1/"},
	}
	for first := range cases {
		c := &racedCluster{}
		f := &Finder{Stores: []origin.Store{{URL: "s3://"}}, Namespaces: c, Grants: c, State: c, Creator: c}
		for _, want := range slices.Concat(cases[first:], cases) {
			location, err := f.Find(auth.NewContext(t.Context(), want.caller), want.root+want.prefix, false)
			require.NoError(t, err)
			require.Equal(t, want.root, location.Namespace)
			require.Equal(t, want.prefix, location.Prefix)
		}
	}
}

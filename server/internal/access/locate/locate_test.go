package locate

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/storage/origin"
)

// racedCluster is a cluster in which another client creates a writable namespace first.
type racedCluster struct {
	Overlaps
	namespaces []*kvdv1.NamespaceInfo
}

func (c *racedCluster) LatestList(context.Context) []*kvdv1.NamespaceInfo { return c.namespaces }

func (c *racedCluster) CreateNamespace(_ context.Context, req *kvdv1.CreateNamespaceRequest) error {
	c.namespaces = []*kvdv1.NamespaceInfo{{Name: "runs", Origin: "s3://b/runs/", Writable: true}}
	return c.CheckApart(c.namespaces, &kvdv1.NamespaceInfo{Name: "new", Origin: req.GetOrigin(), Writable: true})
}

func TestFindUsesTheNamespaceThatWonTheRace(t *testing.T) {
	stores := []origin.Store{{URL: "s3://"}}
	c := &racedCluster{}
	f := &Finder{Stores: stores, Namespaces: c, Creator: c}
	operator := auth.NewContext(t.Context(), auth.Principal{Unrestricted: true})
	location, err := f.Find(operator, "s3://b/runs/1", true)
	require.NoError(t, err)
	require.Equal(t, Location{Namespace: "runs", Prefix: "1/"}, location)
}

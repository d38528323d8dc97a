package locate

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/access/auth"
	"github.com/kvd-io/kvd/storage/origin"
)

func TestFindUsesTheNamespaceThatWonTheRace(t *testing.T) {
	var all []*kvdv1.NamespaceInfo
	f := &Finder{
		Stores:     []origin.Store{{Name: "s3", URL: "s3://"}},
		Namespaces: func(context.Context) []*kvdv1.NamespaceInfo { return all },
	}
	f.Create = func(_ context.Context, req *kvdv1.CreateNamespaceRequest) error {
		all = []*kvdv1.NamespaceInfo{{Name: "runs", Origin: "s3/b/runs", Writable: true}}
		return CheckApart(f.Stores, all, &kvdv1.NamespaceInfo{Name: req.GetName(), Origin: req.GetOrigin(), Writable: true})
	}
	operator := auth.NewContext(t.Context(), auth.Principal{Unrestricted: true})
	place, err := f.Find(operator, "s3://b/runs/1", true)
	require.NoError(t, err)
	require.Equal(t, Place{Namespace: "runs", Prefix: "1/"}, place)
}

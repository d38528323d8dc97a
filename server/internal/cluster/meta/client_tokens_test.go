package meta_test

import (
	"context"
	"crypto/sha256"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/clustertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

const commitDelay = time.Second

// A slowGroup takes commitDelay to commit a proposal.
type slowGroup struct{ meta.Group }

func (g slowGroup) Propose(ctx context.Context, data ...[]byte) (result any, index uint64, err error) {
	time.Sleep(commitDelay)
	return g.Group.Propose(ctx, data...)
}

func TestCreateTokenRetriedBeforeItsCommit(t *testing.T) {
	testutil.Bubble(t, func(t *testing.T) {
		const leader, voters = 1, 1
		c := clustertest.New(t, voters).StartNode(leader).Meta
		c.Group = slowGroup{c.Group}
		create := func(secret string) error {
			hash := sha256.Sum256([]byte(secret))
			_, err := c.CreateToken(t.Context(), &kvdv1.CreateTokenRequest{
				Id:           "0123456789abcdef",
				Name:         "job",
				SecretSha256: hash[:],
				Grants:       []*kvdv1.Grant{{Namespace: meta.AnyNamespace, Read: true}},
			}, nil)
			return err
		}

		var first errgroup.Group
		first.Go(func() error { return create("secret") })
		time.Sleep(commitDelay / 2)
		require.NoError(t, create("secret"))
		require.NoError(t, first.Wait())
		clustertest.RequireReason(t, kvdv1.ErrorDetail_REASON_ALREADY_EXISTS, create("another secret"))
	})
}

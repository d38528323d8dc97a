package cluster_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/servertest"
	"github.com/kvd-io/kvd/test/framework/testutil"
)

func TestLoneServerKeepsItsFormatUntilNeeded(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		client := servertest.Start(t, 1, 1).Nodes[0].Cluster.Meta
		time.Sleep(time.Minute)
		require.Zero(t, client.EntryFormat())
		_, err := client.RememberWritten(servertest.Context(t), &kvdv1.WrittenDirs{Urls: []string{"s3://b/runs/"}})
		require.NoError(t, err)
		require.EqualValues(t, compat.EntryFormat, client.EntryFormat())
	})
}

func TestNewEntriesWaitForEveryServer(t *testing.T) {
	servertest.Virtual(t, func(t *testing.T) {
		c := servertest.Start(t, 3, 1)
		ctx := servertest.Context(t)
		leader := c.MetaLeader().Cluster.Meta
		dirs := &kvdv1.WrittenDirs{Urls: []string{"s3://b/runs/"}}
		propose := func() error {
			cmd := &kvdv1.Command{Format: compat.EntryFormat, Op: &kvdv1.Command_Remember{Remember: dirs}}
			_, err := meta.Propose[bool](ctx, leader, cmd, "")
			return err
		}
		require.ErrorContains(t, propose(), "start every server with this version")

		helloAll := leader.HelloAll
		for _, spoil := range []func(map[uint64]*kvdv1.HelloResponse){
			func(answers map[uint64]*kvdv1.HelloResponse) { delete(answers, 2) },
			func(answers map[uint64]*kvdv1.HelloResponse) { answers[2].Self.EntryFormat = 0 },
		} {
			leader.HelloAll = func(ctx context.Context) map[uint64]*kvdv1.HelloResponse {
				answers := helloAll(ctx)
				spoil(answers)
				return answers
			}
			_, err := leader.RememberWritten(ctx, dirs)
			require.ErrorContains(t, err, "server 2 is down or runs an older kvd")
			require.Error(t, propose())
		}
		leader.HelloAll = helloAll
		require.Zero(t, leader.EntryFormat())

		// A server has joined since the others were asked.
		outdated := &kvdv1.UpgradeOp{Servers: []uint64{1, 2}}
		cmd := &kvdv1.Command{Format: compat.EntryFormat, Op: &kvdv1.Command_Upgrade{Upgrade: outdated}}
		applied, err := meta.Propose[bool](ctx, leader, cmd, "")
		require.NoError(t, err)
		require.False(t, applied)

		time.Sleep(time.Minute)
		for _, n := range c.Nodes {
			isRaised := func() bool { return n.Cluster.Meta.EntryFormat() == compat.EntryFormat }
			testutil.Eventually(t, "the format is raised", isRaised)
		}
		ctx = servertest.Context(t)
		require.NoError(t, propose())

		// A server has been returned to the old version nevertheless, and would stop at the next new entry.
		leader.HelloAll = func(ctx context.Context) map[uint64]*kvdv1.HelloResponse {
			answers := helloAll(ctx)
			answers[2].Self.EntryFormat = 0
			return answers
		}
		_, err = leader.RememberWritten(ctx, &kvdv1.WrittenDirs{Urls: []string{"s3://b/other/"}})
		require.ErrorContains(t, err, "server 2 is down or runs an older kvd")
	})
}

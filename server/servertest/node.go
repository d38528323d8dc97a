package servertest

import (
	"context"
	"testing"

	dto "github.com/prometheus/client_model/go"
	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/server"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
	"github.com/kvd-io/kvd/server/internal/kvstore/replica"
)

// A Node is a running node and its components.
type Node struct {
	*server.Node
	server.Components
}

// StartNode starts a node that belongs to no [Cluster]. The caller must stop it.
func StartNode(ctx context.Context, cfg server.Config) (*Node, error) {
	n, err := server.Start(ctx, cfg)
	if err != nil {
		return nil, err
	}
	return &Node{Node: n, Components: n.Components()}, nil
}

// Replica returns the node's replica of a shard, or nil if it has none.
func (n *Node) Replica(number uint32) *replica.Replica { return n.Store.Replicas.Get(number) }

// Replicas returns all of the node's replicas of shards.
func (n *Node) Replicas() []*replica.Replica { return n.Store.Replicas.All() }

// LogEntries returns how many entries of all Raft logs a server has applied.
func (n *Node) LogEntries() int {
	entries := n.Cluster.Meta.Group.Status().Applied
	for _, r := range n.Store.Replicas.All() {
		initial := meta.InitialIndex(n.Cluster.Members.Spec(), uint64(r.Raft.ID()))
		entries += max(r.AppliedIndex(), initial) - initial // a new replica waits for its snapshot at zero
	}
	return int(entries)
}

// Metric returns the sum of the series of the named counter or gauge whose labels, in the order of
// their names, start with the given values. An empty value matches any. For a histogram, it counts the observations.
func Metric(t testing.TB, n *Node, name string, labels ...string) (sum float64) {
	families, err := n.Metrics.Gather()
	require.NoError(t, err)
	for _, f := range families {
		if f.GetName() != name {
			continue
		}
		for _, m := range f.GetMetric() {
			if hasLabels(m.GetLabel(), labels) {
				sum += m.GetCounter().GetValue() + m.GetGauge().GetValue() + float64(m.GetHistogram().GetSampleCount())
			}
		}
	}
	return sum
}

func hasLabels(labels []*dto.LabelPair, values []string) bool {
	for i, value := range values {
		if value != "" && (i >= len(labels) || labels[i].GetValue() != value) {
			return false
		}
	}
	return true
}

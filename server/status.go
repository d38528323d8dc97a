package server

import (
	"context"
	"net/http"

	"google.golang.org/grpc"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/meta"
)

// CheckReady returns nil if the node serves requests and has caught up since it started, and
// otherwise the reason. Once a node is ready, the failure of others does not change that.
// A probe of the whole cluster's health would take all servers out of service for the fault of one.
func (n *Node) CheckReady(ctx context.Context) error {
	if err := n.life.CheckHealth(); err != nil || n.cfg.isCache() {
		return err
	}
	return n.cluster.Controller.CheckCaughtUp(ctx)
}

// Authenticate verifies the credentials of an HTTP request. It reports whether the caller is an
// operator and returns the namespaces in which it has any permission. The namespaces come from this
// node's replica of the cluster's metadata, so that the status page works without a quorum.
func (n *Node) Authenticate(r *http.Request) (operator bool, visible []*kvdv1.NamespaceInfo, err error) {
	p, err := n.access.Authenticator.HTTPClient(r)
	if err != nil {
		return false, nil, err
	}
	for _, ns := range n.cluster.Namespaces.List() {
		if p.Allows(meta.RightRead|meta.RightWrite|meta.RightAdmin, ns) {
			visible = append(visible, ns)
		}
	}
	return p.IsOperator(), visible, nil
}

// Connect returns a connection for querying the member at addr with this node's credentials. The
// caller does not need to close the connection.
func (n *Node) Connect(addr string) (grpc.ClientConnInterface, error) { return n.api.Connect(addr) }

// RecordActivity starts sampling this node's metrics, so that status pages can show their recent
// history. It must be called at most once, before Stop.
func (n *Node) RecordActivity() {
	n.life.Go(func(ctx context.Context) { n.metrics.activity.Run(ctx, n.metrics.registry) })
}

package admin

import (
	"context"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/internal/sdk/conn"
)

// GatewayTimeline is for kvd-s3, which serves running jobs without knowing when they began. It returns the
// timeline on which that opens its clients. It is valid in all namespaces, and needs no token or quorum.
//
// A later replacement of the cluster fences the clients that have it, but a rollback does not. Instead, their
// changes fail with kvd.ErrPossibleLoss under the URL of any writer whose loss is still reported. A later
// drop of a writable namespace fences the clients of its name, even if they are opened after it was created again.
func (a *Client) GatewayTimeline(ctx context.Context) (string, error) {
	var timeline *kvdv1.Timeline
	get := func(ctx context.Context, r *conn.Remote) error {
		resp, err := r.Cluster.GetGatewayTimeline(ctx, &kvdv1.GetGatewayTimelineRequest{})
		timeline = resp.GetTimeline()
		return conn.FromRPC(r.Addr, err)
	}
	err := a.callAnyNode(ctx, "get the timeline", get)
	if err != nil {
		return "", err
	}
	return string(conn.FormatTimeline(timeline)), nil
}

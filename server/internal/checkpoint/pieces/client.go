package pieces

import (
	"context"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/server/internal/cluster/router"
)

// reportTimeout limits one report of a node's copies to a shard's leader. It is short, because a
// node reports to the shards one after another and repeats its reports periodically.
const reportTimeout = 2 * time.Second

// A Client lets any node consult the Directory of the node that leads a piece's shard. Its errors
// are status errors.
type Client struct {
	Router *router.Router
	// Local is this node's Directory, which serves the requests for shards that this node leads.
	Local *Directory
}

// Locate returns the records that say which nodes store a range of a blob's chunks. It
// asks the leader of the blob's shard, or any replica if req.Stale is set.
func (c *Client) Locate(ctx context.Context, req *kvdv1.LocatePiecesRequest) (*kvdv1.LocatePiecesResponse, error) {
	id, err := parsePieceID(req)
	if err != nil {
		return nil, err
	}
	route := router.Route{Shard: id.blob.Shard()}
	return router.Call(ctx, c.Router, route, kvdv1.Pieces_Locate_FullMethodName, req, c.Local.locate)
}

// Report tells a shard's leader which copies a node has, and returns those that the node may
// delete.
func (c *Client) Report(ctx context.Context, req *kvdv1.ReportCopiesRequest) (*kvdv1.ReportCopiesResponse, error) {
	route := router.Route{Shard: req.GetShard(), Timeout: reportTimeout}
	return router.Call(ctx, c.Router, route, kvdv1.Pieces_Report_FullMethodName, req, c.Local.report)
}
